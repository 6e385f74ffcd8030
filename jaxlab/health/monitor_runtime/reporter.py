"""The monitor's background thread: gathers steps, runs the detectors, writes the logs.

Every rank splits its own steps by cause and sends them to rank 0, which does the rest.
A failure here is logged once, and never reaches the program.
"""

import atexit
import collections
import contextlib
import itertools
import math
import threading
import time
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np

from jaxlab.errors import UserError
from jaxlab.health.detectors.step_times.anomalies import FindingsState, update_findings
from jaxlab.health.detectors.step_times.times import Finding, StepTimes
from jaxlab.health.monitor_runtime import accounting, slow_device
from jaxlab.health.monitor_runtime._compat import get_job
from jaxlab.health.monitor_runtime.accounting import RankStep
from jaxlab.health.monitor_runtime.exchange import Aligner, Mailbox, Message
from jaxlab.health.monitor_runtime.log_folder import LogFolder
from jaxlab.health.monitor_runtime.summary import format_summary
from jaxlab.health.monitor_runtime.timeline import Step, Timeline, is_ready
from jaxlab.health.monitor_runtime.warning_queue import WarningQueue, is_single_stall
from jaxlab.health.monitor_runtime.watchdog import claim_hang, find_hangs
from jaxlab.health.protocol import WARNED_FILE
from jaxlab.system import logs

logger = logs.get_logger(__name__)

MIN_PERIOD_S = 1.0
"""Lower bound of the time between reports, which is a tenth of the monitor's age."""
MAX_PERIOD_S = 10.0
"""Upper bound of the time between reports."""
LAST_REPORT_S = 2.0  # that rank 0 waits at the end for the other ranks' steps
CLOSE_TIMEOUT_S = 10.0
MIN_SUMMARY_STEPS = 20
PROFILE_CALLS = 6
PROFILE_TIMEOUT_S = 120.0
MAX_PROFILES = 8

_sessions = itertools.count()  # equal on all ranks


