"""Predicts the time of a compiled TPU or GPU program, by the rates in `cost_model`."""

import math
import re
from typing import NamedTuple

import jax

from benchmarks.overlap.support.calibration import Transport
from benchmarks.overlap.support.cost_model import Hardware, find_hardware, flops_time
from jaxlab.overlap.analysis import hlo
from jaxlab.overlap.analysis.hlo import Computation, Instruction, Module, Scope
from jaxlab.overlap.analysis.hlo_traffic import CollectivePart, count_group, sent_bytes
from jaxlab.overlap.analysis.schedule import (
    ScheduleWalker,
    has_matmul,
    list_nested_matmuls,
    read_cycles,
)


class Prediction(NamedTuple):
    """The predicted time of a program."""

    seconds: float
    """Compute plus exposed transfers."""
    exposed_seconds: float
    """The time of transfers that no matmul overlaps."""


def find_target(compiled: jax.stages.Compiled) -> Hardware | None:
    """Returns the accelerator that a program is compiled for, if the model knows it."""
    shardings = jax.tree.leaves((compiled.input_shardings, compiled.output_shardings))
    kinds = {d.device_kind for s in shardings for d in s.device_set}
    return find_hardware(kinds.pop()) if len(kinds) == 1 else None


def predict_time(compiled: jax.stages.Compiled | str, hardware: Hardware) -> Prediction:
    """Simulates the schedule of a compiled program, or of its HLO text."""
    text = compiled if isinstance(compiled, str) else compiled.as_text() or ""
    module = hlo.parse(text)
    walker = _TimingWalker(module, hardware)
    walker.walk(Scope(module.computations[module.entry]), 1)
    ((clock, _),) = walker.finished
    return Prediction(clock.now + clock.rest, walker.exposed_seconds)


class _Clock:
    """Simulated time of one computation, and its collectives in flight.

    `now` counts only matmuls and waits, and `rest` all other compute, so that copies
    which only the ring needs are not credited with hiding its transfers.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self.rest = 0.0
        self.links = {1: 0.0, -1: 0.0}
        self.pending: dict[str, tuple[float, float]] = {}
        """The duration and the end of each collective."""


class _TimingWalker(ScheduleWalker):
    def __init__(self, module: Module, hardware: Hardware):
        super().__init__(module)
        self.hardware = hardware
        self.clock = _Clock()
        self.finished: list[tuple[_Clock, int]] = []
        """The computations that have been walked, and how often each runs."""
        self.exposed_seconds = 0.0

    def walk(self, scope: Scope, times: int) -> None:
        outer = self.clock
        self.clock = _Clock()
        super().walk(scope, times)
        self.finished.append((self.clock, times))
        self.clock = outer

    def begin(self, name: str, part: CollectivePart, times: int) -> None:
        """Starts a transfer as soon as its links are free."""
        clock = self.clock
        seconds, links = transfer_time(self.module, part, self.hardware)
        end = max(clock.now, *(clock.links[link] for link in links)) + seconds
        clock.links |= dict.fromkeys(links, end)
        clock.pending[name] = seconds, end

    def end(self, name: str, part: CollectivePart, times: int) -> None:
        clock = self.clock
        seconds, end = clock.pending.pop(name)
        waited = max(0.0, end - clock.now)
        clock.now += waited
        exposed = min(waited, seconds)
        self.exposed_seconds += times * exposed
        if self.hardware.calibration:
            transport = find_transport(part, self.hardware)
            clock.rest += transport.contention * (seconds - exposed)

    def compute(self, scope: Scope, inst: Instruction, times: int) -> None:
        if inst.op in ("while", "conditional", "call"):
            self.branch(scope, inst, times)
            return
        cycles = read_cycles(inst)
        seconds = _compute_time(self.module, scope.body, inst, cycles, self.hardware)
        if has_matmul(self.module, inst):
            self.clock.now += seconds
        else:
            self.clock.rest += seconds

    def branch(self, scope: Scope, inst: Instruction, times: int) -> None:
        """Adds the time of a loop, a call, or the slowest branch of a conditional."""
        start = len(self.finished)
        super().branch(scope, inst, times)
        bodies = self.finished[start:]
        del self.finished[start:]
        if bodies and times:
            slowest, runs = max(bodies, key=lambda body: body[0].now + body[0].rest)
            self.clock.now += runs / times * slowest.now
            self.clock.rest += runs / times * slowest.rest


def transfer_time(
    module: Module, part: CollectivePart, hardware: Hardware
) -> tuple[float, tuple[int, ...]]:
    """Returns a collective's duration in isolation, and its link directions (1, -1)."""
    sent = sent_bytes(module, part)
    inst = part.instruction
    dirs = (1, -1) if hardware.both_ways else (1,)
    steps = 1
    if part.kind == "collective-permute" and hardware.both_ways:
        pair = re.search(r"source_target_pairs=\{\{(\d+),(\d+)\}", inst.attributes)
        shift = int(pair[2]) - int(pair[1]) if pair else 1
        dirs = (1,) if 0 < shift % module.devices <= module.devices // 2 else (-1,)
    elif part.kind in ("all-gather", "reduce-scatter", "all-reduce"):
        passes = 2 if part.kind == "all-reduce" else 1
        steps = (count_group(module, inst) - 1) * passes
    ideal = sent / len(dirs) / hardware.link_rate
    rates = hardware.calibration
    if rates is None or not sent:
        return ideal + steps * hardware.latency, dirs
    if part.kind == "collective-permute":
        return find_transport(part, hardware).seconds(ideal), dirs
    return rates.collective_seconds(part.kind, count_group(module, inst), ideal), dirs


