"""Formats the stacks of all ranks as one report.

Ranks at the same code location are grouped, so that outliers stand out even among
hundreds of ranks and the report stays short.
"""

import collections
import re
from collections.abc import Callable, Hashable, Mapping, Sequence
from pathlib import PurePath
from typing import Any, NamedTuple, NotRequired, TypedDict

from jaxlab.health.decoding import decode
from jaxlab.health.detectors.step_times.sentences import format_ranks
from jaxlab.health.supervisor.diagnostics.log_errors import LogTail
from jaxlab.health.supervisor.diagnostics.process_stats import ProcessStats
from jaxlab.health.supervisor.diagnostics.stacks import Frame, Process, Thread
from jaxlab.health.supervisor.diagnostics.transfers import Transfers
from jaxlab.health.types import JobStatus, Phase, format_list

MAX_GROUPS = 12
"""Maximum number of groups whose stacks are printed in full."""
UNKNOWN_LOCATION = "unknown, because the process's memory cannot be read"
_PYTHON_FOLDER = r"lib(?:64)?/python3(?:\.\d+t?)?"
_LIBRARY = re.compile(rf"^.*/(?:site-packages|dist-packages|{_PYTHON_FOLDER})/")
_STANDARD_LIBRARY = re.compile(rf"^<frozen|/{_PYTHON_FOLDER}/(?!\w+-packages/)")
JAX_SOURCE = re.compile(
    r"/(site|dist)-packages/(jax/experimental|jaxlib)/|/jax/(_src|jax/experimental)/"
)
"""Matches JAX's files, installed or in a clone, but no other folder named "jax"."""
_JAXLAB_FOLDER = PurePath(__file__).parents[3]
_JAXLAB_INTERNAL = ("jaxlab/health/", "jaxlab/cli.py", "jaxlab/__main__.py")
_MAIN_MODULE = ("<module>", "_run_code", "_run_module_as_main")
_PDB_PAUSES = {
    ("pdb.py", "interaction"),
    ("bdb.py", "dispatch_line"),
    ("bdb.py", "dispatch_call"),
    ("bdb.py", "dispatch_return"),
    ("bdb.py", "dispatch_exception"),
    ("bdb.py", "dispatch_opcode"),
}
"""The library functions in which pdb, and debuggers built on bdb, hold a program."""
_PYDEVD_PAUSES = ("do_wait_suspend", "wait_for_ready_to_run", "_wait_for_attach")
"""The functions in which pydevd holds a program; VS Code and PyCharm each bundle it."""


class RankDiagnostics(NamedTuple):
    """The stacks, log tail and statistics that an agent collected for a rank."""

    processes: tuple[Process, ...] = ()
    log_tail: LogTail = LogTail()
    stats: ProcessStats = ProcessStats()
    transfers: Transfers = Transfers()


class DiagnosticsReply(TypedDict):
    """An agent's reply to a `messages.DiagnosticsRequest`; rows begin with the rank."""

    id: int
    ranks: list[tuple[int, list[Process], LogTail, ProcessStats]]
    transfers: NotRequired[list[tuple[int, Transfers]]]


def parse_response(body: Mapping[str, Any]) -> dict[int, RankDiagnostics]:
    """Parses an agent's reply; raises KeyError, TypeError or ValueError if invalid."""
    reply: DiagnosticsReply = decode(DiagnosticsReply, {"id": 0, **body})
    transfers = collections.defaultdict(Transfers, reply.get("transfers", ()))
    return {
        rank: RankDiagnostics(tuple(processes), tail, stats, transfers[rank])
        for rank, processes, tail, stats in reply["ranks"]
    }


def shorten_path(file: str, folder: str = "") -> str:
    """Shortens a source path relative to `folder` or to its library's root."""
    if folder and PurePath(file).is_relative_to(folder):
        return str(PurePath(file).relative_to(folder))
    return _LIBRARY.sub("", file)


def format_location(stack: Sequence[Frame], folder: str = "") -> str:
    """Formats the innermost user frame and its callee, with paths from `folder`."""
    frames = _python_frames(stack)
    user_frame = next((f for f in frames if _is_user_code(f)), None)
    inner = next((f for f in frames if not _is_internal(f)), None)
    selected = [f for f in dict.fromkeys((user_frame, inner)) if f]
    return ", in ".join(
        f"{f.function} ({shorten_path(f.file, folder)}:{f.line})" for f in selected
    )


