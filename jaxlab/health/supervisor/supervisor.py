"""The supervisor's control loop: agent reports in, diagnoses and restarts out.

`detection` diagnoses the job, `steer` and `decisions` choose a response, and this
module executes it. `launcher` starts the processes, `accounting` follows their steps,
and `readmission` tests evicted slots.
"""

import dataclasses
import math
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import numpy as np

from jaxlab.health import retries, steer
from jaxlab.health.steer import Action, Job, SteerConfig
from jaxlab.health.supervisor import decisions, exits
from jaxlab.health.supervisor.accounting import StepAccount
from jaxlab.health.supervisor.debugger import DEBUGGER_RECHECK_S
from jaxlab.health.supervisor.detection import FaultDetector, Memory
from jaxlab.health.supervisor.fault_reporter import FaultReporter
from jaxlab.health.supervisor.hardware_history import HardwareHistory
from jaxlab.health.supervisor.launcher import Launcher
from jaxlab.health.supervisor.membership import HOST_TIMEOUT_S, Roster
from jaxlab.health.supervisor.phases import history
from jaxlab.health.supervisor.progress import estimate_restart_cost
from jaxlab.health.supervisor.readmission import SlotTester
from jaxlab.health.supervisor.reporting.event_log import Downtime, EventLog
from jaxlab.health.supervisor.root_cause import Finding, RootCauseAnalyzer
from jaxlab.health.supervisor.shutdown import EXIT_STOPPED, GracefulStop, StopRequest
from jaxlab.health.types import (
    DetectConfig,
    Diagnosis,
    JobStatus,
    Kind,
    Phase,
    format_list,
)
from jaxlab.system.host_devices import SlotDevices

FINAL_OUTPUT_S = 60.0
"""Seconds for which the rest of a job's output is displayed after its end."""
_POLL_S = 0.4
_STEPS_TO_STOP = 3  # until the ranks have agreed on a step to save, and reached it


@dataclasses.dataclass
class _Generation:
    """The parts and timers that are replaced at every restart."""

    detector: FaultDetector
    reporter: FaultReporter
    departures: exits.DepartureTracker
    is_adopted: bool = False
    crash: Finding | None = None
    status_at: float = -math.inf
    usable_since: float = math.inf
    """Since when the job could have run on more slots."""
    lost_since: float = math.inf


