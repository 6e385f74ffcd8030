"""Reports which collectives a TPU or GPU compiler has overlapped with matmuls.

An asynchronous collective counts as overlapped if a matmul is scheduled between its
start and its done. Whether that hides the whole transfer needs a measurement; the
report estimates it from the bytes sent and the rates in `cost_model`.
"""

import math
import re
from typing import NamedTuple

import jax

from jaxlab.overlap.analysis import hlo, hlo_traffic
from jaxlab.overlap.analysis.cost_model import Hardware, find_hardware, flops_time
from jaxlab.overlap.analysis.hlo import Instruction, Module, Scope
from jaxlab.overlap.analysis.hlo_traffic import UNKNOWN, CollectivePart, classify

Body = hlo.Computation


class Window(NamedTuple):
    """An asynchronous collective, from its start to its done."""

    name: str
    """Name of the start instruction."""
    kind: str
    """The kind of collective, such as "all-gather"."""
    dots: tuple[str, ...]
    """Names of the matmul instructions scheduled inside the window."""


class Transfer(NamedTuple):
    """The traffic of one collective, synchronous or not."""

    name: str
    kind: str
    times: int
    """Number of executions, from the trip counts of enclosing loops."""
    sent_bytes: int
    """Per device and execution."""
    seconds: float | None
    """Transfer time per execution; None if the hardware is unknown."""
    exposed_seconds: float | None
    """The part of `seconds` that no matmul overlaps."""


class Report(NamedTuple):
    """The result of `schedule_report`. `str` formats it."""

    windows: tuple[Window, ...]
    """Asynchronous collectives, in order of completion."""
    synchronous: tuple[tuple[str, str], ...]
    """(name, kind) of the blocking collectives."""
    n_dots: int
    """Number of instructions that contain a matmul."""
    dot_cycles: int | None
    """XLA's cycle estimate for those; None if the target has no estimates."""
    cycles: int | None
    """XLA's cycle estimate for everything except communication."""
    temporary_bytes: int | None
    """Peak temporary memory per device; None if only HLO text was given."""
    unknown: tuple[tuple[str, str], ...] = ()
    """(name, description) of unrecognized instructions that may communicate."""
    transfers: tuple[Transfer, ...] = ()
    seconds: float | None = None
    """Predicted run time: compute plus exposed transfers; None for unknown hardware."""
    error: float | None = None
    """The model's mean relative error on published timings; None if unknown."""

    @property
    def n_async(self) -> int:
        """The number of asynchronous collectives."""
        return len(self.windows)

    @property
    def n_overlapped(self) -> int:
        """The number of asynchronous collectives that overlap a matmul."""
        return sum(bool(w.dots) for w in self.windows)

    @property
    def exposed(self) -> tuple[str, ...]:
        """The names of the asynchronous collectives that overlap no matmul."""
        return tuple(w.name for w in self.windows if not w.dots)

    @property
    def all_overlapped(self) -> bool:
        """Whether every collective overlaps a matmul, and nothing is unknown."""
        return not (self.exposed or self.synchronous or self.unknown)

    @property
    def sent_bytes(self) -> int:
        """Total bytes sent per device, counting loop iterations."""
        return sum(t.times * t.sent_bytes for t in self.transfers)

    @property
    def exposed_seconds(self) -> float | None:
        """Total exposed transfer time, counting loop iterations."""
        if self.seconds is None:
            return None
        return sum(t.times * (t.exposed_seconds or 0.0) for t in self.transfers)

    def __str__(self) -> str:
        lines = [
            f"{self.n_overlapped} of {self.n_async} asynchronous collectives overlap a "
            f"matmul; {len(self.synchronous)} are synchronous; {self.n_dots} matmuls"
        ]
        if self.cycles is not None and self.dot_cycles is not None:
            lines.append(
                f"estimated cycles: {self.dot_cycles:,} in matmuls, "
                f"{self.cycles:,} in total, excluding communication"
            )
        if self.transfers:
            sent = f"sent per device: {self.sent_bytes / 2**20:,.1f} MiB"
            if self.seconds is not None and self.exposed_seconds is not None:
                exposed = self.exposed_seconds * 1e3
                total = self.seconds * 1e3
                sent += f"; predicted: {exposed:.3f} ms exposed, {total:.3f} ms total"
                sent += f" (model error {self.error:.0%})" if self.error else ""
            lines.append(sent)
        if self.temporary_bytes is not None:
            lines.append(f"temporary memory: {self.temporary_bytes / 2**20:.1f} MiB")
        lines += [f"exposed: {name}" for name in self.exposed]
        lines += [f"synchronous: {name} ({kind})" for name, kind in self.synchronous]
        lines += [f"unknown: {name} ({what})" for name, what in self.unknown]
        return "\n".join(lines)


