"""Measures each rank's wait time in collectives from an XLA profile.

In a collective, a device first waits for the last one to arrive and then communicates.
The last one does not wait, so the shortest time over devices is taken as communication
and any excess as waiting. A straggler, whatever the cause or mesh, is the rank that
waits least. (C4, arXiv:2406.04594, reads the same from its collective library.)

On CPU (jax 0.10.2 to 0.12.0.1), `jax.profiler` records operations in the plane
`/host:CPU`, one line per thread, with the stats `hlo_op`, `hlo_module`, `run_id` and
`device_ordinal`. Each local GPU or TPU has a plane such as `/device:GPU:0`. On TPU it
has the lines `XLA Modules` and `XLA Ops`, and devices wait for each other in a barrier
on `XLA TraceMe`, before the collective. On GPU it has one line per stream, whose
kernels have `hlo_op` and `hlo_module`. Both were checked on public profiles, of TPU v6e
and AMD MI300; no profile of GPU collectives was at hand.

Executions are matched across processes by their order from the end, because run ids
differ between processes and clocks are never compared.
"""

import bisect
import contextlib
import itertools
import re
import statistics
import tempfile
import warnings
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import chex
import jax
import numpy as np
from jax.experimental.multihost_utils import process_allgather

from jaxlab.health._compat import make_profile_options

_stats_type: type | None = None
# Instructions are named after HLO operations or, under shard_map, JAX primitives.
_COLLECTIVE_NAME = re.compile(
    r"(all-reduce|all-gather|reduce-scatter|collective-permute|collective-broadcast"
    r"|(ragged-)?all-to-all|psum|pmax|pmin|ppermute|psum-scatter)"
    r"(-invariant)?(-start|-done)?(\.\d+)*"
)
_DEVICE_PLANE = re.compile(r"/device:\w+:(\d+)")
_HLO_INSTRUCTION = re.compile(r"%?([\w.-]+) = (?:\(.*?\)|\S+) ([\w-]+)\(")
_TPU_BARRIER = "barrier-cores"
_Event = tuple[int, str, Any, str, float, float]  # device, module, run, op, start, end


class Execution(NamedTuple):
    """One execution of a program on one device: end time, seconds per collective."""

    end: float
    seconds: dict[str, float]
    busy: float = 0.0
    """Seconds in which any operation ran, collectives and `barrier` included."""
    barrier: float = 0.0
    """Seconds that a TPU waited for the other devices, outside the collectives."""


class CollectiveTimes(NamedTuple):
    """Durations in seconds (float64) of T steps on n devices, in K collectives.

    `step`: from the end of one execution to the end of the next. `total`: time in
    collectives and a TPU's barrier. `wait`: the barrier, and the collectives' time
    above the minimum over devices. `local`: the time outside both, on the device or its
    host; 0 if overlapping collectives sum to more than the step. `pure_comm`:
    communication without waiting. `by_op`: time in each collective, ordered as `ops`.
    """

    step: np.ndarray  # [T, n]
    total: np.ndarray  # [T, n]
    wait: np.ndarray  # [T, n]
    local: np.ndarray  # [T, n]
    pure_comm: np.ndarray  # [T]
    by_op: np.ndarray  # [T, n, K]
    ops: tuple[str, ...]
    devices: np.ndarray  # [n], ids
    processes: np.ndarray  # [n], process index of each device

    def per_process(self) -> CollectiveTimes:
        """Keeps one device of each process: the one that waited least."""
        selected = [
            min(np.flatnonzero(self.processes == p), key=self.wait.sum(axis=0).item)
            for p in np.unique(self.processes)
        ]
        columns = {
            name: getattr(self, name)[:, selected]
            for name in ("step", "total", "wait", "local", "by_op")
        }
        ids = {n: getattr(self, n)[selected] for n in ("devices", "processes")}
        return self._replace(**columns, **ids)


def is_collective(name: str) -> bool:
    """Returns whether an HLO instruction is a collective.

    Accepts a name such as `all-reduce-start.3` or `psum.1`, or instruction text such as
    `%x = f32[8] all-reduce(...)`, which TPU profiles contain.
    """
    definition = _HLO_INSTRUCTION.match(name)
    opcode = definition[2] if definition else name.lstrip("%")
    return _COLLECTIVE_NAME.fullmatch(opcode.replace("_", "-")) is not None


