"""Finds the root cause of a hang or crash before the workers are killed.

A diagnosis identifies the faulty ranks; their stacks and log tails show what to fix.
"""

import contextlib
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from jaxlab.errors import UserError
from jaxlab.health import protocol
from jaxlab.health.steer import SLOW_KINDS, Job
from jaxlab.health.supervisor.diagnostics import log_errors, stack_report
from jaxlab.health.supervisor.diagnostics.stack_report import RankDiagnostics
from jaxlab.health.supervisor.membership import Roster
from jaxlab.health.supervisor.phases.activity import (
    Activity,
    classify_ranks,
    find_awaited,
)
from jaxlab.health.types import Diagnosis, JobStatus, Kind, format_list
from jaxlab.system.files import write_text

DUMP_TIMEOUT_S = 1.5
"""Seconds that the agents get to read stacks."""
REPORT_DIR = "stacks"
"""The folder of stack reports."""
DUMP_REQUEST_FILE = "wanted"
"""In that folder, the file that requests a report."""
DUMP_FILE = "now.txt"
"""In that folder, the requested report."""


class Finding(NamedTuple):
    """The result of a root-cause analysis."""

    diagnosis: Diagnosis
    """The diagnosis with its cause; HEALTHY if there is no fault after all."""
    lines: tuple[str, ...] = ()
    """Details for the user."""
    is_program_error: bool = False
    """Whether a crash is the program's own doing."""
    is_follow_on: bool = False
    """Whether the failed ranks only lost their connection to another one."""


class RootCauseAnalyzer:
    """Collects diagnostics from the agents and writes stack reports."""

    def __init__(self, roster: Roster, folder: Path) -> None:
        """Reports are written below `folder`, the job's health folder."""
        self._roster = roster
        self._folder = folder

    def analyze(
        self, diagnosis: Diagnosis, job: Job, status: JobStatus, now: float, step: int
    ) -> Finding:
        """Finds the cause of a fault, which may change its diagnosis."""
        if diagnosis.kind == Kind.CRASH:
            return self.analyze_crash(diagnosis, job)
        diagnostics = self._roster.collect_diagnostics(DUMP_TIMEOUT_S, native=False)
        failed = [
            r
            for r in diagnosis.ranks
            if r in diagnostics and stack_report.has_failed(diagnostics[r])
        ]
        if failed:  # it has raised, and only waits for its peers before exiting
            return self._describe_crash(tuple(failed), "has failed", diagnostics, job)
        if any(map(stack_report.is_in_debugger, diagnostics.values())):
            return Finding(Diagnosis(Kind.HEALTHY))
        if diagnosis.kind not in SLOW_KINDS:
            diagnosis = _append_location(diagnosis, diagnostics, status)
        lines = self._save_stacks(str(diagnosis), diagnostics, job, status, now, step)
        return Finding(diagnosis, lines)

    def describe_stacks(
        self, title: str, job: Job, status: JobStatus, now: float, step: int
    ) -> tuple[str, ...]:
        """Writes the stacks of a job that may be healthy; returns a summary's lines."""
        diagnostics = self._roster.collect_diagnostics(DUMP_TIMEOUT_S, native=False)
        return self._save_stacks(title, diagnostics, job, status, now, step)

    def _save_stacks(
        self,
        title: str,
        diagnostics: Mapping[int, RankDiagnostics],
        job: Job,
        status: JobStatus,
        now: float,
        step: int,
    ) -> tuple[str, ...]:
        locations = stack_report.group_by_location(diagnostics, str(Path.cwd()))
        unknown = stack_report.UNKNOWN_LOCATION
        lines = [
            f"{stack_report.format_ranks(group)}: {text or unknown}"
            for group, text in locations[:5]
        ]
        name = f"g{job.generation}-step{step}.txt"
        path = self._write_report(name, title, diagnostics, job, status, now)
        return (*lines, f"all stacks: {path}")

    def analyze_crash(self, diagnosis: Diagnosis, job: Job) -> Finding:
        """Attributes a crash to the ranks that failed first, and adds their error."""
        states = self._roster.rank_states
        codes = protocol.select_failures(states)
        dead = tuple(rank for rank in diagnosis.ranks if rank in codes)
        if not dead:
            return Finding(diagnosis)  # their host is unresponsive
        diagnostics = self._roster.collect_diagnostics(0.0)
        tails = {r: diagnostics[r].log_tail for r in codes if r in diagnostics}
        killed = protocol.find_first_killed(codes)
        first = () if killed else log_errors.find_primary_failures(tails)
        lost_peer = [*map(log_errors.is_peer_lost_error, tails.values())]
        is_follow_on = not killed and bool(lost_peer) and all(lost_peer)
        left = [r for r, state in sorted(states.items()) if state.get("code") == 0]
        if is_follow_on and left:
            return self.analyze_early_exit(tuple(left), "failed without it", job)
        finding = self._describe_crash(first or dead, "is dead", diagnostics, job)
        return finding._replace(is_follow_on=is_follow_on)

    def find_absentees(self) -> Diagnosis | None:
        """Returns the hang of the ranks that are still in host code, if they are few.

        Call it after the other ranks have timed out in their first collective.
        """
        states = self._roster.rank_states
        reports = self._roster.collect_diagnostics(DUMP_TIMEOUT_S, native=False)
        ranks = tuple(
            rank
            for rank, activity in classify_ranks(reports, ()).items()
            if activity == Activity.HOST
            and rank in states
            and not protocol.has_left(states[rank])
        )
        if not 0 < 2 * len(ranks) <= len(states):
            return None
        text = (
            f"the others timed out in start-up, waiting for rank {format_list(ranks)}"
        )
        return Diagnosis(Kind.NONCOMM_HANG, ranks, (), "rank", text, 1.0)

    def analyze_early_exit(
        self, ranks: tuple[int, ...], fate: str, job: Job
    ) -> Finding:
        """Describes ranks that ended without an error, and the `fate` of the others."""
        diagnostics = self._roster.collect_diagnostics(0.0)
        last = diagnostics.get(ranks[0], RankDiagnostics()).log_tail.error
        text = f"rank {format_list(ranks)} left early, and the others {fate}"
        if last:
            text += f"; its last output: {last}"
        log = self._folder / "logs" / f"g{job.generation}-r{ranks[0]}.log"
        crash = Diagnosis(Kind.CRASH, ranks, (), "rank", text, 1.0)
        return Finding(crash, (f"full log: {log}",), is_program_error=True)

    def _describe_crash(
        self,
        ranks: tuple[int, ...],
        outcome: str,
        diagnostics: Mapping[int, RankDiagnostics],
        job: Job,
    ) -> Finding:
        rank = ranks[0]
        states = self._roster.rank_states
        hosts = dict.fromkeys(job.members[r].host for r in ranks)
        text = f"rank {format_list(ranks)} {outcome} on {format_list([*hosts])}"
        crash = Diagnosis(Kind.CRASH, ranks, (), "rank", text, 1.0)
        crash = protocol.append_exit_status(crash, states)
        tail = diagnostics.get(rank, RankDiagnostics()).log_tail
        code = states.get(rank, {}).get("code")
        lines: tuple[str, ...] = ()
        is_program_error = False
        if code is None or code > 0 or tail.is_fatal:  # a killed process logs no error
            location = stack_report.format_location(tail.stack, str(Path.cwd()))
            text = f": {tail.error}" if tail.error else ""
            text += f", in {location}" if location else ""
            crash = crash._replace(evidence=crash.evidence + text)
            lines = tail.lines if rank else ()  # rank 0's output is already displayed
            is_program_error = not (
                code in protocol.EXTERNAL_KILL_CODES
                or log_errors.is_peer_lost_error(tail)
                or log_errors.is_device_error(tail)
            )
        log = self._folder / "logs" / f"g{job.generation}-r{rank}.log"
        return Finding(crash, (*lines, f"full log: {log}"), is_program_error)

    def serve_dump_request(
        self, job: Job, status: JobStatus, now: float, step: int
    ) -> None:
        """Writes a stack report if `request_dump` has asked for one."""
        with contextlib.suppress(OSError):
            (self._folder / REPORT_DIR / DUMP_REQUEST_FILE).unlink()
            diagnostics = self._roster.collect_diagnostics(DUMP_TIMEOUT_S)
            title = f"The running job, generation {job.generation}, step {step}"
            self._write_report(DUMP_FILE, title, diagnostics, job, status, now)

    def _write_report(
        self,
        name: str,
        title: str,
        diagnostics: Mapping[int, RankDiagnostics],
        job: Job,
        status: JobStatus,
        now: float,
    ) -> Path:
        hosts: Sequence[str] = [slot.host for slot in job.members]
        text = stack_report.format_report(
            title, diagnostics, status, now, hosts, str(Path.cwd())
        )
        path = self._folder / REPORT_DIR / name
        with contextlib.suppress(OSError):  # the disk may be full
            path.parent.mkdir(exist_ok=True)
            write_text(path, text)
        return path