def schedule_report(
    compiled: jax.stages.Compiled | str, hardware: Hardware | None = None
) -> Report:
    """Analyzes how a compiled program overlaps communication with compute.

    Args:
        compiled: the result of `jax.jit(f).lower(...).compile()` or `aot_compile`, or
            its HLO text.
        hardware: accelerator for the time estimates; None: the compilation target, if
            the cost model knows it.

    Raises:
        ValueError: if the module is not scheduled.

    Examples:
        >>> import jax, jax.numpy as jnp
        >>> from jaxlab.overlap import schedule_report
        >>> compiled = jax.jit(jnp.sin).lower(jnp.ones(4)).compile()
        >>> schedule_report(compiled).all_overlapped  # there is no communication
        True
    """
    text = compiled if isinstance(compiled, str) else compiled.as_text() or ""
    if "is_scheduled=true" not in text:
        raise ValueError(
            "this module is not scheduled: give schedule_report a compiled program, "
            "not a lowered one"
        )
    if hardware is None and not isinstance(compiled, str):
        hardware = _target_hardware(compiled)
    module = hlo.parse(text)
    walker = _ScheduleWalker(module, hardware)
    clock = walker.simulate(Scope(module.computations[module.entry]), 1)
    memory = None if isinstance(compiled, str) else compiled.memory_analysis()
    return Report(
        tuple(walker.windows),
        tuple(walker.synchronous),
        len(walker.matmul_cycles),
        sum(walker.matmul_cycles) if walker.cycles else None,
        sum(walker.cycles) if walker.cycles else None,
        memory.temp_size_in_bytes if memory is not None else None,
        tuple(walker.unknown),
        tuple(walker.transfers),
        None if hardware is None else clock.now + clock.rest,
        None if hardware is None else hardware.error,
    )


def _target_hardware(compiled: jax.stages.Compiled) -> Hardware | None:
    """Infers the target hardware from the input and output shardings."""
    shardings = jax.tree.leaves((compiled.input_shardings, compiled.output_shardings))
    kinds = {d.device_kind for s in shardings for d in s.device_set}
    return find_hardware(kinds.pop()) if len(kinds) == 1 else None


class _Pending(NamedTuple):
    part: CollectivePart
    dots: list[str]
    seconds: float
    end: float


class _Clock:
    """Simulated time of one computation, and its collectives in flight.

    `now` counts only matmuls and waits, and `rest` all other compute, so that copies
    which only the ring needs are not credited with hiding its transfers.
    """

    def __init__(self):
        self.now = 0.0
        self.rest = 0.0
        self.links = {1: 0.0, -1: 0.0}
        self.pending: dict[str, _Pending] = {}
        self.parts: dict[str, str] = {}
        """Maps an instruction's name to the name of its collective."""

    def begin(self, name: str, part: CollectivePart, seconds: float, links: tuple):
        """Starts a transfer as soon as its links are free."""
        end = max(self.now, *(self.links[link] for link in links)) + seconds
        self.links |= dict.fromkeys(links, end)
        self.parts[name] = name
        self.pending[name] = _Pending(part, [], seconds, end)

    def wait(self, name: str) -> tuple[_Pending, float]:
        """Completes a collective; returns it and its exposed time."""
        ended = self.pending.pop(name)
        waited = max(0.0, ended.end - self.now)
        self.now += waited
        return ended, min(waited, ended.seconds)