def _python_frames(stack: Sequence[Frame]) -> list[Frame]:
    """Returns the Python frames, without those inherited from a forking parent."""
    frames = []
    for frame in stack:
        if (
            frame.function == "_bootstrap"
            and _library_path(frame) == "multiprocessing/process.py"
        ):
            break
        if frame.line:
            frames.append(frame)
    return frames


def _library_path(frame: Frame) -> str:
    """Returns a library's file as it is imported, like "json/tool.py"; otherwise ""."""
    if root := _LIBRARY.match(frame.file):
        return frame.file[root.end() :]
    if frame.file.startswith(f"{_JAXLAB_FOLDER}/"):  # a clone
        return str(PurePath(frame.file).relative_to(_JAXLAB_FOLDER.parent))
    return ""


def _is_internal(frame: Frame) -> bool:
    return _library_path(frame).startswith(_JAXLAB_INTERNAL)


def _is_user_code(frame: Frame) -> bool:
    if _is_internal(frame) or frame.file.startswith("<"):
        return False
    path = _library_path(frame)
    return not path or path.startswith("jaxlab/")


def format_rank_location(diagnostics: RankDiagnostics, folder: str = "") -> str:
    """Formats a rank's code location, and that of busy children such as loaders."""
    python = [p for p in diagnostics.processes if p.threads]
    if not python:
        first = [p for p in diagnostics.processes[:1] if p.state != "T"]
        text = " ".join(f"{p.name}, in the kernel's {p.wait}" for p in first)
        error = next((p.error for p in diagnostics.processes if p.error), "")
        return f"{text} (no stacks: {error})" if text and error else text
    main, *others = python
    text = format_location(main.threads[0].stack, folder)
    busy = [
        p for p in others if any(map(_is_user_code, _python_frames(p.threads[0].stack)))
    ]
    if busy:
        text += f"; child process {format_list([p.pid for p in busy], 3)} in "
        text += format_location(busy[0].threads[0].stack, folder)
    if main.state == "T":
        text += ", stopped by a signal"
    return text


def has_failed(diagnostics: RankDiagnostics) -> bool:
    """Returns whether a program has raised and its process is only waiting to exit."""
    main = next((p.threads[0].stack for p in diagnostics.processes if p.threads), ())
    frames = [frame for frame in main if frame.line]
    left_main = bool(frames) and frames[-1].function not in _MAIN_MODULE
    return left_main and (
        diagnostics.log_tail.is_fatal or diagnostics.log_tail.error.startswith("error:")
    )


def is_waiting_in_jax(diagnostics: RankDiagnostics) -> bool:
    """Returns whether a rank is inside JAX, where it may be waiting for its peers.

    That means in JAX's Python code, or in native code that blocks on another thread, as
    a compiled program does on CPU. Any code but the standard library's may call one.
    """
    main = next((p for p in diagnostics.processes if p.threads), None)
    inner = next(iter(_python_frames(main.threads[0].stack)), None) if main else None
    if main is None or inner is None:
        return False
    if JAX_SOURCE.search(inner.file):
        return True
    return "futex" in main.wait and not _STANDARD_LIBRARY.search(inner.file)


def is_in_debugger(diagnostics: RankDiagnostics) -> bool:
    """Returns whether a Python debugger has paused one of a rank's processes."""
    stacks = [thread.stack for p in diagnostics.processes for thread in p.threads[:1]]
    return any(_is_debugger_pause(frame) for stack in stacks for frame in stack)


def _is_debugger_pause(frame: Frame) -> bool:
    if frame.function in _PYDEVD_PAUSES:
        return PurePath(frame.file).name == "pydevd.py"
    return (_library_path(frame), frame.function) in _PDB_PAUSES


def group_ranks[T](
    rows: Mapping[int, T], key: Callable[[T], Hashable]
) -> list[list[int]]:
    """Groups ranks by a key, with the smallest (most suspicious) groups first."""
    groups: dict[Hashable, list[int]] = {}
    for rank, row in sorted(rows.items()):
        groups.setdefault(key(row), []).append(rank)
    return sorted(groups.values(), key=len)


def group_by_location(
    diagnostics: Mapping[int, RankDiagnostics], folder: str = ""
) -> list[tuple[list[int], str]]:
    """Returns each group of ranks at the same code location, with that location."""
    texts = {rank: format_rank_location(d, folder) for rank, d in diagnostics.items()}
    return [(group, texts[group[0]]) for group in group_ranks(texts, _strip_pids)]