def _append_location(
    diagnosis: Diagnosis, diagnostics: Mapping[int, RankDiagnostics], status: JobStatus
) -> Diagnosis:
    """Adds the source line of a faulty rank, rather than that of one that waits."""
    ranks = diagnosis.ranks or diagnostics
    suspects = {rank: diagnostics[rank] for rank in ranks if rank in diagnostics}
    if not suspects:
        return diagnosis
    in_step = np.flatnonzero(status.enter_seq > status.exit_seq).tolist()
    activities = classify_ranks(suspects, in_step)
    awaited = {
        rank: suspects[rank] for rank in find_awaited(suspects, activities).ranks
    }
    group, location = stack_report.group_by_location(awaited, str(Path.cwd()))[0]
    if not location:
        return diagnosis
    subject = ""
    if len(group) < len(suspects):
        subject = f"{stack_report.format_ranks(group)} "
    return diagnosis._replace(evidence=f"{diagnosis.evidence}; {subject}in {location}")


def request_dump(folder: Path, seconds: float = 15.0) -> str:
    """Returns a stack report from the supervisor of the job in a health folder.

    Raises `UserError` for any other folder, or if there is no response in `seconds`.
    """
    if not (folder / "status.json").exists():
        raise UserError(f"there is no {folder}/status.json: is this a health folder?")
    report_dir = folder / REPORT_DIR
    request_file = report_dir / DUMP_REQUEST_FILE
    before = _mtime_ns(report_dir / DUMP_FILE)
    try:
        report_dir.mkdir(exist_ok=True)
        request_file.touch()
    except OSError as error:
        raise UserError(f"cannot write {request_file}: {error.strerror}") from error
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if _mtime_ns(report_dir / DUMP_FILE) != before:
            return (report_dir / DUMP_FILE).read_text()
        time.sleep(0.05)
    request_file.unlink(missing_ok=True)
    raise UserError(f"no supervisor responds in {folder}: is the job still running?")


def _mtime_ns(path: Path) -> int:
    with contextlib.suppress(OSError):
        return path.stat().st_mtime_ns
    return 0
