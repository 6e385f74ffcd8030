"""Runs the detectors of hangs and stragglers on the agents' reports."""

import math
from typing import NamedTuple

import numpy as np

from jaxlab.health import retries, steer
from jaxlab.health.detectors import slow_link, straggler
from jaxlab.health.detectors.baseline import init_baseline, update_baseline
from jaxlab.health.detectors.step_times.history import measure_excess
from jaxlab.health.steer import Job
from jaxlab.health.supervisor import (
    accounting,
    debugger,
    exits,
    hangs,
    profile_requests,
    uninstrumented,
)
from jaxlab.health.supervisor.accounting import Account
from jaxlab.health.supervisor.actions import RecordDelays
from jaxlab.health.supervisor.context import Context
from jaxlab.health.supervisor.deadline import LOOP_PHASES, Longest, Stakes
from jaxlab.health.supervisor.hangs import Verdict
from jaxlab.health.supervisor.stall import Stall, find_position
from jaxlab.health.types import (
    Baseline,
    DetectConfig,
    Diagnosis,
    JobStatus,
    Kind,
    Window,
    format_list,
    format_ms,
)

WINDOW_PERIOD_S = 0.4
"""Minimum seconds between two runs of the straggler detector."""
WARM_UP = 20, 10.0
"""The steps and seconds after which a generation's speed is known."""
_UNKNOWN_STEP_S = 1.0
_STARVATION_PROBE_S = 2.0


class Memory(NamedTuple):
    """The detectors' knowledge of earlier generations."""

    longest: Longest
    last_request_id: int = 0
    """The ids of profile requests must differ from those of earlier generations."""
    healthy_steps: tuple[tuple[int, float], ...] = ()
    """Each generation's number of processes and healthy step time, oldest first."""
    hung_at_step: float = math.inf
    """The step at which a restart has last ended a hang in the loop."""


def expect_step_time(memory: Memory, n: int) -> float:
    """Returns the healthy step time with `n` processes; NaN if none is known.

    The program's steps may have grown since it last had that many, so no more is
    expected than a linear speedup over the last generation.
    """
    if not memory.healthy_steps:
        return math.nan
    last_n, last_step = memory.healthy_steps[-1]
    return max(dict(memory.healthy_steps).get(n, last_step), last_step * last_n / n)


class Detectors(NamedTuple):
    """The state of one generation's detectors."""

    memory: Memory
    watch: hangs.Watch
    profiles: profile_requests.Profiles
    baseline: Baseline
    stragglers: straggler.SlowState
    is_on_probation: bool
    """Whether the job has yet to reach its healthy speed with a readmitted slot."""
    healthy_step: float
    """The step time from before the current slowdown; NaN if unknown."""
    window_at: float = 0.0
    slow_fault: Diagnosis | None = None
    """The current slowdown, even if a hang has taken its place as the suspicion."""
    polls: uninstrumented.Polls = uninstrumented.Polls()
    first_exit: exits.FirstExit | None = None
    paused_until: float = -math.inf
    """The state of `debugger`."""

    @property
    def has_baseline(self) -> bool:
        """Whether the step time is known."""
        return self.baseline.step > 0  # it is NaN until the first steps

    def has_run(self, steps: int, seconds: float) -> bool:
        """Returns whether the generation has trained for so many steps and seconds."""
        findings = self.stragglers.findings
        return findings.count >= steps and findings.clock >= seconds

    def slowdown(self) -> float:
        """Returns the current step time divided by the healthy one, as measured."""
        if not self.has_baseline:
            return self.polls.starvation.slowdown
        return self.step_time() / self.healthy_step if self.healthy_step > 0 else 1.0

    def step_time(self) -> float:
        """Returns the seconds that a step takes now, or a guess if that is unknown."""
        if not self.has_baseline:
            return _UNKNOWN_STEP_S * self.polls.starvation.slowdown
        return self.stragglers.step if self.stragglers.step > 0 else self.baseline.step


def init_detectors(
    job: Job, memory: Memory, config: DetectConfig, now: float
) -> Detectors:
    """Returns the detectors of a generation that starts `now`."""
    n = max(len(job.members), 1)
    is_on_probation = not set(job.probation).isdisjoint(job.members)
    return Detectors(
        memory,
        hangs.init_watch(memory.longest, now),
        profile_requests.Profiles(memory.last_request_id),
        init_baseline(config),
        straggler.init_slow(n, config),
        is_on_probation,
        healthy_step=expect_step_time(memory, n) if is_on_probation else math.nan,
    )