def _strip_pids(text: str) -> str:
    return re.sub(r"process [\d, ]+", "process ", text)


def format_report(
    title: str,
    diagnostics: Mapping[int, RankDiagnostics],
    status: JobStatus,
    now: float,
    hosts: Sequence[str],
    folder: str = "",
) -> str:
    """Formats the full report, with source paths relative to `folder`.

    `diagnostics` may lack some ranks, `hosts` lists the host of each rank, and `now` is
    on the clock of `status`.
    """
    locations = group_by_location(diagnostics, folder)
    lines = [title, "", "Location of each rank:"]
    for group, location in locations[:50]:
        lines.append(f"  {format_ranks(group)}: {location or UNKNOWN_LOCATION}")
    missing = [rank for rank in range(len(hosts)) if rank not in diagnostics]
    if missing:
        silent = format_list([*dict.fromkeys(hosts[rank] for rank in missing)])
        lines.append(f"  {format_ranks(missing)}: no response from {silent}")
    lines += ["", "Collectives, as counted by each rank:"]
    lines += _format_collectives(status, now)
    lines += ["", "Stacks, innermost call first:"]
    # Ranks at one location may differ in another thread, such as a checkpoint's writer.
    groups = [
        subgroup
        for group, _ in locations
        for subgroup in group_ranks({r: diagnostics[r] for r in group}, _collect_stacks)
    ]
    for group in groups[:MAX_GROUPS]:
        first = group[0]
        more = f"; of these, rank {first}" if len(group) > 1 else ""
        lines += ["", f"{format_ranks(group)}{more} on {hosts[first]}:"]
        for process in diagnostics[first].processes:
            lines += _format_process(process, folder)
    if len(groups) > MAX_GROUPS:
        lines += ["", f"and {len(groups) - MAX_GROUPS} more groups"]
    failed = {r: d.log_tail for r, d in diagnostics.items() if d.log_tail.is_fatal}
    for group in group_ranks(failed, lambda tail: tail.error)[:MAX_GROUPS]:
        lines += ["", f"Last error in the output of {format_ranks(group)}:"]
        lines += [f"  {line}" for line in failed[group[0]].lines]
    return "\n".join(lines) + "\n"


def _collect_stacks(diagnostics: RankDiagnostics) -> frozenset[tuple[Frame, ...]]:
    """Returns the distinct Python stacks of a rank's own threads."""
    threads = [x for process in diagnostics.processes for x in process.threads]
    stacks = (_python_frames(x.stack) for x in threads if not _is_recorder(x))
    return frozenset(tuple(stack) for stack in stacks if stack)


def _format_collectives(status: JobStatus, now: float) -> list[str]:
    columns = (status.step, status.enter_seq, status.exit_seq, status.phase)
    rows = dict(enumerate(zip(*(c.tolist() for c in columns), strict=True)))
    lines = []
    for group in group_ranks(rows, lambda row: row)[:50]:
        step, entered, left, phase = rows[group[0]]
        ages = [now - float(status.progress[rank]) for rank in group]
        span = "-".join(dict.fromkeys(f"{age:.1f}" for age in (min(ages), max(ages))))
        name = Phase(phase).name.lower()
        text = f"entered {entered}, left {left}, in step {step}, phase {name}"
        if step < 0 and not entered:
            text = "reports no steps"
        lines.append(f"  {format_ranks(group)}: {text}, last progress {span} s ago")
    return lines


def _is_recorder(thread: Thread) -> bool:
    background = any(f.function.endswith("_bootstrap_inner") for f in thread.stack)
    return background and any(map(_is_internal, thread.stack))


def _format_process(process: Process, folder: str) -> list[str]:
    stopped = ", stopped" if process.state in ("T", "t") else ""
    asleep = "" if process.wait in ("", "0") else f", in the kernel's {process.wait}"
    lines = [f"  process {process.pid} {process.name}{stopped}{asleep}"]
    if process.error:
        lines.append(f"    no stacks: {process.error}")
    names_by_stack: dict[tuple[Frame, ...], list[str]] = {}
    for thread in process.threads:
        if not _is_recorder(thread):
            names_by_stack.setdefault(thread.stack, []).append(thread.name or "unnamed")
    for stack, names in names_by_stack.items():
        lines.append(f"    {format_list(names, 4)}:")
        for f in stack:
            line = f":{f.line}" if f.line else ""
            lines.append(f"      {f.function} ({shorten_path(f.file, folder)}{line})")
    return lines