class Supervisor:
    """Monitors one job and restarts it after faults."""

    def __init__(
        self,
        command: Sequence[str],
        roster: Roster,
        folder: Path,
        event_log: EventLog,
        *,
        steer_config: SteerConfig | None = None,
        detect_config: DetectConfig | None = None,
        extra_args: Callable[[int], Sequence[str]] = lambda processes: (),
        clock: Callable[[], float] = time.monotonic,
        grace: float = 20.0,
        watch_only: bool = False,
        profile: bool = False,
        plan_sizes: Callable[[SlotDevices], Mapping[int, Sequence[str]]] | None = None,
        timeout: float = math.inf,
    ) -> None:
        """Configures a job whose workers all run `command`; nothing starts until `run`.

        `job.json` and stack reports are written to `folder`. `extra_args` returns the
        arguments to append for a number of processes. Workers get `grace` seconds to
        checkpoint when they must stop. `watch_only` reports faults without acting.
        `profile` allows profiles and link probes inside the program. Once the hosts
        have reported their devices, `plan_sizes` returns the numbers of processes that
        the command supports, each with the arguments that replace `extra_args`.
        A finite `timeout` ends a hang after exactly so many seconds without a step.
        """
        config = steer_config or SteerConfig()
        self._command = list(command)
        self._detect = detect_config or DetectConfig()
        self._grace = grace
        self._watch_only = watch_only
        self._profile = profile
        self._timeout = timeout
        self._roster = roster
        self._event_log = event_log
        self._clock = clock
        self._launcher = Launcher(
            command,
            roster,
            folder,
            event_log,
            config,
            extra_args,
            plan_sizes,
            watch_only,
        )
        self._account = StepAccount(roster, event_log, clock())
        self._hardware = HardwareHistory(event_log)
        self._stopper = GracefulStop(roster, event_log, grace, final_only=watch_only)
        self._analyzer = RootCauseAnalyzer(roster, folder)
        self._tester = SlotTester(roster, event_log, config.readmit_after)
        self._has_failed_to_save = False
        self._phase_lengths = history.load_lengths(folder, command)
        self._state = decisions.State(Job(()))
        self._reset(self._job, Memory(self._phase_lengths))

    @property
    def _job(self) -> Job:
        return self._state.job

    @property
    def _steer(self) -> SteerConfig:
        return self._launcher.config

    def run(self, hosts: Mapping[str, int], gather: float = 60.0) -> int:
        """Runs the job on `hosts`, given as process counts by name, until it is over.

        Agents get `gather` seconds to connect, at the start and when too few are left.
        Returns the exit code: 0 if it completed, 1 after giving up, 130 if stopped.

        Raises:
            UserError: no agent connected, or too few for the job.
        """
        code = None
        outcome = "failed"
        try:
            self._start(hosts, gather)
            while code is None:
                self._roster.receive(_POLL_S)  # reports usually arrive sooner
                code = self._poll(self._clock(), gather)
            outcome = {0: "done", EXIT_STOPPED: "stopped"}.get(code, outcome)
            return code
        except KeyboardInterrupt:
            outcome = "stopped"
            raise
        finally:
            self._write_status(self._roster.job_status(), self._clock(), outcome)
            self._save_phase_lengths()
            self._roster.dismiss_agents(done=code == 0)

    def stop(self, reason: str) -> None:
        """Requests a graceful stop; safe to call from a signal handler.

        Raises KeyboardInterrupt if no worker is running yet, or on the second call.
        """
        if not self._job.members:
            raise KeyboardInterrupt
        self._stopper.request(reason)

    def _start(self, hosts: Mapping[str, int], timeout: float) -> None:
        """Adopts the workers of a previous supervisor, or launches the job."""
        self._launcher.connect(hosts, timeout)
        if job := self._launcher.adopt():
            self._reset(job, Memory(self._phase_lengths))
            self._gen.is_adopted = True
        else:
            self._launch(self._launcher.plan_job(self._clock()))

    def _reset(self, job: Job, memory: Memory) -> None:
        self._state = decisions.start_generation(self._state, job)
        self._account.start_generation(job.generation, self._clock())
        shared = job, self._roster, self._event_log, self._account
        options = self._detect, self._clock, self._profile, self._timeout
        self._gen = _Generation(
            FaultDetector(*shared, memory, *options),
            FaultReporter(*shared, self._analyzer, self._hardware, self._clock),
            exits.DepartureTracker(self._roster),
        )

    def _launch(self, job: Job, reason: str | None = None) -> None:
        self._reset(job, self._gen.detector.export_memory())
        elapsed = self._clock() - self._account.goodput.started_at
        self._launcher.launch(job, reason, elapsed, self._account.step)

    def _poll(self, now: float, host_timeout: float) -> int | None:
        """Runs one iteration of the loop; returns the exit code if the job is over."""
        roster = self._roster
        gen = self._gen
        elapsed = now - self._account.goodput.started_at
        host_timeout = max(host_timeout, retries.compute_outage_limit(elapsed))
        self._hardware.record(roster.host_events, self._job, self._account.step, now)
        if stop := self._stopper.poll(now, self._account.step):
            self._publish_status()
            return self._finish_stop(stop, now, host_timeout) if stop.exited else None
        gen.reporter.warn_of_unjoined_ranks(now)
        if decisions.is_complete(roster.exit_codes()):
            return self._finish("done", "all processes are done", 0)
        lost = self._update_job()
        status = gen.detector.read_status(now)
        self._publish_status(status)
        gen.detector.profiles.expire(now)
        gen.departures.update(now)
        if notice := gen.departures.pop_notice(now):
            self._record("waiting", notice)
        if lost is not None:
            return self._handle_lost_hosts(lost, now, host_timeout)
        gen.lost_since = math.inf
        self._state = self._state._replace(waiting_since=math.inf)
        if any(roster.exit_codes()):
            return self._handle_crash(status, now)
        if expired := gen.departures.find_expired(now):
            fate = "did not finish within the timeout of jax.distributed.initialize"
            finding = self._analyzer.analyze_early_exit(expired, fate, self._job)
            return self._recover(finding)
        if not self._watch_only:
            self._readmit_slots(now)
            self._consider_growth(status, now)
        diagnosis = gen.detector.diagnose(self._job, status, now)
        if warning := gen.detector.pop_warning():
            gen.reporter.warn(warning, status, now)
        return None if diagnosis is None else self._respond(diagnosis)

    def _finish(self, event: str, text: str, code: int) -> int:
        """Records the job's last event after its last output; returns `code`."""
        self._stopper.wait_for_saves(self._publish_status)
        self._roster.drain_output(FINAL_OUTPUT_S)
        if code:
            self._account.open_restart = None  # it did not recover
        self._account.pop_window(self._clock())
        self._record(event, text)
        return code

    def _finish_stopped(self) -> int:
        text = "the job was stopped before it completed"
        return self._finish("stopped", text, EXIT_STOPPED)

    def _recover(self, crash: Finding) -> int | None:
        """Restarts a failed job, or in watch mode returns its own exit code."""
        if not self._watch_only:
            return self._respond(crash.diagnosis, crash)
        self._report(crash)
        codes = self._roster.exit_codes()
        codes = [*(codes[rank] for rank in crash.diagnosis.ranks), *codes]
        code = next(filter(None, codes), 1)
        code = code if code > 0 else 128 - code
        return self._finish("give_up", "the job has failed", code)

    def _handle_lost_hosts(
        self, lost: Diagnosis, now: float, timeout: float
    ) -> int | None:
        """Restarts without silent hosts, unless the job must wait for them."""
        gen = self._gen
        gen.lost_since = min(gen.lost_since, now)
        if self._watch_only:
            self._report(Finding(lost))
            is_over = decisions.all_exited(self._roster.exit_codes(), lost.ranks)
            is_over |= now - gen.lost_since > self._steer.standstill
            return self._recover(Finding(lost)) if is_over else None
        self._state, waiting = decisions.wait_for_hosts(
            self._state, True, now, timeout, self._steer
        )
        return None if waiting else self._respond(lost)

    def _handle_crash(self, status: JobStatus, now: float) -> int | None:
        """Reports a crash at once, and acts when the other ranks' work has ended."""
        gen = self._gen
        states = self._roster.rank_states
        if gen.crash is None:
            dead = tuple(np.flatnonzero(~status.alive).tolist())
            if not dead:
                return None  # the exits have not settled yet
            finding = self._analyzer.analyze_crash(_crash(dead), self._job)
            if (cause := self._find_stall_behind(finding)) is not None:
                return self._respond(cause, urgent=True)
            self._report(finding)
            gen.crash = finding
        ranks = gen.crash.diagnosis.ranks
        config = self._steer
        is_killed = any((states[rank]["code"] or 0) < 0 for rank in ranks)
        is_last_work = self._watch_only or exits.has_failed_at_end(states, ranks)
        limit = config.pause if is_last_work else config.evict_after
        can_wait = is_last_work or (config.evict_after and not is_killed)
        if can_wait and gen.departures.is_winding_down(now, limit, self._grace):
            return None
        return self._recover(gen.crash)

    def _find_stall_behind(self, crash: Finding) -> Diagnosis | None:
        """Returns the hang that made the other ranks' collectives time out, if any."""
        if not crash.is_follow_on or self._watch_only:
            return None
        if self._account.has_monitor and self._roster.completed_step() is None:
            if absentees := self._analyzer.find_absentees():
                return absentees
        if self._job.suspicion is None or not steer.should_report(self._job):
            return None
        cause = self._job.suspicion.diagnosis
        is_stall = cause.kind not in steer.SLOW_KINDS and cause.scope != "all"
        return cause if is_stall and len(cause.ranks) < len(self._job.members) else None

    def _estimate_restart_cost(self, now: float, is_running: bool) -> float:
        """Returns the seconds that a restart costs; a running job may save first."""
        account = self._account
        states = self._roster.rank_states.values()
        phases = {state.get("phase") for state in states}
        if is_running and Phase.CHECKPOINT in phases:
            return math.inf
        worked_until = now
        if account.first_step_at is not None:
            worked_until = account.stepped_at
        elif self._job.suspicion:
            worked_until = self._job.suspicion.since
        cost = estimate_restart_cost(
            states, account.started_at, account.first_step_at, worked_until
        )
        seconds = cost.startup
        if not (is_running and self._will_save(cost.is_declared)):
            seconds += cost.unsaved
        if Phase.DONE in phases:  # the other ranks may be writing the job's results
            seconds = max(seconds, self._steer.evict_after)
        return seconds

    def _will_save(self, has_declared: bool) -> bool:
        """Returns whether the running job is expected to save when asked to stop.

        A program that has declared a checkpoint, in this generation (`has_declared`) or
        an earlier one, is expected to save if all its ranks handle stop requests,
        unless it failed to save when the supervisor last asked. Any other program is
        assumed to save only while no fault is suspected, that is, when the job is
        stopped in order to grow.
        """
        if not (has_declared or self._job.has_checkpoints):
            return self._job.suspicion is None  # only growth assumes that it does
        listens = all(state["listens"] for state in self._roster.rank_states.values())
        return listens and not self._has_failed_to_save

    def _readmit_slots(self, now: float) -> None:
        """Tests evicted slots, and ends the probation of those that have kept up."""
        broken = self._hardware.broken_slots(now, self._steer)
        job = self._tester.poll(self._job, broken, now, self._account.step)
        if not self._gen.detector.is_on_probation:
            untried = tuple(slot for slot in job.probation if slot not in job.members)
            job = job._replace(probation=untried)
        self._state = self._state._replace(job=job)

    def _consider_growth(self, status: JobStatus, now: float) -> None:
        """Stops a healthy job to restart it on more slots, once that pays off."""
        gen = self._gen
        job = self._job
        config = self._steer
        members = steer.next_members(job, (), now, config)
        broken = self._hardware.broken_slots(now, config) - {*job.members}
        if len(members) <= len(job.members) or broken & {*members}:
            gen.usable_since = math.inf
            return
        gen.usable_since = min(gen.usable_since, now)
        # A program that reports no steps stays in STARTING, without a heartbeat.
        is_training = (status.phase == Phase.STEP) | np.isnan(status.heartbeat)
        if gen.departures.left_at or not is_training.all():
            return
        cost = self._estimate_restart_cost(now, is_running=True)
        if steer.decide_growth(job, members, now - gen.usable_since, cost, config):
            added = format_list([slot for slot in members if slot not in job.members])
            self._save_first(Action("restart", f"{added} can join the job", members))

    def _save_first(self, action: Action, reason: str = "") -> None:
        """Stops the job gracefully; `_finish_stop` then executes `action`."""
        now = self._clock()
        deadline = now + self._grace + _STEPS_TO_STOP * self._gen.detector.step_time()
        stop = StopRequest(reason or action.reason, False, now, deadline, action=action)
        self._stopper.begin(stop, self._account.step)

    def _record(self, event: str, text: str, **fields: object) -> None:
        self._event_log.record(event, self._account.step, text, **fields)

    def _report(self, finding: Finding) -> None:
        if finding is not self._gen.crash:  # which was reported when it happened
            self._state = self._gen.reporter.report(self._state, finding)

    def _publish_status(self, status: JobStatus | None = None) -> None:
        """Once a second: writes the status, pings the agents, serves a dump request."""
        if (now := self._clock()) - self._gen.status_at < 1.0:
            return
        status = status or self._roster.job_status()
        self._gen.status_at = now
        self._write_status(status, now)
        self._save_phase_lengths()
        self._roster.ping()
        self._analyzer.serve_dump_request(self._job, status, now, self._account.step)

    def _save_phase_lengths(self) -> None:
        if self._phase_lengths != self._gen.detector.phases.lengths:
            self._phase_lengths = self._gen.detector.phases.lengths
            stored = history.to_json(self._phase_lengths, self._command)
            self._event_log.write_json(history.HISTORY_FILE, stored)

    def _write_status(self, status: JobStatus, now: float, outcome: str = "") -> None:
        pids = {rank: s.get("pid") for rank, s in self._roster.rank_states.items()}
        last = self._state.last_report
        codes = self._roster.exit_codes()
        self._event_log.write_status(
            self._job, status, pids, self._account.goodput, last, now, outcome, codes
        )

    def _finish_stop(self, stop: StopRequest, now: float, timeout: float) -> int | None:
        """Exits after a final stop; otherwise restarts once there are enough slots."""
        if stop.final:
            return self._finish_stopped()
        self._update_job()
        self._account.pop_window(now)
        job = self._job
        action = stop.action
        is_growth = action is not None and job.suspicion is None
        saves = [s.get("saved", -math.inf) for s in self._roster.rank_states.values()]
        if action and job.has_checkpoints:
            self._has_failed_to_save = not any(at >= stop.since for at in saves)
        if action is None or job.absent & {slot.host for slot in action.members}:
            until = stop.deadline + timeout
            config = self._steer
            action = decisions.decide_after_stop(job, stop.reason, now, until, config)
        attempt = self._account.describe_attempt(stop.since)
        if action.kind == "restart" and stop.action is None:
            job, action = steer.limit_restart(job, action, attempt, now, self._steer)
        else:
            job = job._replace(retries=retries.record_progress(job.retries, attempt))
        if action.kind == "give_up":
            return self._finish("give_up", action.reason, 1)
        if action.kind == "continue":
            return None
        self._state = self._state._replace(job=job)
        if is_growth or stop.action is None:
            self._record("grow" if is_growth else "restart", action.reason)
        return self._relaunch(action, stop.since, 0.0, is_counted=not is_growth)

    def _update_job(self) -> Diagnosis | None:
        """Updates the job from the reports; returns a crash of unreported ranks."""
        silent_ranks = self._roster.check_liveness()
        job = self._job
        spares = list(job.spares) + self._launcher.find_new_slots(job)
        job = job._replace(absent=self._roster.absent, spares=tuple(spares))
        is_adopted = self._gen.is_adopted  # of unknown restart cost
        states = self._roster.rank_states.values()
        if not is_adopted and any("saved" in state for state in states):
            job = job._replace(has_checkpoints=True)
        job = steer.record_slow_start(job, self._account.extra_startup)
        self._state = self._state._replace(job=job)
        if not silent_ranks:
            return None
        text = f"no report of rank {format_list(silent_ranks)} for {HOST_TIMEOUT_S:g} s"
        return _crash(silent_ranks, text)

    def _respond(
        self, diagnosis: Diagnosis, finding: Finding | None = None, urgent: bool = False
    ) -> int | None:
        """Executes the decision about a diagnosis; returns the exit code to give up.

        `urgent` means that the fault cannot clear by itself any more.
        """
        detector = self._gen.detector
        diagnosis = self._gen.reporter.annotate(diagnosis)
        config = self._steer
        step = self._account.step
        now = self._clock()
        broken = self._hardware.broken_slots(now, config)
        is_broken = any(self._job.members[rank] in broken for rank in diagnosis.ranks)
        certainty = "final" if urgent or is_broken else detector.certainty
        attempt = self._describe_attempt(diagnosis, finding, now)

        def policy(job: Job) -> tuple[Job, Action]:
            slowdown = detector.slowdown()
            cost = self._estimate_remaining_cost(diagnosis, now)
            job, action = steer.decide(
                job, diagnosis, now, step, slowdown, config, cost, attempt, certainty
            )
            slow = detector.slow_fault
            is_failure = diagnosis.kind not in steer.SLOW_KINDS
            if slow and is_failure and action.kind == "restart":
                action = steer.replace_straggler(
                    job, action, slow, now, slowdown, config
                )
            states = self._roster.rank_states
            return self._hardware.evict_broken_slots(job, action, states, now, config)

        decision = decisions.decide(
            self._state,
            diagnosis,
            policy,
            watch_only=self._watch_only,
            investigated=finding is not None,
            now=now,
        )
        self._state = decision.state
        action = decision.action
        if decision.investigate:
            return self._investigate(diagnosis, urgent)
        is_measurement = action.kind in ("profile", "probe")
        if is_measurement and (located := detector.locate(diagnosis, action.kind, now)):
            return self._respond(located, urgent=urgent)
        if decision.report:
            suspicion = self._job.suspicion
            suspected = suspicion.diagnosis if suspicion else diagnosis
            self._report(finding or Finding(suspected))
        if decision.recovered:
            baselines = detector.healthy_step, detector.baseline.step
            margin = self._detect.min_slowdown
            self._record("healthy", decisions.describe_recovery(*baselines, margin))
        if action.kind == "give_up":
            return self._finish("give_up", action.reason, 1)
        if action.kind in ("restart", "reorder"):
            return self._restart(action)
        return None

    def _describe_attempt(
        self, diagnosis: Diagnosis, finding: Finding | None, now: float
    ) -> retries.Attempt:
        failed_at = now
        if diagnosis.kind != Kind.CRASH:  # the wait for a hang varies
            failed_at -= self._gen.detector.watchdog.measure_silence(now)
        is_program_error = finding is not None and finding.is_program_error
        ranks = diagnosis.ranks
        return self._account.describe_attempt(failed_at, ranks, is_program_error)

    def _estimate_remaining_cost(self, diagnosis: Diagnosis, now: float) -> float:
        """Returns the seconds that a fault must lose before a restart pays off.

        The seconds count from the fault's first diagnosis, and are usually the cost of
        a restart. For a hang, the result is 0 if a monitored job has already gone that
        long without a step.
        """
        if diagnosis.kind in steer.SLOW_KINDS:
            return self._estimate_restart_cost(now, is_running=True)
        cost = self._estimate_restart_cost(now, is_running=False)
        silence = self._gen.detector.watchdog.measure_silence(now)
        if self._account.has_monitor and silence >= cost:
            return 0.0  # the time before the diagnosis was lost too
        return cost

    def _investigate(self, diagnosis: Diagnosis, urgent: bool) -> int | None:
        ranks = diagnosis.ranks
        states = self._roster.rank_states
        have_left = bool(ranks) and {*ranks} <= self._gen.departures.left_at.keys()
        if diagnosis.kind == Kind.NONCOMM_HANG and have_left:
            if any(states[rank]["timeout"] for rank in ranks):
                fate = "wait in a collective"
                finding = self._analyzer.analyze_early_exit(ranks, fate, self._job)
                return self._recover(finding)
            # JAX does not connect the ranks, so the others may just have more to do.
            self._state = decisions.suppress(self._state, diagnosis)
            return None
        finding = self._gen.reporter.analyze(diagnosis)
        if finding.diagnosis.kind == Kind.HEALTHY:
            reason = "a process is paused in a debugger"
            self._gen.detector.debuggers.record_pause(
                reason, self._clock() + DEBUGGER_RECHECK_S
            )
            return None
        if self._watch_only:
            self._state = decisions.suppress(self._state, diagnosis)
        return self._respond(finding.diagnosis, finding, urgent)

    def _avoid_links(self, reorder: Action) -> Action:
        """Returns an order of the ranks without the slow links, or else an eviction."""
        from jaxlab.health.planning import topology

        detector = self._gen.detector
        order = topology.plan_order(detector.profiles.delay, noise=0.5)
        members = tuple(reorder.members[i] for i in order)
        if members != self._job.members:
            return reorder._replace(members=members)
        now = self._clock()
        slowdown = detector.slowdown()
        return steer.replace_reorder(self._job, reorder, now, slowdown, self._steer)

    def _restart(self, action: Action) -> int | None:
        job = self._job
        assert job.suspicion is not None
        if action.kind == "reorder":
            reason = action.reason
            action = self._avoid_links(action)
            if action.kind == "continue":
                self._state = self._state._replace(reorder_failed=True)
                self._record("resigned", f"no rank order avoids it: {reason}")
                return None
        excluded = {*action.evict, *(slot for slot, _ in job.evicted)}
        without = [slot for slot in job.members if slot in excluded]
        names = ", ".join(map(str, without))
        where = f"without {names}" if names else "on the same slots"
        replaced = [slot for slot in job.members if slot not in action.members]
        if replaced and not without:
            where = f"with a spare in place of {format_list(replaced)}"
        self._roster.drain_output(1.0)
        self._record(action.kind, f"{where}: {action.reason}", without=without)
        if job.has_checkpoints and job.suspicion.diagnosis.kind in steer.SLOW_KINDS:
            return self._save_first(action, "the job is slow")
        since = job.suspicion.since
        status = self._roster.job_status()
        self._stopper.wait_for_saves(self._publish_status)
        self._roster.kill_workers()
        detection_s = max(since - float(status.progress.max()), 0.0)
        return self._relaunch(action, since, detection_s)

    def _relaunch(
        self, action: Action, since: float, detection_s: float, is_counted: bool = True
    ) -> int | None:
        """Starts the next generation, after any backoff.

        Args:
            action: the restart, with the slots of the next generation.
            since: the time at which the fault was first diagnosed, or the stop began.
            detection_s: the seconds from the job's last progress until `since`.
            is_counted: whether the restart counts towards the limits on restarts. False
                also skips the backoff.

        Returns:
            None, or the exit code if the job is stopped before the launch.
        """
        backoff = retries.compute_backoff(self._job.retries) if is_counted else 0.0
        if self._stopper.pause(backoff, self._publish_status):
            return self._finish_stopped()
        now = self._clock()
        self._account.open_restart = Downtime(
            detection=detection_s, isolation=now - since
        )
        self._stopper.clear()
        self._save_phase_lengths()
        job = steer.apply_restart(self._job, action, now, self._account.step)
        job = job if is_counted else job._replace(restarts=self._job.restarts)
        self._launch(job, action.reason)
        return None


def _crash(ranks: tuple[int, ...], evidence: str = "") -> Diagnosis:
    return Diagnosis(Kind.CRASH, ranks, (), "rank", evidence, 1.0)