class _ScheduleWalker:
    """Walks a module in schedule order and collects the report's data."""

    def __init__(self, module: Module, hardware: Hardware | None):
        self.module = module
        self.hardware = hardware
        self.windows: list[Window] = []
        self.synchronous: list[tuple[str, str]] = []
        self.unknown: list[tuple[str, str]] = []
        self.transfers: list[Transfer] = []
        self.matmul_cycles: list[int] = []
        self.cycles: list[int] = []

    def simulate(self, scope: Scope, times: int) -> _Clock:
        """Simulates a computation that is executed `times` times."""
        clock = _Clock()
        for inst in scope.body.values():
            part = classify(self.module, scope.body, inst)
            owners = (clock.parts[n] for n in inst.operands if n in clock.parts)
            collective = next(owners, "")
            collective = collective if collective in clock.pending else ""
            if part is None:
                if collective and inst.op in ("get-tuple-element", "bitcast"):
                    clock.parts[inst.name] = collective
                else:
                    self.compute(clock, scope, inst, times)
            elif part.kind == UNKNOWN:
                self.unknown.append((inst.name, _describe(inst)))
            elif part.phase in ("start", "whole"):
                clock.begin(inst.name, part, *self.transfer_time(part))
                if part.phase == "whole":
                    self.synchronous.append((inst.name, part.kind))
                    self.end(clock, inst.name, times)
            elif not collective:
                if part.kind:  # otherwise it ends an async op that is no collective
                    self.unknown.append((inst.name, "started in another computation"))
            elif part.phase == "done":
                start, dots, _, _ = clock.pending[collective]
                self.windows.append(Window(collective, start.kind, tuple(dots)))
                self.end(clock, collective, times)
            else:
                clock.parts[inst.name] = collective
                self.compute(clock, scope, inst, times)
        self.unknown += [(n, "ends in another computation") for n in clock.pending]
        return clock

    def transfer_time(self, part: CollectivePart) -> tuple[float, tuple[int, ...]]:
        """Returns a transfer's duration in isolation, and its link directions."""
        if self.hardware is None:
            return 0.0, (1,)
        return hlo_traffic.transfer_time(self.module, part, self.hardware)

    def end(self, clock: _Clock, name: str, times: int) -> None:
        """Completes a collective and records its transfer."""
        ended, waited = clock.wait(name)
        if self.hardware and self.hardware.calibration:
            transport = hlo_traffic.find_transport(ended.part, self.hardware)
            clock.rest += transport.contention * (ended.seconds - waited)
        sent = hlo_traffic.sent_bytes(self.module, ended.part)
        seconds = (None, None) if self.hardware is None else (ended.seconds, waited)
        self.transfers.append(Transfer(name, ended.part.kind, times, sent, *seconds))

    def compute(self, clock: _Clock, scope: Scope, inst: Instruction, times: int):
        """Simulates a compute or control-flow instruction."""
        is_matmul = has_matmul(self.module, inst)
        if inst.op in ("while", "conditional", "call"):
            self.branch(clock, scope, inst, times)
        else:
            estimate = re.search(r'"estimated_cycles":"(\d+)"', inst.attributes)
            cycles = int(estimate[1]) if estimate else None
            self.cycles += [] if cycles is None else [cycles]
            self.matmul_cycles += [cycles or 0] if is_matmul else []
            if (target := self.hardware) is not None:
                seconds = _compute_time(self.module, scope.body, inst, cycles, target)
                clock.now += seconds if is_matmul else 0.0
                clock.rest += 0.0 if is_matmul else seconds
        if is_matmul:
            for entry in clock.pending.values():
                entry.dots.append(inst.name)

    def branch(self, clock: _Clock, scope: Scope, inst: Instruction, times: int):
        """Simulates a loop, a call, or all branches of a conditional."""
        count = 1
        if inst.op == "while":
            trip_count = hlo.trip_count(self.module, inst, scope)
            count = 1 if trip_count is None else trip_count
            nested = self.module.walk(inst) if trip_count is None else []
            if any(classify(self.module, *entry) for entry in nested):
                what = "a loop with collectives and an unknown trip count, counted once"
                self.unknown.append((inst.name, what))
        outer = (inst, scope) if inst.op == "while" else (None, None)
        scopes = [Scope(body, *outer) for body in self.module.called(inst)]
        clocks = [self.simulate(inner, times * count) for inner in scopes]
        if clocks:
            slowest = max(clocks, key=lambda c: c.now + c.rest)
            clock.now += count * slowest.now
            clock.rest += count * slowest.rest


def _describe(inst: Instruction) -> str:
    target = re.search(r'custom_call_target="([^"]*)"', inst.attributes)
    return f"{inst.op} {target[1]}" if target else inst.op


MATMUL_CUSTOM_CALLS = re.compile(r'custom_call_target="__(?:cublas|triton)')


def _is_matmul(inst: Instruction) -> bool:
    library_call = MATMUL_CUSTOM_CALLS.search(inst.attributes)
    return inst.op in ("dot", "convolution") or library_call is not None


def _nested_matmuls(module: Module, inst: Instruction) -> list[tuple]:
    """Returns the matmuls nested in an instruction, each with its computation."""
    if inst.op not in ("fusion", "custom-call", "while", "conditional", "call"):
        return []
    return [(body, i) for body, i in module.walk(inst) if _is_matmul(i)]


def has_matmul(module: Module, inst: Instruction) -> bool:
    """Returns whether an instruction is or contains a matmul."""
    return _is_matmul(inst) or bool(_nested_matmuls(module, inst))


def _compute_time(
    module: Module, body: Body, inst: Instruction, cycles: int | None, target: Hardware
) -> float:
    """Estimates an instruction's time from XLA's cycles, or from FLOPs and bytes."""
    if target.clock is not None:
        return (cycles or 0) / target.clock
    if has_matmul(module, inst):
        matmuls = _nested_matmuls(module, inst) or [(body, inst)]
        return sum(_matmul_time(where, dot, target) for where, dot in matmuls)
    if inst.op not in ("fusion", "copy", "concatenate", "transpose", "reduce"):
        return 0.0
    updates = [b[i.operands[1]] for b, i in module.walk(inst) if i.op.endswith(UPDATE)]
    written = sum(n for i in updates or [inst] for n in hlo.array_bytes(i.shape))
    return 2 * written / target.memory_rate


UPDATE = "dynamic-update-slice"
"""An in-place update, for which only the slice counts."""


def _matmul_time(body: Body, matmul: Instruction, target: Hardware) -> float:
    """Returns the longer of a matmul's arithmetic and its memory traffic."""
    shapes = [*[body[n].shape for n in matmul.operands if n in body][:2], matmul.shape]
    sizes = [sum(hlo.array_bytes(shape)[:1]) for shape in shapes]  # not its workspace
    itemsize = max(1, sizes[0] // max(1, math.prod(hlo.dimensions(shapes[0]))))
    arithmetic = flops_time(2 * _multiply_adds(body, matmul), itemsize, target)
    return max(arithmetic, sum(sizes) / target.memory_rate) + target.launch


def _multiply_adds(body: Body, matmul: Instruction) -> float:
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