class Reporter:
    """Reports the steps of a timeline until it is closed."""

    def __init__(
        self,
        timeline: Timeline,
        folder: LogFolder | None,
        profile: str,
        findings: list[Finding],
    ) -> None:
        """Starts the threads, which append to `findings` on rank 0."""
        self._timeline = timeline
        self._folder = folder
        self._findings = findings
        self._profile = profile
        self._mailbox = Mailbox(next(_sessions))
        self._started = time.monotonic()
        self._patience = LAST_REPORT_S
        self._stop = threading.Event()
        self._failures = set[str]()
        self._job = get_job()[1:]
        self._sweep: accounting.Sweep | None = None
        self._work_sweep: accounting.Sweep | None = None
        self._profiles_requested = self._profiles_taken = 0
        # The rest is rank 0's.
        self._aligner: Aligner | None = None
        self._detectors = FindingsState()
        self._device_seconds = 0.0
        self._collectives: dict[int, dict[int, float]] = {}
        self._waits: slow_device.DeviceWaits | None = None
        self._slow_since = 0
        self._unlocated: list[Finding] = []
        """Slowdowns on the devices, which a profile may yet attribute to one."""
        self._locate_until = 0.0
        self._unwritten = collections.deque[Finding]()
        recorder = timeline.recorder
        self._warnings = WarningQueue(recorder and recorder.path.with_name(WARNED_FILE))
        self._is_explained = False
        self._latest: StepTimes | None = None
        self._count = 0
        self._seconds = collections.defaultdict[str, float](float)
        self._compiled = collections.deque[RankStep](maxlen=1000)
        # Hangs have their own thread, since a file system that hangs stops this one.
        targets = [self._run]
        if timeline.recorder is None:
            targets.append(self._report_hangs)
        self._threads = [
            threading.Thread(target=target, name="jaxlab-monitor", daemon=True)
            for target in targets
        ]
        for thread in self._threads:
            thread.start()

    def close(self, error: type[BaseException] | None = None) -> None:
        """Reports the remaining steps; after an `error`, without waiting for peers."""
        self._patience *= error is None
        self._is_explained = error is not None and issubclass(error, UserError)
        self._stop.set()
        for thread in self._threads:
            thread.join(CLOSE_TIMEOUT_S)
            if thread.is_alive():
                atexit.register(thread.join, CLOSE_TIMEOUT_S)

    def log_summary(self) -> None:
        """Logs the split of the whole run, on rank 0, unless the run was short."""
        if logs.has_sink():  # the trainer's output ends with its own result
            return
        if self._count >= MIN_SUMMARY_STEPS and self._timeline.call_count:
            seconds = dict(self._seconds)
            function = self._find_recompiled()
            logger.warning(format_summary(seconds, self._count - 1, function))

    def _report_hangs(self) -> None:
        with self._log_failure("detect hangs"):
            for finding in find_hangs(self._timeline, self._stop.wait):
                if self._job[0] == 0:
                    self._findings.append(finding)
                    self._unwritten.append(finding)
                if claim_hang(self._timeline, self._mailbox, self._stop.wait):
                    logger.warning(f"warning: {finding}")

    def _run(self) -> None:
        is_last = False
        period = MIN_PERIOD_S
        while not is_last:
            is_last = self._stop.wait(period)
            with self._log_failure("report some steps"):
                self._report(is_last)
            self._publish(is_last)
            age = time.monotonic() - self._started
            period = min(max(age / 10, MIN_PERIOD_S), MAX_PERIOD_S)
        if self._folder is not None:
            with self._log_failure(f"write in {self._folder.path}"):
                self._folder.close()

    @contextlib.contextmanager
    def _log_failure(self, action: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if action not in self._failures:
                self._failures.add(action)
                reason = str(error).partition("\n")[0] or repr(error)
                logger.warning(f"warning: the monitor cannot {action}: {reason}")

    def _report(self, is_last: bool) -> None:
        # The program may initialize jax.distributed late, and shut it down early.
        client, *job = get_job()
        if client is not None:
            self._job = tuple(job)
        rank, size = self._job
        collectives = None
        if not is_last:
            collectives = self._serve_profile(client if rank else None)
        message = Message(rank, self._take_steps(is_last), collectives, is_last)
        if rank:
            if client and (message.steps or is_last or collectives is not None):
                with contextlib.suppress(jax.errors.JaxRuntimeError):  # the job ends
                    self._mailbox.send(client, message)
            return
        if self._aligner is None and not message.steps:
            return
        if self._aligner is None or self._aligner.size != size:
            self._aligner = Aligner(size)
        aligner = self._aligner
        self._accept(aligner, [message])
        deadline = time.monotonic() + self._patience * is_last
        with contextlib.suppress(jax.errors.JaxRuntimeError):
            while client and size > 1:
                self._accept(aligner, self._mailbox.receive(client))
                if aligner.is_complete or time.monotonic() >= deadline:
                    break
                time.sleep(0.02)
        by_rank = aligner.pop(math.inf if is_last else time.monotonic())
        if by_rank[0]:
            ended_at = max(step.end for step in by_rank[0] if step)
            times = accounting.combine_ranks(by_rank, self._latest)
            self._judge(times, by_rank, ended_at, client)

    def _accept(self, aligner: Aligner, messages: list[Message]) -> None:
        for message in messages:
            aligner.add(message)
            self._compiled.extend(step for step in message.steps if step.compiled[1])
            if message.collectives is not None:
                self._collectives[message.rank] = message.collectives

    def _take_steps(self, is_last: bool) -> list[RankStep]:
        """Removes the finished steps from the timeline, and splits them by cause."""
        queue = self._timeline.steps
        steps = list[Step]()
        for _ in range(len(queue)):
            if not all(call.is_done for call in queue[0].calls):
                break
            if not (is_last or is_ready(queue[0].loss)):
                break
            steps.append(queue.popleft())
        if not steps:
            return []
        if self._sweep is None:
            steps[0].compiled = 0.0, ""  # which is no recompilation
        sweep = self._sweep or accounting.Sweep(steps[0].begin)
        ends = _find_ends(steps, sweep.time)
        recorded = self._timeline.events
        events = [recorded.popleft() for _ in range(len(recorded))]
        self._sweep, causes = accounting.split_steps(sweep, events, ends)
        work = self._split_work(steps, events)
        offset = time.time() - time.monotonic()
        is_busy = self._timeline.background_tasks > 0
        busy_until = math.inf if is_busy else self._timeline.background_at
        losses = [math.nan] * len(steps)
        with self._log_failure("read the loss"):
            losses = [_read_loss(step.loss) for step in steps]
        return [
            RankStep(
                epoch=step.epoch,
                number=step.number,
                end=ends[t] + offset,
                causes=causes[t],
                loss=losses[t],
                compiled=step.compiled,
                work=work[t],
                is_busy=step.begin < busy_until,
            )
            for t, step in enumerate(steps)
        ]

    def _split_work(
        self, steps: list[Step], events: list[accounting.Event]
    ) -> list[dict[str, float]]:
        """Returns the host's work for each step, if there are ranks to compare."""
        if self._job[1] == 1:
            return [{} for _ in steps]
        sweep = self._work_sweep or accounting.Sweep(steps[0].begin)
        launches = [x.calls[-1].returned if x.calls else x.closed for x in steps]
        self._work_sweep, work = accounting.split_work(sweep, events, launches)
        return work

    def _judge(
        self,
        times: StepTimes,
        steps: list[list[RankStep | None]],
        ended_at: float,
        client: Any,
    ) -> None:
        """Runs the detectors on new steps, and writes both."""
        findings = []
        is_first = not self._detectors.count
        with self._log_failure("run the detectors"):
            findings += self._read_profiles(times, steps)
            if self._waits is not None:
                self._waits, times = slow_device.apply_waits(self._waits, times)
            # A step of unknown length is not judged, but its loss is.
            busy_nt = [[x is not None and x.is_busy for x in own] for own in steps]
            seconds_t = np.where(np.any(busy_nt, axis=0), np.nan, times.seconds)
            known = times._replace(seconds=seconds_t)
            self._detectors, new = update_findings(self._detectors, known, interval=0.0)
            findings += map(self._name_function, new)
        for name, x_tn in (times.causes or {}).items():
            self._seconds[name] += float(np.nanmean(x_tn, 1)[not self._count :].sum())
        self._count += len(times.steps)
        self._findings += findings
        self._latest = times
        self._announce(self._hold_unlocated(findings))
        if self._folder is not None:
            with self._log_failure(f"write in {self._folder.path}"):
                goodput = self._update_goodput(times)
                has_numbers = self._timeline.has_step_numbers
                self._folder.write(times, goodput, ended_at, has_numbers)
        since = [x.first_step for x in findings if _is_unlocated(x)]
        if is_first and self._profile == "start":
            since.append(int(times.steps[0]))
        if since and self._profile != "never":
            self._request_profile(client, since[0])

    def _hold_unlocated(self, findings: list[Finding]) -> list[Finding]:
        """Holds back the findings that blame the devices but name no rank.

        A profile may yet show which device is slow. If a finding that names the slow
        device's rank arrives, the held findings are dropped. Otherwise `_publish`
        reports them later.

        Returns:
            The findings that are not held back.
        """
        self._unlocated += filter(_is_unlocated, findings)
        if any(x.cause == "device" and x.ranks for x in findings):
            self._unlocated = []
        return [x for x in findings if not _is_unlocated(x)]

    def _announce(self, findings: list[Finding]) -> None:
        """Queues findings for the log and the folder, except hangs that have ended."""
        hangs = [x.first_step for x in self._findings if x.kind == "hang"]

        def was_hang(x: Finding) -> bool:
            return is_single_stall(x) and any(abs(x.first_step - y) <= 1 for y in hangs)

        findings = [x for x in findings if not was_hang(x)]
        assert self._latest is not None
        self._warnings.add(findings, self._latest, time.time())
        self._unwritten += findings

    def _publish(self, is_last: bool) -> None:
        """Logs the warnings that are due, and updates the overview."""
        if self._unlocated and (is_last or time.monotonic() >= self._locate_until):
            self._announce(self._unlocated)
            self._unlocated = []
        for line in self._warnings.pop(time.time(), is_last, self._is_explained):
            logger.warning(line)
        if self._latest is None:
            return
        findings = [self._unwritten.popleft() for _ in range(len(self._unwritten))]
        if self._folder is not None:
            with self._log_failure(f"write in {self._folder.path}"):
                self._folder.write_findings(findings)
                self._folder.draw(time.monotonic(), is_last)

    def _find_recompiled(self, first: float = -math.inf, last: float = math.inf) -> str:
        """Returns the function that took longest to compile in a range of steps."""
        seconds = collections.defaultdict[str, float](float)
        for step in tuple(self._compiled):
            if first <= step.number <= last or last < first:  # the numbers restarted
                seconds[step.compiled[1]] += step.compiled[0]
        return max(seconds, key=seconds.__getitem__, default="a jitted function")

    def _name_function(self, finding: Finding) -> Finding:
        if finding.cause != "compilation":
            return finding
        name = self._find_recompiled(finding.first_step - 1.0, float(finding.last_step))
        return finding._replace(message=f"{finding}; most of it went to {name}")

    def _update_goodput(self, times: StepTimes) -> float | None:
        """Returns the fraction of the monitor's age that devices spent on steps."""
        assert times.causes is not None
        self._device_seconds += float(np.nanmean(times.causes["device"], axis=1).sum())
        assert self._sweep is not None
        elapsed = self._sweep.time - self._started
        if self._aligner is not None:
            elapsed -= self._aligner.held_seconds
        goodput = min(self._device_seconds / max(elapsed, 1e-9), 1.0)
        return goodput if self._timeline.call_count else None

    def _request_profile(self, client: Any, since: int) -> None:
        if self._profiles_requested < MAX_PROFILES and self._timeline.uses_jax:
            self._profiles_requested += 1
            self._slow_since = since
            self._locate_until = time.monotonic() + PROFILE_TIMEOUT_S
            self._collectives = {}
            if client is not None:
                self._mailbox.request_profile(client, self._profiles_requested)

    def _serve_profile(self, client: Any) -> dict[int, float] | None:
        """Profiles the next steps if rank 0 has asked for that."""
        if client is not None:
            with contextlib.suppress(jax.errors.JaxRuntimeError):
                self._profiles_requested = self._mailbox.count_requests(client)
        if self._profiles_taken == self._profiles_requested:
            return None
        self._profiles_taken = self._profiles_requested
        if self._profile != "never" and jax.device_count() > 1:
            with self._log_failure("profile the devices"):
                return slow_device.measure_collectives(self._wait_for_steps)
        return {}

    def _wait_for_steps(self) -> None:
        timeline = self._timeline
        deadline = time.monotonic() + PROFILE_TIMEOUT_S
        target = timeline.finished_count + PROFILE_CALLS
        while timeline.finished_count < target and time.monotonic() < deadline:
            if self._stop.wait(0.05):
                return

    def _read_profiles(
        self, times: StepTimes, steps: list[list[RankStep | None]]
    ) -> list[Finding]:
        """Updates the waits for slow devices once all ranks have sent a profile."""
        if len(self._collectives) < self._job[1]:
            return []
        by_rank = [seconds for _, seconds in sorted(self._collectives.items())]
        self._collectives = {}
        if not all(by_rank):
            self._locate_until = 0.0
            return []
        hidden_n = accounting.measure_hidden_work(steps, times)
        self._waits = slow_device.find_waits(by_rank, times, hidden_n)
        if self._waits is None:  # else the detectors are about to name the rank
            self._locate_until = 0.0
        finding = slow_device.describe_slow_devices(by_rank, times, self._slow_since)
        return [finding] if finding else []


def _is_unlocated(finding: Finding) -> bool:
    """Returns whether a finding blames the devices, but no particular one."""
    return finding.cause == "device" and not finding.ranks


def _find_ends(steps: list[Step], start: float) -> list[float]:
    """Returns when the steps ended."""
    calls = [call for step in steps for call in step.calls]
    returned = [start, *(call.returned for call in calls)]
    seen = np.maximum([start, *(call.ready for call in calls)], returned)
    # Calls whose output was donated unseen share the time until the next known end.
    known = np.flatnonzero(np.isfinite(seen))
    estimates = np.interp(np.arange(len(seen)), known, seen[known])
    ends = iter(np.maximum(estimates, returned)[1:].tolist())
    return [max(itertools.islice(ends, len(x.calls)), default=x.closed) for x in steps]


def _read_loss(loss: Any) -> float:
    """Returns a loss's local mean: NaN if unavailable, and infinite if not finite."""
    if isinstance(loss, jax.Array):
        if not is_ready(loss) or loss.is_deleted():
            return math.nan
        loss = jax.device_get(
            loss if loss.is_fully_addressable else loss.addressable_data(0)
        )
    if loss is None:
        return math.nan
    values = np.asarray(loss, np.float64)
    mean = float(values.sum()) / max(values.size, 1)
    return mean if math.isfinite(mean) else math.inf
