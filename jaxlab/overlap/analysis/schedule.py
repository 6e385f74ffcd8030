"""Reports which collectives a TPU or GPU compiler has overlapped with matmuls.

An asynchronous collective counts as overlapped if a matmul is scheduled between its
start and its done. Whether that hides the whole transfer needs a measurement.
"""

import re
from typing import NamedTuple

import jax

from jaxlab.overlap.analysis import hlo, hlo_traffic
from jaxlab.overlap.analysis.hlo import Instruction, Module, Scope
from jaxlab.overlap.analysis.hlo_traffic import UNKNOWN, CollectivePart, classify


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
            lines.append(f"sent per device: {self.sent_bytes / 2**20:,.1f} MiB")
        if self.temporary_bytes is not None:
            lines.append(f"temporary memory: {self.temporary_bytes / 2**20:.1f} MiB")
        lines += [f"exposed: {name}" for name in self.exposed]
        lines += [f"synchronous: {name} ({kind})" for name, kind in self.synchronous]
        lines += [f"unknown: {name} ({what})" for name, what in self.unknown]
        return "\n".join(lines)


def schedule_report(compiled: jax.stages.Compiled | str) -> Report:
    """Analyzes how a compiled program overlaps communication with compute.

    Args:
        compiled: the result of `jax.jit(f).lower(...).compile()` or `aot_compile`, or
            its HLO text.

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
    module = hlo.parse(text)
    walker = ScheduleWalker(module)
    walker.walk(Scope(module.computations[module.entry]), 1)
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
    )


class ScheduleWalker:
    """Walks a module in schedule order and collects the report's data."""

    def __init__(self, module: Module):
        self.module = module
        self.windows: list[Window] = []
        self.synchronous: list[tuple[str, str]] = []
        self.unknown: list[tuple[str, str]] = []
        self.transfers: list[Transfer] = []
        self.matmul_cycles: list[int] = []
        self.cycles: list[int] = []

    def walk(self, scope: Scope, times: int) -> None:
        """Walks a computation that is executed `times` times."""
        # The collectives in flight, each with the matmuls since its start.
        pending: dict[str, tuple[CollectivePart, list[str]]] = {}
        owners: dict[str, str] = {}  # maps an instruction to its collective

        def compute(inst: Instruction) -> None:
            self.compute(scope, inst, times)
            if has_matmul(self.module, inst):
                for _, dots in pending.values():
                    dots.append(inst.name)

        for inst in scope.body.values():
            part = classify(self.module, scope.body, inst)
            collective = next((owners[n] for n in inst.operands if n in owners), "")
            collective = collective if collective in pending else ""
            if part is None:
                if collective and inst.op in ("get-tuple-element", "bitcast"):
                    owners[inst.name] = collective
                else:
                    compute(inst)
            elif part.kind == UNKNOWN:
                self.unknown.append((inst.name, _describe(inst)))
            elif part.phase == "whole":
                self.synchronous.append((inst.name, part.kind))
                self.begin(inst.name, part, times)
                self.end(inst.name, part, times)
            elif part.phase == "start":
                owners[inst.name] = inst.name
                pending[inst.name] = part, []
                self.begin(inst.name, part, times)
            elif not collective:
                if part.kind:  # otherwise it ends an async op that is no collective
                    self.unknown.append((inst.name, "started in another computation"))
            elif part.phase == "done":
                start, dots = pending.pop(collective)
                self.windows.append(Window(collective, start.kind, tuple(dots)))
                self.end(collective, start, times)
            else:
                owners[inst.name] = collective
                compute(inst)
        self.unknown += [(name, "ends in another computation") for name in pending]

    def begin(self, name: str, part: CollectivePart, times: int) -> None:
        """Records the traffic of a collective that starts."""
        sent = hlo_traffic.sent_bytes(self.module, part)
        self.transfers.append(Transfer(name, part.kind, times, sent))

    def end(self, name: str, part: CollectivePart, times: int) -> None:
        """Is called when a collective ends, for subclasses that keep time."""

    def compute(self, scope: Scope, inst: Instruction, times: int) -> None:
        """Records a compute or control-flow instruction."""
        if inst.op in ("while", "conditional", "call"):
            self.branch(scope, inst, times)
            return
        cycles = read_cycles(inst)
        if cycles is not None:
            self.cycles.append(cycles)
        if has_matmul(self.module, inst):
            self.matmul_cycles.append(cycles or 0)

    def branch(self, scope: Scope, inst: Instruction, times: int) -> None:
        """Walks a loop, a call, or all branches of a conditional."""
        count = 1
        if inst.op == "while":
            trip_count = hlo.trip_count(self.module, inst, scope)
            count = 1 if trip_count is None else trip_count
            nested = self.module.walk(inst) if trip_count is None else []
            if any(classify(self.module, *entry) for entry in nested):
                what = "a loop with collectives and an unknown trip count, counted once"
                self.unknown.append((inst.name, what))
        outer = (inst, scope) if inst.op == "while" else (None, None)
        for body in self.module.called(inst):
            self.walk(Scope(body, *outer), times * count)


def read_cycles(inst: Instruction) -> int | None:
    """Returns XLA's cycle estimate for an instruction, if it has one."""
    estimate = re.search(r'"estimated_cycles":"(\d+)"', inst.attributes)
    return int(estimate[1]) if estimate else None


def _describe(inst: Instruction) -> str:
    target = re.search(r'custom_call_target="([^"]*)"', inst.attributes)
    return f"{inst.op} {target[1]}" if target else inst.op


MATMUL_CUSTOM_CALLS = re.compile(r'custom_call_target="__(?:cublas|triton)')


def _is_matmul(inst: Instruction) -> bool:
    library_call = MATMUL_CUSTOM_CALLS.search(inst.attributes)
    return inst.op in ("dot", "convolution") or library_call is not None


def list_nested_matmuls(module: Module, inst: Instruction) -> list[tuple]:
    """Returns the matmuls nested in an instruction, each with its computation."""
    if inst.op not in ("fusion", "custom-call", "while", "conditional", "call"):
        return []
    return [(body, i) for body, i in module.walk(inst) if _is_matmul(i)]


def has_matmul(module: Module, inst: Instruction) -> bool:
    """Returns whether an instruction is or contains a matmul."""
    return _is_matmul(inst) or bool(list_nested_matmuls(module, inst))