def export_memory(detectors: Detectors, job: Job, step: int) -> Memory:
    """Returns the memory for the generation after this one, which ends at `step`."""
    memory = detectors.memory._replace(
        longest=detectors.watch.longest,
        last_request_id=detectors.profiles.last_id,
    )
    has_hung = job.suspicion and job.suspicion.diagnosis.kind in hangs.STALL_KINDS
    if has_hung and detectors.watch.stall.position.phase in LOOP_PHASES:
        memory = memory._replace(hung_at_step=step)
    if not math.isnan(detectors.healthy_step):
        steps = *memory.healthy_steps, (len(job.members), detectors.healthy_step)
        memory = memory._replace(healthy_steps=steps)
    return memory


def read_status(detectors: Detectors, context: Context) -> tuple[Detectors, JobStatus]:
    """Returns the ranks' state, without debugger pauses and follow-on exits."""
    now = context.now
    paused_until, status = debugger.discount_pause(
        detectors.paused_until, context.ranks.build_status(now), context
    )
    if debugger.is_debugging(paused_until, now):
        detectors = detectors._replace(stragglers=straggler.SlowState())
    first_exit, alive = exits.mask_first_exits(
        detectors.first_exit, status.alive, context.ranks.states, now
    )
    detectors = detectors._replace(
        paused_until=paused_until,
        first_exit=first_exit,
        profiles=profile_requests.receive_responses(detectors.profiles, context),
    )
    return detectors, status._replace(alive=alive)


def diagnose(
    detectors: Detectors,
    account: Account,
    job: Job,
    status: JobStatus,
    cost: float,
    context: Context,
) -> tuple[Detectors, Account, Verdict | None]:
    """Runs the detectors, most urgent first; None means nothing to act on.

    `cost` is the seconds that the restart of a hung job would take.
    """
    suspected = job.suspicion.diagnosis if job.suspicion else None
    is_slow = suspected is not None and suspected.kind in steer.SLOW_KINDS
    if is_slow or suspected is None:
        detectors = detectors._replace(slow_fault=suspected)
    has_slow_steps = is_slow and detectors.has_baseline
    detectors, verdict = _detect_hang(detectors, account, job, status, cost, context)
    has_cleared = suspected is not None and not has_slow_steps
    if verdict.diagnosis.kind != Kind.HEALTHY or has_cleared:
        return detectors, account, verdict

    profiles, profiled = profile_requests.evaluate_responses(
        detectors.profiles, detectors.baseline.step, context
    )
    detectors = detectors._replace(profiles=profiles)
    if profiled is not None:
        return detectors, account, Verdict(profiled)
    if context.now - detectors.window_at < WINDOW_PERIOD_S:
        return detectors, account, None
    detectors = detectors._replace(window_at=context.now)
    account, window = accounting.pop_window(account, job.generation, context)
    if window is None:
        return detectors, account, None
    detectors, diagnosis = _detect_stragglers(detectors, job, window, context)
    is_cooling_down = context.now < detectors.profiles.cooldown_until
    if should_defer(diagnosis, detectors.profiles.pending is not None, is_cooling_down):
        return detectors, account, None
    return detectors, account, Verdict(diagnosis)


def should_defer(
    diagnosis: Diagnosis, profile_pending: bool, cooling_down: bool
) -> bool:
    """Returns whether to set aside a diagnosis that rests on step times alone.

    A pending profile will be more informative. During the cooldown after an
    inconclusive profile, a slowdown without a location would only trigger another.
    """
    located = diagnosis.ranks or diagnosis.links
    repeated = cooling_down and diagnosis.kind in steer.SLOW_KINDS and not located
    return profile_pending or repeated


def locate(
    detectors: Detectors, diagnosis: Diagnosis, kind: str, context: Context
) -> tuple[Detectors, Diagnosis | None]:
    """Profiles or probes to locate a fault; None if the result arrives later."""
    if diagnosis.kind == Kind.COMM_HANG:  # the ranks are stuck, so the agents probe
        delay = context.probe_links()
        context.add(RecordDelays(delay))
        probed = slow_link.classify_hang(delay, context.settings.detect)
        is_explained = probed.kind == Kind.COMM_HANG
        return detectors, probed if is_explained else diagnosis._replace(scope="all")
    profiles = detectors.profiles
    located = None
    if context.settings.profile:
        step_time = detectors.step_time()
        profiles = profile_requests.request(profiles, kind, step_time, context)
    else:
        profiles, links = profile_requests.probe_hosts(profiles, context)
        located = links or uninstrumented.probe_starvation(_STARVATION_PROBE_S, context)
    return detectors._replace(profiles=profiles), located


