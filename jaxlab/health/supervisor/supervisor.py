"""The supervisor's control loop: agent reports in, diagnoses and restarts out.

Detection (`health.detectors`) and decisions (`steer`, `decisions`) are pure functions;
this module does the messaging, timing and file I/O. The job's state is saved in
`job.json`, so a supervisor that is killed and restarted adopts the running workers.
"""

import dataclasses
import json
import math
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import numpy as np

from jaxlab.errors import UserError
from jaxlab.health import protocol, steer
from jaxlab.health.detectors import slow_link, straggler
from jaxlab.health.detectors.hang import detect_stall
from jaxlab.health.detectors.step_times.sentences import format_seconds
from jaxlab.health.steer import Action, Job, Slot, SteerConfig
from jaxlab.health.supervisor import decisions, exits
from jaxlab.health.supervisor.debugger import DEBUGGER_RECHECK_S, DebuggerTracker
from jaxlab.health.supervisor.hardware_history import HANG_KINDS, HardwareHistory
from jaxlab.health.supervisor.membership import HOST_TIMEOUT_S, ExitTracker, Roster
from jaxlab.health.supervisor.phases import history
from jaxlab.health.supervisor.phases.stall import Hang
from jaxlab.health.supervisor.phases.tracker import Overdue, PhaseTracker
from jaxlab.health.supervisor.phases.undeclared import TransferTracker
from jaxlab.health.supervisor.profile_requests import ProfileRequests
from jaxlab.health.supervisor.progress import estimate_restart_cost
from jaxlab.health.supervisor.reporting.event_log import Downtime, EventLog, Goodput
from jaxlab.health.supervisor.root_cause import Finding, RootCauseAnalyzer
from jaxlab.health.supervisor.shutdown import EXIT_STOPPED, GracefulStop, StopRequest
from jaxlab.health.supervisor.uninstrumented import (
    UninstrumentedDetector,
    probe_starvation,
)
from jaxlab.health.types import (
    Baseline,
    DetectConfig,
    Diagnosis,
    JobStatus,
    Kind,
    Phase,
    Window,
    format_list,
)
from jaxlab.health.worker import FALLBACK_SIZES_ENV
from jaxlab.system.host_devices import SlotDevices, describe_division

METRICS_PERIOD_S = 5.0
"""Seconds of steps that are averaged into one metrics point."""
TAKEOVER_WAIT_S = 5.0
"""Seconds that running agents get to reconnect to a new supervisor."""
NUM_PRECOMPILED_SIZES = 2
"""Number of smaller process counts for which a job compiles ahead of time."""
REPEAT_WARNING_S = 300.0
"""Seconds in which a fault that comes and goes is reported only once."""
FINAL_OUTPUT_S = 60.0
"""Seconds for which the rest of a job's output is displayed after its end."""
_POLL_S = 0.4
_SMOOTHING_S = 5.0
_STARVATION_PROBE_S = 2.0
_STEPS_TO_STOP = 3  # until the ranks have agreed on a step to save, and reached it