def find_collectives(hlo: str) -> frozenset[str]:
    """Returns the names of all collectives in HLO text from `compiled.as_text()`."""
    matches = _HLO_INSTRUCTION.finditer(hlo)
    return frozenset(match[1] for match in matches if is_collective(match[2]))


def _event_stats(event: Any) -> dict[str, Any]:
    global _stats_type
    if _stats_type is not None:
        return dict(event.stats)
    # The first read creates an iterator type, and Python 3.12 warns that it has no
    # __module__. Only that read changes the filters, which all threads share.
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        stats = event.stats
    # Nothing else refers to the type, so it would be collected, and warn again.
    _stats_type = type(stats)
    return dict(stats)


def _cpu_events(plane: Any) -> Iterator[_Event]:
    for line in plane.lines:
        for event in line.events:
            stats = _event_stats(event)
            if "hlo_op" in stats and "device_ordinal" in stats:
                run = stats["device_ordinal"], stats["hlo_module"], stats["run_id"]
                yield *run, stats["hlo_op"], event.start_ns, event.end_ns


def _accelerator_events(plane: Any, device: int) -> Iterator[_Event]:
    lines = {line.name: line for line in plane.lines}
    streams = [line for name, line in lines.items() if name.startswith("Stream")]
    events = []
    for line in streams or [lines[name] for name in lines if name == "XLA Ops"]:
        for event in line.events:
            stats = _event_stats(event)
            if streams and "hlo_op" not in stats:
                continue  # a copy, or a kernel without an HLO operation
            name = stats.get("hlo_op", event.name).rpartition("::")[2]
            events.append((event.start_ns, event.end_ns, name, stats.get("hlo_module")))
    if "XLA TraceMe" in lines:
        barriers = (e for e in lines["XLA TraceMe"].events if e.name == _TPU_BARRIER)
        events += [(e.start_ns, e.end_ns, _TPU_BARRIER, None) for e in barriers]
    events.sort(key=lambda event: event[0])
    if "XLA Modules" in lines:
        spans = sorted(
            (event.start_ns, event.end_ns, event.name.partition("(")[0])
            for event in lines["XLA Modules"].events
        )
        yield from _assign_events([event[:3] for event in events], spans, device)
    else:
        # An inferred span lasts until the next, so those of different modules overlap.
        for module in {event[3] for event in events if event[3]}:
            own = [event[:3] for event in events if event[3] == module]
            yield from _assign_events(own, _infer_executions(own, module), device)


def _assign_events(
    events: list[tuple[float, float, str]],
    spans: list[tuple[float, float, str]],
    device: int,
) -> Iterator[_Event]:
    """Assigns each event to the last execution that has started."""
    for begin, end, name in events:
        index = bisect.bisect(spans, begin, key=lambda span: span[0]) - 1
        if index >= 0 and begin < spans[index][1]:  # else its run predates the profile
            yield device, spans[index][2], spans[index][0], name, begin, end