def find_transport(part: CollectivePart, hardware: Hardware) -> Transport:
    """Returns the transport of a collective on calibrated hardware."""
    assert hardware.calibration is not None
    is_marked = "COLLECTIVES_PEER_MEMORY" in part.instruction.attributes
    if part.kind == "collective-permute" and (is_marked or hardware.copy_engines):
        return hardware.calibration.copy_engines
    return hardware.calibration.default


def _compute_time(
    module: Module,
    body: Computation,
    inst: Instruction,
    cycles: int | None,
    target: Hardware,
) -> float:
    """Estimates an instruction's time from XLA's cycles, or from FLOPs and bytes."""
    if target.clock is not None:
        return (cycles or 0) / target.clock
    if has_matmul(module, inst):
        matmuls = list_nested_matmuls(module, inst) or [(body, inst)]
        return sum(_matmul_time(where, dot, target) for where, dot in matmuls)
    if inst.op not in ("fusion", "copy", "concatenate", "transpose", "reduce"):
        return 0.0
    updates = [b[i.operands[1]] for b, i in module.walk(inst) if i.op.endswith(UPDATE)]
    written = sum(n for i in updates or [inst] for n in hlo.array_bytes(i.shape))
    return 2 * written / target.memory_rate


UPDATE = "dynamic-update-slice"
"""An in-place update, for which only the slice counts."""


def _matmul_time(body: Computation, matmul: Instruction, target: Hardware) -> float:
    """Returns the longer of a matmul's arithmetic and its memory traffic."""
    shapes = [*[body[n].shape for n in matmul.operands if n in body][:2], matmul.shape]
    sizes = [sum(hlo.array_bytes(shape)[:1]) for shape in shapes]  # not its workspace
    itemsize = max(1, sizes[0] // max(1, math.prod(hlo.dimensions(shapes[0]))))
    arithmetic = flops_time(2 * _multiply_adds(body, matmul), itemsize, target)
    return max(arithmetic, sum(sizes) / target.memory_rate) + target.launch


def _multiply_adds(body: Computation, matmul: Instruction) -> float:
    """Returns a matmul's number of multiply-adds."""

    def elements(shape: str) -> int:
        return math.prod(hlo.dimensions(shape))

    shapes = [body[n].shape for n in matmul.operands if n in body][:2]
    contracting = re.search(
        r"lhs_contracting_dim(?:ension)?s\"?[=:][{\[]([\d\",]+)", matmul.attributes
    )
    if contracting and shapes:
        left = hlo.dimensions(shapes[0])
        contracted = [left[int(d)] for d in re.findall(r"\d+", contracting[1])]
        return float(elements(matmul.shape) * math.prod(contracted))
    return math.prod(elements(s) for s in (matmul.shape, *shapes)) ** 0.5