class _Generation:
    """The detectors and timers that are reset at every restart."""

    def __init__(
        self,
        n: int,
        roster: Roster,
        event_log: EventLog,
        config: DetectConfig,
        clock: Callable[[], float],
        phase_lengths: history.Lengths,
    ) -> None:
        self.phases = PhaseTracker(roster, config, clock, phase_lengths)
        self.phase_hang: Hang | None = None
        self.transfers = TransferTracker(roster)
        self.baseline = straggler.init_baseline(config)
        self.stragglers = straggler.init_slow(n, config)
        limits = config.uninstrumented_timeout, config.slow_unreported
        self.uninstrumented = UninstrumentedDetector(roster, *limits)
        self.profiles = ProfileRequests(roster, event_log, clock)
        self.exits = ExitTracker(roster, clock)
        self.departures = exits.DepartureTracker(roster)
        self.crash: Finding | None = None
        self.debuggers = DebuggerTracker(event_log)
        self.unwritten: list[Window] = []
        self.window_at = 0.0
        self.status_at = -math.inf
        self.metrics_at = clock()
        self.started_at = self.stepped_at = clock()
        self.first_step_at: float | None = None
        self.usable_since = math.inf
        """Since when the job could have run on more slots."""
        self.lost_since = math.inf
        self.warned_at: dict[decisions.FaultKey, float] = {}
        self.recent_step = self.healthy_step = math.nan
        """The smoothed step time, and the baseline from before the current slowdown."""

    def slowdown(self) -> float:
        """Returns the current step time divided by the healthy one."""
        if not self.baseline.step > 0:
            return self.uninstrumented.starvation.slowdown
        excess = float(np.max(self.stragglers.excess, initial=0.0))
        if self.baseline.step > self.healthy_step:  # it has absorbed the slowdown
            return self.recent_step / self.healthy_step
        return 1 + excess / self.baseline.step

    def step_time(self) -> float:
        """Returns the current step time; an unknown baseline counts as 1 s."""
        excess = float(np.max(self.stragglers.excess, initial=0.0))
        step = self.baseline.step
        return step + excess if step > 0 else self.slowdown()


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
    ) -> None:
        """Configures a job whose workers all run `command`; nothing starts until `run`.

        `job.json` and stack reports are written to `folder`. `extra_args` returns the
        arguments to append for a number of processes. Workers get `grace` seconds to
        checkpoint when they must stop. `watch_only` reports faults without acting.
        `profile` allows profiles and link probes inside the program. Once the hosts
        have reported their devices, `plan_sizes` returns the numbers of processes that
        the command supports, each with the arguments that replace `extra_args`.
        """
        self._plan_sizes = plan_sizes
        self._command = list(command)
        self._extra_args = extra_args
        self._job_file = folder / "job.json"
        self._steer = steer_config or SteerConfig()
        self._detect = detect_config or DetectConfig()
        self._grace = grace
        self._watch_only = watch_only
        self._profile = profile
        self._roster = roster
        self._event_log = event_log
        self._clock = clock
        self._hardware = HardwareHistory(event_log)
        self._stopper = GracefulStop(roster, event_log, grace, final_only=watch_only)
        self._analyzer = RootCauseAnalyzer(roster, folder)
        self._goodput = Goodput(clock())
        self._open_restart: Downtime | None = None  # accounted for after its first step
        self._last_failure: exits.Failure | None = None
        self._has_failed_to_save = False
        self._phase_lengths = history.load_lengths(folder, command)
        self._restarted_phase: dict[int, str] = {}  # by the step of the last restart
        self._hosts: Mapping[str, int] = {}
        self._state = decisions.State(Job(()))
        self._reset(self._job)

    @property
    def _job(self) -> Job:
        return self._state.job

    def run(self, hosts: Mapping[str, int], gather: float = 60.0) -> int:
        """Runs the job on `hosts`, given as process counts by name, until it is over.

        Agents get `gather` seconds to connect, at the start and when too few are left.
        Returns the exit code: 0 if it completed, 1 after giving up, 130 if stopped.

        Raises:
            UserError: no agent connected, or too few for the job.
        """
        code = None
        outcome = "failed"
        self._hosts = hosts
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
        grace = TAKEOVER_WAIT_S if self._job_file.exists() else 0.0
        connected = self._roster.wait_for_agents(list(hosts), timeout, grace)
        if not connected:
            raise UserError(f"no agent connected within {timeout:g} s: check the hosts")
        self._adapt_to_devices(connected)
        if self._job_file.exists():
            job = steer.from_json(json.loads(self._job_file.read_text()))
            if self._roster.adopt(job.generation, job.members):
                self._reset(job)
                self._record("takeover", f"took over generation {job.generation}")
                return
        slots = tuple(slot for host in connected for slot in self._list_slots(host))
        now = self._clock()
        members = steer.next_members(Job(slots), (), now, self._steer)
        if not members:
            raise UserError(
                f"{len(slots)} slots are too few for any of the job's --sizes"
            )
        job = Job(members, slots[len(members) :])
        if job.spares:
            text = f"using {len(members)} of {len(slots)} slots"
            self._record("spare", f"{text}; spare: {format_list(job.spares)}")
        self._launch(job)

    def _adapt_to_devices(self, hosts: Sequence[str]) -> None:
        """Reports how the hosts' GPUs are divided, and plans the job's sizes."""
        agents = {host: self._roster.agents[host] for host in hosts}
        for host, agent in agents.items():
            if agent.gpus and agent.devices.platform != "cpu":
                division = describe_division(agent.gpus, agent.slots)
                self._record("devices", f"{host}: {division}")
        if self._plan_sizes is None:
            return
        # The trainer can leave the further devices of a larger host idle.
        fewest = min((x.devices for x in agents.values()), key=lambda x: x.number)
        plan = self._plan_sizes(fewest)
        self._extra_args = lambda processes: plan.get(processes, ())
        sizes = self._steer.sizes or tuple(plan)
        self._steer = dataclasses.replace(self._steer, sizes=sizes)

    def _list_slots(self, host: str) -> list[Slot]:
        """Returns the slots of a connected host in which the command can run."""
        agent = self._roster.agents[host]
        count = self._hosts[host]
        # A program without a plan may not need a GPU.
        if self._plan_sizes and agent.devices.platform == "gpu":
            count = min(count, len(agent.gpus))
        return [Slot(host, index) for index in range(count)]

    def _reset(self, job: Job) -> None:
        self._state = decisions.start_generation(self._state, job)
        n = max(len(job.members), 1)
        config = self._detect
        self._gen = _Generation(
            n, self._roster, self._event_log, config, self._clock, self._phase_lengths
        )

    def _launch(self, job: Job, reason: str | None = None) -> None:
        self._reset(job)
        n = len(job.members)
        args = list(self._extra_args(n))
        env = {FALLBACK_SIZES_ENV: json.dumps(self._fallback_sizes(n))}
        if reason is not None:
            env[protocol.RESTART_ENV] = reason
        if not self._watch_only:  # the prior counts as one fault
            seconds = self._steer.mtbf + self._clock() - self._goodput.started_at
            env[protocol.MTBF_ENV] = str(seconds / (1 + len(job.restarts)))
        self._roster.start(job.generation, job.members, [*self._command, *args], env)
        self._gen.exits.launched_at = self._gen.started_at
        self._event_log.write_json(self._job_file.name, steer.to_json(job))
        slots = ", ".join(map(str, job.members))
        text = f"generation {job.generation}: {n} process{'es' * (n > 1)} on {slots}"
        self._record("start", text + f", with {' '.join(args)}" * bool(args))

    def _fallback_sizes(self, n: int) -> dict[int, list[str]]:
        config = self._steer
        allowed = () if self._watch_only else config.sizes or range(1, n)
        sizes = sorted(m for m in allowed if max(config.least, 1) <= m < n)
        return {m: list(self._extra_args(m)) for m in sizes[-NUM_PRECOMPILED_SIZES:]}

    def _poll(self, now: float, host_timeout: float) -> int | None:
        """Runs one iteration of the loop; returns the exit code if the job is over."""
        roster = self._roster
        gen = self._gen
        self._hardware.record(roster.host_events, self._job, self._goodput.step, now)
        if stop := self._stopper.poll(now, self._goodput.step):
            self._publish_status(roster.job_status(), now)
            return self._finish_stop(stop, now, host_timeout) if stop.exited else None
        if decisions.is_complete(roster.exit_codes()):
            return self._finish("done", "all processes are done", 0)
        lost = self._update_job()
        status = self._read_status(now)
        self._publish_status(status, now)
        gen.profiles.expire(now)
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
            return self._fail(finding)
        if not self._watch_only:
            self._consider_growth(status, now)
        diagnosis = self._diagnose(status, now)
        return None if diagnosis is None else self._respond(diagnosis)

    def _finish(self, event: str, text: str, code: int) -> int:
        """Records the job's last event after its last output; returns `code`."""
        self._roster.drain_output(FINAL_OUTPUT_S)
        self._open_restart = None if code else self._open_restart  # it did not recover
        self._pop_window(self._clock())
        self._record(event, text)
        return code

    def _fail(self, finding: Finding, reason: str = "not retryable") -> int:
        """Gives up; returns 1, or in watch mode the job's own exit code."""
        self._report(finding)
        codes = self._roster.exit_codes()
        codes = [*(codes[rank] for rank in finding.diagnosis.ranks), *codes]
        code = next(filter(None, codes), 1) if self._watch_only else 1
        text = f"{finding.diagnosis.evidence}; {reason}, giving up"
        text = "the job has failed" if self._watch_only else text
        return self._finish("give_up", text, code if code > 0 else 128 - code)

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
            return self._fail(Finding(lost)) if is_over else None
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
        if self._watch_only:
            return self._fail(gen.crash)
        failure = self._describe_failure(gen.crash)
        if reason := self._find_reason_not_to_retry(ranks, failure):
            return self._fail(gen.crash, reason)
        self._last_failure = failure
        return self._respond(gen.crash.diagnosis, gen.crash)

    def _find_stall_behind(self, crash: Finding) -> Diagnosis | None:
        """Returns the hang that made the other ranks' collectives time out, if any."""
        if not crash.is_follow_on or self._watch_only:
            return None
        if self._job.suspicion is None or not steer.should_report(self._job):
            return None
        cause = self._job.suspicion[0]
        is_stall = cause.kind not in steer.SLOW_KINDS and cause.scope != "all"
        return cause if is_stall and len(cause.ranks) < len(self._job.members) else None

    def _describe_failure(self, crash: Finding) -> exits.Failure:
        rank = crash.diagnosis.ranks[0]
        gen = self._gen
        state = self._roster.rank_states[rank]
        count = self._roster.step_counts[rank]
        runtime = min(gen.departures.left_at.values()) - gen.started_at
        if "step" not in state:
            return exits.Failure(crash.error, runtime)
        progress = count.total, state["step"], count.epochs
        return exits.Failure(crash.error, runtime, *progress)

    def _find_reason_not_to_retry(
        self, ranks: tuple[int, ...], failure: exits.Failure
    ) -> str:
        """Returns why a restart would not help after a crash; "" if it may."""
        states = self._roster.rank_states
        config = self._steer
        if self._hardware.broken_slots(self._clock(), config) & {*self._job.members}:
            return ""  # evicting these may fix it
        first_attempt = self._goodput.step == 0 and self._job.generation == 0
        left_early = not any(states[rank]["code"] for rank in ranks)
        if left_early or self._gen.exits.find_non_retryable(first_attempt) is not None:
            return "not retryable"
        if exits.has_failed_at_end(states, ranks):
            return "not retried at the end of the job"
        is_repeated = exits.is_repeated(self._last_failure, failure)
        return "the retry failed in the same way" * is_repeated

    def _estimate_restart_cost(self, now: float, is_running: bool) -> float:
        """Returns the seconds that a restart costs; a running job may save first."""
        gen = self._gen
        job = self._job
        states = self._roster.rank_states.values()
        if is_running and any(s.get("phase") == Phase.CHECKPOINT for s in states):
            return math.inf
        until = job.suspicion[1] if job.suspicion else now
        until = until if gen.first_step_at is None else gen.stepped_at
        cost = estimate_restart_cost(states, gen.started_at, gen.first_step_at, until)
        saves = all(s["listens"] for s in states) and not self._has_failed_to_save
        # Without declared checkpoints, only growth assumes that the program saves.
        saves = saves if job.has_checkpoints or cost.is_declared else not job.suspicion
        seconds = cost.startup + cost.unsaved * (not (is_running and saves))
        # Once a rank has left its loop, the others may be writing the job's results.
        is_ending = any(state.get("phase") == Phase.DONE for state in states)
        return max(seconds, self._steer.evict_after * is_ending)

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
        deadline = now + self._grace + _STEPS_TO_STOP * self._gen.step_time()
        stop = StopRequest(reason or action.reason, False, now, deadline, action=action)
        self._stopper.begin(stop, self._goodput.step)

    def _record(self, event: str, text: str, **fields: object) -> None:
        self._event_log.record(event, self._goodput.step, text, **fields)

    def _read_status(self, now: float) -> JobStatus:
        """Returns the ranks' state, without debugger pauses and follow-on exits."""
        gen = self._gen
        states = self._roster.rank_states
        status = gen.debuggers.discount_pause(self._roster.job_status(), states, now)
        if gen.debuggers.is_active(now):
            n = len(self._job.members)
            gen.stragglers = straggler.init_slow(n, self._detect)
        return status._replace(alive=gen.exits.mask_first_exits(status.alive, now))

    def _publish_status(self, status: JobStatus, now: float) -> None:
        """Once a second: writes the status, pings the agents, serves a dump request."""
        if now - self._gen.status_at < 1.0:
            return
        self._gen.status_at = now
        self._write_status(status, now)
        self._save_phase_lengths()
        self._roster.ping()
        self._analyzer.serve_dump_request(self._job, status, now, self._goodput.step)

    def _save_phase_lengths(self) -> None:
        if self._phase_lengths != self._gen.phases.lengths:
            self._phase_lengths = self._gen.phases.lengths
            stored = history.to_json(self._phase_lengths, self._command)
            self._event_log.write_json(history.HISTORY_FILE, stored)

    def _write_status(self, status: JobStatus, now: float, outcome: str = "") -> None:
        pids = {rank: s.get("pid") for rank, s in self._roster.rank_states.items()}
        last = self._state.last_report
        codes = self._roster.exit_codes()
        self._event_log.write_status(
            self._job, status, pids, self._goodput, last, now, outcome, codes
        )

    def _finish_stop(self, stop: StopRequest, now: float, timeout: float) -> int | None:
        """Exits after a final stop; otherwise restarts once there are enough slots."""
        if stop.final:
            text = "the job was stopped before it completed"
            return self._finish("stopped", text, EXIT_STOPPED)
        self._update_job()
        self._pop_window(now)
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
        if action.kind == "give_up":
            return self._finish("give_up", action.reason, 1)
        if action.kind != "continue":
            if is_growth or stop.action is None:
                self._record("grow" if is_growth else "restart", action.reason)
            self._relaunch(action, stop.since, 0.0, is_counted=not is_growth)
        return None

    def _update_job(self) -> Diagnosis | None:
        """Updates the job from the reports; returns a crash of unreported ranks."""
        silent_ranks = self._roster.check_liveness()
        job = self._job
        spares = list(job.spares) + self._find_late_slots(job)
        job = job._replace(absent=self._roster.absent, spares=tuple(spares))
        is_adopted = self._gen.exits.launched_at == -math.inf  # of unknown restart cost
        states = self._roster.rank_states.values()
        if not is_adopted and any("saved" in state for state in states):
            job = job._replace(has_checkpoints=True)
        self._state = self._state._replace(job=job)
        if not silent_ranks:
            return None
        text = f"no report of rank {format_list(silent_ranks)} for {HOST_TIMEOUT_S:g} s"
        return _crash(silent_ranks, text)

    def _find_late_slots(self, job: Job) -> list[Slot]:
        """Returns the slots of hosts that have an agent, but no slot in the job yet."""
        known_hosts = {slot.host for slot in (*job.members, *job.spares)}
        known_hosts.update(slot.host for slot, _ in job.evicted)
        slots = []
        for host in self._hosts:
            if host not in known_hosts and host in self._roster.agents:
                slots += self._list_slots(host)
        return slots

    def _diagnose(self, status: JobStatus, now: float) -> Diagnosis | None:
        """Runs the detectors, most urgent first; None if there is nothing to act on."""
        gen = self._gen
        profiles = self._gen.profiles
        suspicion = self._job.suspicion
        is_slow = suspicion is not None and suspicion[0].kind in steer.SLOW_KINDS
        baseline = gen.baseline
        if is_slow and baseline.step > 0:  # a straggler's steps are not hangs
            baseline = baseline._replace(step=gen.step_time())
        diagnosis = self._detect_hang(status, now, baseline)
        if diagnosis.kind == Kind.HEALTHY:
            diagnosis = gen.uninstrumented.poll(now)
        self._warn_if_overdue(status, now)
        has_cleared = suspicion is not None and not (is_slow and baseline.step > 0)
        if diagnosis.kind != Kind.HEALTHY or has_cleared:
            return diagnosis
        if profiled := profiles.poll(self._goodput.step, gen.baseline.step):
            return profiled
        if now - gen.window_at < _POLL_S:
            return None
        gen.window_at = now
        if (window := self._pop_window(now)) is None:
            return None
        diagnosis = self._detect_stragglers(window, now)
        cooling_down = now < profiles.cooldown_until
        defer = decisions.should_defer(diagnosis, profiles.is_pending, cooling_down)
        return None if defer else diagnosis

    def _detect_hang(
        self, status: JobStatus, now: float, baseline: Baseline
    ) -> Diagnosis:
        """Diagnoses a stall in the ordinary steps, or else a hang in another phase."""
        gen = self._gen
        suspected = self._job.suspicion[0] if self._job.suspicion else None
        step_fault = None if gen.phase_hang else suspected
        status = gen.transfers.excuse_ranks(status, step_fault, now)
        retried = self._restarted_phase.get(self._goodput.step, "")
        gen.phases.update(status, now, baseline.step > 0, retried)
        diagnosis = detect_stall(status, now, baseline, self._detect, steps_only=True)
        is_stalled = diagnosis.kind != Kind.HEALTHY
        gen.phase_hang = None if is_stalled else gen.phases.find_hang()
        return gen.phase_hang.diagnosis if gen.phase_hang else diagnosis

    def _warn_if_overdue(self, status: JobStatus, now: float) -> None:
        """Logs all ranks' stacks if a phase takes long, even if it shows progress."""
        warning = self._gen.phases.pop_warning()
        if warning is None and (silence := self._gen.uninstrumented.pop_silence()):
            text = (
                f"the job has had no step and no output for {format_seconds(silence)}"
            )
            warning = Overdue("", (), text)
        if warning is None:
            return
        phase, ranks, text = warning
        step = self._goodput.step
        lines = self._analyzer.describe_stacks(text, self._job, status, now, step)
        self._record("overdue", text, phase=phase, ranks=ranks, lines=lines)

    def _pop_window(self, now: float) -> Window | None:
        """Accounts for the new steps; returns those that the detectors can use."""
        gen = self._gen
        logs = self._roster.samples
        has_samples = any(logs.values())
        step = self._roster.completed_step()
        if (window := protocol.pop_window(logs)) is not None:
            self._account_for_steps(window, now)
        if has_samples and step is not None:  # steps that compile are in no window
            self._goodput = self._goodput._replace(step=max(step, self._goodput.step))
            logs |= {r: [x for x in log if x.step > step] for r, log in logs.items()}
            gen.first_step_at = gen.first_step_at or now
            gen.stepped_at = now
        return window

    def _account_for_steps(self, window: Window, now: float) -> None:
        gen = self._gen
        if self._open_restart is not None:
            spent = self._open_restart._replace(reinit=now - gen.started_at)
            downtime = self._goodput.downtime.plus(spent)
            fields = spent._asdict()
            self._goodput = self._goodput._replace(downtime=downtime)
            self._open_restart = None
            causes = ", ".join(f"{k} {v:.2f} s" for k, v in fields.items() if v)
            text = f"generation {self._job.generation} is running; downtime: {causes}"
            self._record("recovered", text, **fields)
        self._goodput = self._goodput.add_steps(window)
        gen.unwritten.append(window)
        if now - gen.metrics_at >= METRICS_PERIOD_S:
            joined = Window(*map(np.concatenate, zip(*gen.unwritten, strict=True)))
            self._event_log.write_metrics(joined, self._goodput, now)
            gen.unwritten = []
            gen.metrics_at = now

    def _detect_stragglers(self, window: Window, now: float) -> Diagnosis:
        gen = self._gen
        gen.stragglers, diagnosis = straggler.update_slow(
            gen.stragglers, window, gen.baseline, self._detect
        )
        gen.baseline = straggler.update_baseline(gen.baseline, window, diagnosis)
        seconds = float(window.step.sum())
        weight = min(seconds / _SMOOTHING_S, 1.0) if gen.recent_step > 0 else 1.0
        recent = (1 - weight) * gen.recent_step if weight < 1 else 0.0
        gen.recent_step = recent + weight * seconds / len(window.step)
        job = self._job
        if job.suspicion is None:
            gen.healthy_step = gen.baseline.step
        elif job.asked and (job.suspicion[0].ranks or job.suspicion[0].links):
            # The detector accepts a slowdown that it cannot locate as the new normal.
            limit = gen.healthy_step * (1 + self._detect.min_slowdown)
            if not diagnosis.ranks and gen.recent_step > limit:
                return job.suspicion[0]
        if self._profile:
            if gen.baseline.center is not None and len(job.members) != 1:
                gen.profiles.request_baseline(now, gen.step_time())
            gen.profiles.request_early(diagnosis, now, gen.step_time())
        return diagnosis

    def _annotate(self, diagnosis: Diagnosis) -> Diagnosis:
        states = self._roster.rank_states
        now = self._clock()
        return self._hardware.annotate_diagnosis(diagnosis, self._job, states, now)

    def _report(self, finding: Finding) -> None:
        """Logs a warning once in a while, and a root cause once."""
        gen = self._gen
        now = self._clock()
        diagnosis = self._annotate(finding.diagnosis)
        kind, ranks, links = key = diagnosis[:3]
        is_recent = now - gen.warned_at.get(key, -math.inf) < REPEAT_WARNING_S
        is_known = is_recent or key == self._state.reported
        if finding is gen.crash or (is_known and not finding.lines):
            return
        if kind in HANG_KINDS and not finding.lines:
            located = self._analyze(diagnosis).diagnosis
            diagnosis = located if located.kind == kind else diagnosis
        if kind != Kind.CRASH:
            self._roster.announce_warning()
        gen.warned_at[key] = now
        self._state = self._state._replace(reported=key, last_report=str(diagnosis))
        fields = {"kind": kind, "ranks": ranks, "links": links}
        self._record("diagnosis", str(diagnosis), **fields, lines=finding.lines)

    def _analyze(self, diagnosis: Diagnosis) -> Finding:
        status = self._roster.job_status()
        step = self._goodput.step
        return self._analyzer.analyze(diagnosis, self._job, status, self._clock(), step)

    def _respond(
        self, diagnosis: Diagnosis, finding: Finding | None = None, urgent: bool = False
    ) -> int | None:
        """Executes the decision about a diagnosis; returns the exit code to give up.

        `urgent` means that the fault cannot clear by itself any more.
        """
        diagnosis = self._annotate(diagnosis)
        status = self._roster.job_status()
        config = self._steer
        step = self._goodput.step
        now = self._clock()
        broken = self._hardware.broken_slots(now, config)
        is_broken = any(self._job.members[rank] in broken for rank in diagnosis.ranks)
        # The hang of an uninstrumented program has outlasted its own, long timeout.
        is_unreported = diagnosis.kind == Kind.NONCOMM_HANG and (status.step < 0).all()
        hang = self._gen.phase_hang
        if urgent or is_broken or (is_unreported and hang is None):
            config = dataclasses.replace(config, evict_after=0.0)

        def policy(job: Job) -> tuple[Job, Action]:
            if hang is not None:
                is_certain = hang.is_certain or urgent or is_broken
                job = job._replace(phase_hang="certain" if is_certain else "tentative")
            elif diagnosis.kind != Kind.HEALTHY:
                job = job._replace(phase_hang="")
            slowdown = self._gen.slowdown()
            states = self._roster.rank_states
            cost = self._estimate_restart_cost(now, diagnosis.kind in steer.SLOW_KINDS)
            result = steer.decide(job, diagnosis, now, step, slowdown, config, cost)
            return self._hardware.evict_broken_slots(*result, states, now, config)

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
        if is_measurement and (located := self._locate(diagnosis, action.kind, now)):
            return self._respond(located)
        if decision.report:
            suspected = self._job.suspicion[0] if self._job.suspicion else diagnosis
            self._report(finding or Finding(suspected))
        if decision.recovered:
            baselines = self._gen.healthy_step, self._gen.baseline.step
            margin = self._detect.min_slowdown
            self._record("healthy", decisions.describe_recovery(*baselines, margin))
        if action.kind == "give_up":
            return self._finish("give_up", action.reason, 1)
        if action.kind in ("restart", "reorder"):
            self._restart(action)
        return None

    def _investigate(self, diagnosis: Diagnosis, urgent: bool) -> int | None:
        ranks = diagnosis.ranks
        states = self._roster.rank_states
        have_left = bool(ranks) and {*ranks} <= self._gen.departures.left_at.keys()
        if diagnosis.kind == Kind.NONCOMM_HANG and have_left:
            if any(states[rank]["timeout"] for rank in ranks):
                fate = "wait in a collective"
                finding = self._analyzer.analyze_early_exit(ranks, fate, self._job)
                return self._fail(finding)
            # JAX does not connect the ranks, so the others may just have more to do.
            self._state = decisions.suppress(self._state, diagnosis)
            return None
        finding = self._analyze(diagnosis)
        if finding.diagnosis.kind == Kind.HEALTHY:
            reason = "a process is paused in a debugger"
            self._gen.debuggers.record_pause(reason, self._clock() + DEBUGGER_RECHECK_S)
            return None
        if self._watch_only:
            self._state = decisions.suppress(self._state, diagnosis)
        return self._respond(finding.diagnosis, finding, urgent)

    def _locate(self, diagnosis: Diagnosis, kind: str, now: float) -> Diagnosis | None:
        """Profiles or probes to locate a fault; None if the result arrives later."""
        if diagnosis.kind == Kind.COMM_HANG:  # the ranks are stuck, so the agents probe
            delay = self._roster.probe_links()
            self._event_log.write_delays(self._goodput.step, delay)
            probed = slow_link.classify_hang(delay)
            explained = probed.kind == Kind.COMM_HANG
            return probed if explained else diagnosis._replace(scope="all")
        if early := self._gen.profiles.pop_early_result():
            self._record("looked", str(early))
            return early
        if not self._profile:
            links = self._gen.profiles.probe_hosts(self._goodput.step)
            return links or probe_starvation(self._roster, _STARVATION_PROBE_S)
        self._gen.profiles.request(kind, now, self._gen.step_time())
        return None

    def _restart(self, action: Action) -> None:
        job = self._job
        assert job.suspicion is not None
        if action.kind == "reorder":
            from jaxlab.health.planning import topology

            order = topology.plan_order(self._gen.profiles.delay, noise=0.5)
            action = action._replace(members=tuple(action.members[i] for i in order))
            if action.members == job.members:
                self._state = self._state._replace(reorder_failed=True)
                self._record("resigned", f"no rank order avoids it: {action.reason}")
                return
        excluded = {*action.evict, *(slot for slot, _ in job.evicted)}
        without = [slot for slot in job.members if slot in excluded]
        names = ", ".join(map(str, without))
        where = f"without {names}" if names else "on the same slots"
        self._roster.drain_output(1.0)
        self._record(action.kind, f"{where}: {action.reason}", without=without)
        if job.has_checkpoints and job.suspicion[0].kind in steer.SLOW_KINDS:
            return self._save_first(action, "the job is slow")
        since = job.suspicion[1]
        status = self._roster.job_status()
        self._roster.kill_workers()
        self._relaunch(action, since, max(since - float(status.progress.max()), 0.0))

    def _relaunch(
        self, action: Action, since: float, detection_s: float, is_counted: bool = True
    ) -> None:
        """Starts the next generation; the restart limits see it if it `is_counted`."""
        now = self._clock()
        self._open_restart = Downtime(detection=detection_s, isolation=now - since)
        self._stopper.clear()
        self._save_phase_lengths()
        if hang := self._gen.phase_hang:
            self._restarted_phase = {self._goodput.step: hang.phase}
        job = steer.apply_restart(self._job, action, now, self._goodput.step)
        job = job if is_counted else job._replace(restarts=self._job.restarts)
        self._launch(job, action.reason)


def _crash(ranks: tuple[int, ...], evidence: str = "") -> Diagnosis:
    return Diagnosis(Kind.CRASH, ranks, (), "rank", evidence, 1.0)