def _detect_hang(
    detectors: Detectors,
    account: Account,
    job: Job,
    status: JobStatus,
    cost: float,
    context: Context,
) -> tuple[Detectors, Verdict]:
    """Diagnoses a stall, or else a straggler of a program without the monitor."""
    ranks = context.ranks
    now = context.now
    watch = detectors.watch
    if debugger.is_debugging(detectors.paused_until, now):
        watch = watch._replace(stall=Stall(watch.stall.position, now, now))
    baseline = detectors.baseline
    if detectors.slow_fault and detectors.has_baseline:  # its steps are not hangs
        baseline = baseline._replace(step=max(baseline.step, detectors.step_time()))
    attempt = accounting.describe_attempt(ranks, account.has_monitor, watch.stall.since)
    repeats = retries.list_repeats(job.retries, attempt)
    stakes = Stakes(
        cost,
        has_hung=job.has_checkpoints and account.step > detectors.memory.hung_at_step,
        waited=max((x.attempt.stalled for x in repeats), default=0.0),
        is_stopped=bool(status.stopped.any()),
        declares_checkpoints=job.has_checkpoints,
    )
    position = find_position(ranks, status, account.has_monitor, detectors.has_baseline)
    watch, verdict = hangs.update_watch(
        watch, position, stakes, status, baseline, context
    )
    detectors = detectors._replace(watch=watch)
    if verdict.diagnosis.kind != Kind.HEALTHY:
        return detectors, verdict
    polls, diagnosis = uninstrumented.poll(detectors.polls, context)
    return detectors._replace(polls=polls), Verdict(diagnosis)


def _discount_workload(window: Window, job: Job) -> Window:
    """Removes the lag that the ranks' own work is known to cause."""
    workload = dict(job.workload)
    seconds_n = [workload.get(rank, 0.0) for rank in range(window.local.shape[1])]
    own_tn = np.clip(measure_excess(window.local), 0.0, seconds_n)
    return window._replace(local=window.local - own_tn)


def _detect_stragglers(
    detectors: Detectors, job: Job, window: Window, context: Context
) -> tuple[Detectors, Diagnosis]:
    config = context.settings.detect
    states = context.ranks.states.values()
    if any(x["pauses"].get("is_busy") for x in states if "pauses" in x):
        # These steps set the hang timeout, but show nothing about the hosts' speed.
        baseline = update_baseline(detectors.baseline, window)
        afresh = detectors._replace(stragglers=straggler.SlowState(), baseline=baseline)
        return afresh, Diagnosis(Kind.HEALTHY)
    stragglers, diagnosis = straggler.update_slow(
        detectors.stragglers,
        _discount_workload(window, job),
        detectors.baseline,
        config,
    )
    baseline = update_baseline(detectors.baseline, window, diagnosis)
    detectors = detectors._replace(stragglers=stragglers, baseline=baseline)
    is_warm = detectors.has_run(*WARM_UP)
    limit = detectors.healthy_step * (1 + config.min_slowdown)
    if detectors.is_on_probation:
        if is_warm:
            if relapse := _find_relapse(detectors, job, limit):
                return detectors, diagnosis if diagnosis.ranks else relapse
            detectors = detectors._replace(is_on_probation=False)
    elif job.suspicion is None:
        # The baseline may have followed a slowdown while that was being found.
        healthy_step = float(np.fmin(baseline.step, stragglers.step_before))
        detectors = detectors._replace(healthy_step=healthy_step)
    elif job.asked and not diagnosis.ranks:
        # The detector accepts a slowdown that it cannot locate as the new normal.
        located = job.suspicion.diagnosis
        if (located.ranks or located.links) and stragglers.step > limit:
            return detectors, located
    if context.settings.profile and is_warm and len(job.members) != 1:
        profiles = profile_requests.request_baseline(
            detectors.profiles, detectors.step_time(), context
        )
        detectors = detectors._replace(profiles=profiles)
    return detectors, diagnosis


def _find_relapse(detectors: Detectors, job: Job, limit: float) -> Diagnosis | None:
    """Names the readmitted ranks if a step takes more than `limit` seconds.

    The ranks' own times do not show a slow device, and this generation has no faster
    steps to compare with.
    """
    step = min(detectors.baseline.step, detectors.step_time())
    if math.isnan(limit) or step <= limit:
        return None
    ranks = tuple(r for r, slot in enumerate(job.members) if slot in job.probation)
    text = (
        f"with the readmitted rank {format_list(ranks)}, a step takes "
        f"{format_ms(step)} instead of {format_ms(detectors.healthy_step)}"
    )
    confidence = 1 - 0.5 * limit / step
    return Diagnosis(Kind.NONCOMM_SLOW, ranks, (), "rank", text, confidence)
