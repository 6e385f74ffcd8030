"""Finds the root cause of a hang or crash before the workers are killed.

A diagnosis identifies the faulty ranks; their stacks and log tails show what to fix.
"""

from typing import NamedTuple

from jaxlab.health import protocol
from jaxlab.health.steer import SLOW_KINDS, Job
from jaxlab.health.supervisor.actions import WriteStacks
from jaxlab.health.supervisor.context import Context, Reports
from jaxlab.health.supervisor.diagnostics import log_errors, stack_report
from jaxlab.health.supervisor.diagnostics.activity import (
    Activity,
    classify_ranks,
    find_awaited,
)
from jaxlab.health.supervisor.diagnostics.stack_report import RankDiagnostics
from jaxlab.health.supervisor.dumps import REPORT_DIR
from jaxlab.health.types import Diagnosis, JobStatus, Kind, format_list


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


def make_crash(ranks: tuple[int, ...], evidence: str = "") -> Diagnosis:
    """Returns the diagnosis of ranks that have crashed."""
    return Diagnosis(Kind.CRASH, ranks, (), "rank", evidence, 1.0)


def locate_hang(evidence: str, status: JobStatus, context: Context) -> Diagnosis:
    """Diagnoses a stalled job by its ranks' stacks."""
    size = len(status.alive)
    everyone = Diagnosis(
        Kind.NONCOMM_HANG, tuple(range(size)), (), "all", evidence, 1.0
    )
    reports = context.read_stacks()
    if size == 1 or len(reports) < size:  # the ranks cannot all be compared
        return everyone
    ranks, activity = find_awaited(reports, status)
    if len(ranks) < size:  # the other ranks wait for these
        return everyone._replace(ranks=ranks, scope="rank")
    if activity == Activity.HOST:
        return everyone
    # No rank stands out and none works on the host, so communication is stuck.
    return Diagnosis(Kind.COMM_HANG, evidence=evidence, confidence=1.0)


def analyze(diagnosis: Diagnosis, job: Job, step: int, context: Context) -> Finding:
    """Finds the cause of a fault, which may change its diagnosis."""
    if diagnosis.kind == Kind.CRASH:
        return analyze_crash(diagnosis, job, context)
    reports = context.read_stacks()
    ranks = [rank for rank in diagnosis.ranks if rank in reports]
    failed = tuple(rank for rank in ranks if stack_report.has_failed(reports[rank]))
    if failed:  # it has raised, and only waits for its peers before exiting
        return _describe_crash(failed, "has failed", reports, job, context)
    if any(map(stack_report.is_in_debugger, reports.values())):
        return Finding(Diagnosis(Kind.HEALTHY))
    if diagnosis.kind not in SLOW_KINDS:
        status = context.ranks.build_status(context.now)
        diagnosis = _append_location(
            diagnosis, reports, status, context.settings.workdir
        )
    return Finding(diagnosis, describe_stacks(str(diagnosis), job, step, context))


def describe_stacks(
    title: str, job: Job, step: int, context: Context
) -> tuple[str, ...]:
    """Has the ranks' stacks written to a file; returns the lines of a summary."""
    reports = context.read_stacks()
    name = f"g{job.generation}-step{step}.txt"
    context.add(WriteStacks(name, format_stacks(title, reports, job, context)))
    locations = stack_report.group_by_location(reports, context.settings.workdir)
    lines = [
        f"{stack_report.format_ranks(group)}: {text or stack_report.UNKNOWN_LOCATION}"
        for group, text in locations[:5]
    ]
    return (*lines, f"all stacks: {context.settings.folder / REPORT_DIR / name}")


def format_stacks(title: str, reports: Reports, job: Job, context: Context) -> str:
    """Returns the full report of the ranks' stacks."""
    hosts = [slot.host for slot in job.members]
    status = context.ranks.build_status(context.now)
    return stack_report.format_report(
        title, reports, status, context.now, hosts, context.settings.workdir
    )