def _infer_executions(
    events: list[tuple[float, float, str]], module: str
) -> list[tuple[float, float, str]]:
    """Infers a program's executions, for profiles that do not record them.

    The least frequent operations are assumed to run once per execution, unlike those in
    loops. Their counts vary a little, since profilers lose events. An execution starts
    with the first of them or, in case that one was lost, where another repeats.
    """
    counts = Counter(name for _, _, name in events)
    least = min(counts.values())
    most = min(least + max(least // 4, 1), 2 * least - 1)
    once = {name: count for name, count in counts.items() if count <= most}
    first = _find_first_operation(events, once)
    begins = [events[0][0]]
    seen = set()
    for begin, _, name in events:
        # What precedes the first start is a remnant, unless it is most of an execution.
        if name in seen or (name == first and 2 * len(seen) > len(once)):
            begins.append(begin)
        if name in seen or name == first:
            seen = set()
        if name in once:
            seen.add(name)
    ends = [*begins[1:], max(end for _, end, _ in events)]
    return [(a, b, module) for a, b in zip(begins, ends, strict=True)]


def _find_first_operation(
    events: list[tuple[float, float, str]], counts: dict[str, int]
) -> str:
    """Returns which of the operations in `counts` starts an execution."""
    gaps = defaultdict(list)
    for (_, end, _), (begin, _, name) in itertools.pairwise(events):
        gaps[name].append(max(begin - end, 0.0))
    idle = {name: statistics.median(gaps[name] or [0.0]) for name in counts}
    if 2 * max(idle.values()) > sum(idle.values()):  # the device idles between steps
        return max(idle, key=idle.__getitem__)
    # If the profile starts within an execution, that one's beginning is missing: the
    # first of the rarest operations then alternates with the earliest.
    earliest = next(iter(counts))
    rarest = min(counts, key=counts.__getitem__)
    order = [name for _, _, name in events if name in (earliest, rarest)]
    return rarest if all(a != b for a, b in itertools.pairwise(order)) else earliest


def read_runs(
    data: Any, hlo: str | None = None
) -> dict[str, dict[int, list[Execution]]]:
    """Returns the executions in one process's `ProfileData`, by module and device id.

    They are in order. `hlo`, from `compiled.as_text()`, identifies collectives whatever
    their names; by default they are recognized by their standard names. The devices of
    a profile from another machine are numbered as in the profile.
    """
    local = sorted(jax.local_devices(), key=lambda d: d.local_hardware_id or 0)
    return read_executions(data, hlo, [device.id for device in local])


def read_executions(
    data: Any, hlo: str | None = None, ids: Sequence[int] = ()
) -> dict[str, dict[int, list[Execution]]]:
    """Like `read_runs`, with the local accelerators' `ids`; starts no JAX backend."""
    known = None if hlo is None else find_collectives(hlo)
    matches = [(_DEVICE_PLANE.fullmatch(plane.name), plane) for plane in data.planes]
    planes = {int(match[1]): plane for match, plane in matches if match}
    is_local = max(planes, default=0) < len(ids)
    sources = [_cpu_events(p) for p in data.planes if p.name == "/host:CPU"]
    for index, plane in planes.items():
        sources.append(_accelerator_events(plane, ids[index] if is_local else index))
    runs: dict[tuple, list[tuple[float, float, str]]] = defaultdict(list)
    for device, module, run, name, begin, end in itertools.chain(*sources):
        runs[module, device, run].append((begin, end, name))
    modules: dict[str, dict] = defaultdict(lambda: defaultdict(list))
    for (module, device, _), events in sorted(runs.items(), key=lambda r: min(r[1])):
        modules[module][device].append(_summarize_execution(sorted(events), known))
    return modules


def _summarize_execution(
    events: list[tuple[float, float, str]], known: frozenset[str] | None
) -> Execution:
    seconds: dict[str, float] = defaultdict(float)
    busy = 0.0
    barrier = 0.0
    until = events[0][0]
    for begin, end, name in events:
        busy = busy + max(end - max(begin, until), 0)
        until = max(until, end)
        short = name.partition(" ")[0].lstrip("%")
        if name == _TPU_BARRIER:
            barrier += end - begin
        elif is_collective(name) if known is None else short in known:
            seconds[short] += (end - begin) * 1e-9
    return Execution(until * 1e-9, dict(seconds), busy * 1e-9, barrier * 1e-9)


def collective_times(
    data: Any, *, module: str | None = None, hlo: str | None = None
) -> CollectiveTimes:
    """Combines the profiles of all processes.

    Every process must call this with its own `jax.profiler.ProfileData` of the same
    steps, which must have finished before the profile ended. `module` is the HLO
    module's name, `jit_<function name>`; by default, the one with the most time in
    collectives. For `hlo`, see `read_runs`.

    Raises:
        ValueError: there are no collectives or fewer than two executions, or the
            processes profiled different programs.
    """
    modules = read_runs(data, hlo)

    def spent(name: str) -> float:
        runs = [run for per_device in modules[name].values() for run in per_device]
        return sum((sum(run.seconds.values()) for run in runs), start=0.0)

    busiest = max(modules, key=spent, default="")
    by_device = modules.get(module if module is not None else busiest, {})
    names = sorted(
        {op for runs in by_device.values() for r in runs for op in r.seconds}
    )
    steps = min((len(runs) for runs in by_device.values()), default=0) - 1
    checksum = zlib.crc32(" ".join(names).encode()) & 0x7FFFFFFF
    # Gather first, so that all processes fail together and none waits forever.
    local = [max(steps, 0), len(by_device), len(names), checksum]
    summary = process_allgather(np.array(local, np.int32))
    if (summary[:, 0] < 1).any() or not summary[:, 1:3].all():
        raise ValueError(
            f"process {int(np.argmin(summary[:, :3].min(axis=1)))} has under two runs "
            f"of {module or 'a program'} with collectives; "
            f"here: {', '.join(sorted(modules)) or 'nothing'}"
        )
    if (summary[:, 1:] != summary[0, 1:]).any():
        raise ValueError(
            "the processes profiled different programs, or have different numbers of "
            f"devices: name one module; here {busiest} with {', '.join(names)}"
        )
    steps = int(summary[:, 0].min())
    ids = sorted(by_device)
    durations = np.zeros((steps, len(ids), len(names) + 2), np.float32)
    for column, device in enumerate(ids):
        last = by_device[device][-steps - 1 :]
        for t, (before, run) in enumerate(zip(last, last[1:], strict=False)):
            spent_by = [run.seconds.get(name, 0.0) for name in names]
            durations[t, column] = [run.end - before.end, run.barrier, *spent_by]
    all_durations = process_allgather(durations).astype(np.float64)
    devices = process_allgather(np.array(ids, np.int32))
    by_process = np.concatenate(list(all_durations), axis=1)
    processes = np.repeat(np.arange(len(devices)), devices.shape[1])
    return _summarize(by_process, tuple(names), devices.ravel(), processes)


def _summarize(
    durations: np.ndarray,
    ops: tuple[str, ...],
    devices: np.ndarray,
    processes: np.ndarray,
) -> CollectiveTimes:
    step = durations[:, :, 0]
    barrier = durations[:, :, 1]
    by_op = durations[:, :, 2:]
    fastest = by_op.min(axis=1, keepdims=True)
    total = by_op.sum(axis=2) + barrier
    return CollectiveTimes(
        step=step,
        total=total,
        wait=(by_op - fastest).sum(axis=2) + barrier,
        local=np.maximum(step - total, 0.0),
        pure_comm=fastest.sum(axis=2)[:, 0],
        by_op=by_op,
        ops=ops,
        devices=devices,
        processes=processes,
    )


@contextlib.contextmanager
def capture_profile() -> Iterator[list[Any]]:
    """Profiles a block, and then puts this process's profile into the yielded list.

    Steps that are dispatched in the block must also finish in it.
    """
    profiles: list[Any] = []
    # A private folder, or processes on one host would overwrite each other's files.
    with tempfile.TemporaryDirectory(prefix="jaxlab-profile-") as folder:
        with jax.profiler.trace(folder, profiler_options=make_profile_options()):
            yield profiles
        for file in sorted(Path(folder).rglob("*.xplane.pb")):
            profiles.append(jax.profiler.ProfileData.from_file(str(file)))


def sample_profile(
    run_step: Callable[[], chex.ArrayTree],
    steps: int = 5,
    *,
    module: str | None = None,
    hlo: str | None = None,
) -> CollectiveTimes:
    """Profiles a few steps of an unmodified program, and returns its collective times.

    Every process must call this at the same step. The program must already be compiled;
    earlier steps may still be running. `run_step` dispatches one step and returns some
    of its outputs. It is called `steps + 1` times; the first call only marks the start
    of the second. For `module` and `hlo`, see `collective_times`.

    Raises:
        ValueError: as for `collective_times`, or `steps` is below 1.
    """
    if steps < 1:
        raise ValueError(f"steps is {steps}; it must be at least 1")
    with capture_profile() as profiles:
        out = None
        for _ in range(steps + 1):
            out = run_step()
        jax.block_until_ready(out)
    times = collective_times(profiles[0], module=module, hlo=hlo)
    kept = {n: getattr(times, n)[-steps:] for n in ("step", "total", "wait", "local")}
    kept |= {"pure_comm": times.pure_comm[-steps:], "by_op": times.by_op[-steps:]}
    return times._replace(**kept)