def analyze_crash(diagnosis: Diagnosis, job: Job, context: Context) -> Finding:
    """Attributes a crash to the ranks that failed first, and adds their error."""
    states = context.ranks.states
    codes = protocol.select_failures(states)
    dead = tuple(rank for rank in diagnosis.ranks if rank in codes)
    if not dead:
        return Finding(diagnosis)  # their host is unresponsive
    reports = context.read_stats()
    tails = {rank: reports[rank].log_tail for rank in codes if rank in reports}
    killed = protocol.find_first_killed(codes)
    first = () if killed else log_errors.find_primary_failures(tails)
    lost_peer = [*map(log_errors.is_peer_lost_error, tails.values())]
    is_follow_on = not killed and bool(lost_peer) and all(lost_peer)
    left = [rank for rank, state in sorted(states.items()) if state.get("code") == 0]
    if is_follow_on and left:
        return analyze_early_exit(tuple(left), "failed without it", job, context)
    finding = _describe_crash(first or dead, "is dead", reports, job, context)
    return finding._replace(is_follow_on=is_follow_on)


def find_absentees(context: Context) -> Diagnosis | None:
    """Returns the hang of the ranks that are still in host code, if they are few.

    Call it after the other ranks have timed out in their first collective.
    """
    states = context.ranks.states
    ranks = tuple(
        rank
        for rank, activity in classify_ranks(context.read_stacks(), ()).items()
        if activity == Activity.HOST
        and rank in states
        and not protocol.has_left(states[rank])
    )
    if not 0 < 2 * len(ranks) <= len(states):
        return None
    text = f"the others timed out in start-up, waiting for rank {format_list(ranks)}"
    return Diagnosis(Kind.NONCOMM_HANG, ranks, (), "rank", text, 1.0)


def analyze_early_exit(
    ranks: tuple[int, ...], fate: str, job: Job, context: Context
) -> Finding:
    """Describes ranks that ended without an error, and the `fate` of the others."""
    last = context.read_stats().get(ranks[0], RankDiagnostics()).log_tail.error
    text = f"rank {format_list(ranks)} left early, and the others {fate}"
    if last:
        text += f"; its last output: {last}"
    lines = (_format_log_path(ranks[0], job, context),)
    return Finding(make_crash(ranks, text), lines, is_program_error=True)


def _format_log_path(rank: int, job: Job, context: Context) -> str:
    path = context.settings.folder / "logs" / f"g{job.generation}-r{rank}.log"
    return f"full log: {path}"


def _describe_crash(
    ranks: tuple[int, ...], outcome: str, reports: Reports, job: Job, context: Context
) -> Finding:
    rank = ranks[0]
    states = context.ranks.states
    hosts = dict.fromkeys(job.members[r].host for r in ranks)
    text = f"rank {format_list(ranks)} {outcome} on {format_list([*hosts])}"
    crash = protocol.append_exit_status(make_crash(ranks, text), states)
    tail = reports.get(rank, RankDiagnostics()).log_tail
    code = states.get(rank, {}).get("code")
    lines: tuple[str, ...] = ()
    is_program_error = False
    if code is None or code > 0 or tail.is_fatal:  # a killed process logs no error
        location = stack_report.format_location(tail.stack, context.settings.workdir)
        text = f": {tail.error}" if tail.error else ""
        text += f", in {location}" if location else ""
        crash = crash._replace(evidence=crash.evidence + text)
        lines = tail.lines if rank else ()  # rank 0's output is already displayed
        is_program_error = not (
            code in protocol.EXTERNAL_KILL_CODES
            or log_errors.is_peer_lost_error(tail)
            or log_errors.is_device_error(tail)
        )
    lines = *lines, _format_log_path(rank, job, context)
    return Finding(crash, lines, is_program_error)


def _append_location(
    diagnosis: Diagnosis, diagnostics: Reports, status: JobStatus, workdir: str
) -> Diagnosis:
    """Adds the source line of a faulty rank, rather than that of one that waits."""
    ranks = diagnosis.ranks or diagnostics
    suspects = {rank: diagnostics[rank] for rank in ranks if rank in diagnostics}
    if not suspects:
        return diagnosis
    awaited = {rank: suspects[rank] for rank in find_awaited(suspects, status).ranks}
    group, location = stack_report.group_by_location(awaited, workdir)[0]
    if not location:
        return diagnosis
    subject = ""
    if len(group) < len(suspects):
        subject = f"{stack_report.format_ranks(group)} "
    return diagnosis._replace(evidence=f"{diagnosis.evidence}; {subject}in {location}")
