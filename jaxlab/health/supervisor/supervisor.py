"""The supervisor's control loop: it observes the job, decides, and executes.

All rules are in `decisions.decide`. This module has the clock and the files, and
`membership.Roster` the connection to the agents.
"""

import json
import math
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.health.steer import Job
from jaxlab.health.supervisor import actions, dumps, history, root_cause
from jaxlab.health.supervisor.context import Context, Settings
from jaxlab.health.supervisor.decisions import decide, needs_no_reports
from jaxlab.health.supervisor.detection import Memory
from jaxlab.health.supervisor.launcher import Launcher, PlanSizes
from jaxlab.health.supervisor.membership import STACK_DUMP_TIMEOUT_S, Roster
from jaxlab.health.supervisor.observation import Observation
from jaxlab.health.supervisor.profile_requests import PROBE_TIMEOUT_S
from jaxlab.health.supervisor.reporting.event_log import EventLog
from jaxlab.health.supervisor.state import (
    EXIT_STOPPED,
    Finished,
    init_state,
    start_generation,
)

POLL_S = 0.4
"""The longest wait for reports, which usually arrive sooner."""
STATUS_PERIOD_S = 1.0


class Supervisor:
    """Monitors one job and restarts it after faults."""

    def __init__(
        self,
        command: Sequence[str],
        roster: Roster,
        event_log: EventLog,
        settings: Settings,
        *,
        clock: Callable[[], float] = time.monotonic,
        plan_sizes: PlanSizes | None = None,
    ) -> None:
        """Configures a job whose workers all run `command`; nothing starts until `run`.

        Once the hosts have reported their devices, `plan_sizes` returns the numbers of
        processes that the command supports, each with the arguments to append.
        """
        self._command = list(command)
        self._roster = roster
        self._event_log = event_log
        self._clock = clock
        self._launcher = Launcher(command, roster, event_log, settings, plan_sizes)
        settings = settings._replace(workdir=str(Path.cwd()))
        self._saved_lengths = history.load_longest(settings.folder, command)
        # The ranks may have had profile requests from an earlier supervisor.
        memory = Memory(self._saved_lengths, last_request_id=int(time.time()))
        self._state = init_state(settings, Job(()), memory, clock())
        self._signal = ""
        self._published_at = -math.inf

    def run(self, hosts: Mapping[str, int], gather: float = 60.0) -> int:
        """Runs the job on `hosts`, given as process counts by name, until it is over.

        Agents get `gather` seconds to connect, at the start and when too few are left.
        Returns the exit code: 0 if it completed, 1 after giving up, 130 if stopped.

        Raises:
            UserError: no agent connected, or too few for the job.
        """
        outcome = "failed"
        try:
            self._start(hosts, gather)
            code = self._run_loop()
            outcome = {0: "done", EXIT_STOPPED: "stopped"}.get(code, outcome)
            return code
        except KeyboardInterrupt:
            outcome = "stopped"
            raise
        finally:
            self._write_status(outcome)
            self._roster.broadcast("bye", {"done": outcome == "done"})

    def stop(self, reason: str) -> None:
        """Requests a graceful stop; safe to call from a signal handler.

        `reason` is the name of the signal to pass on; any other text means SIGTERM.
        Raises KeyboardInterrupt if no worker is running yet, or on the second call.
        """
        if self._signal or not self._state.job.members:
            raise KeyboardInterrupt
        self._signal = reason

    def _start(self, hosts: Mapping[str, int], gather: float) -> None:
        """Adopts the workers of a previous supervisor, or launches the job."""
        self._launcher.connect(hosts, gather)
        adopted = self._launcher.adopt()
        job = adopted or self._launcher.plan_job()
        state = self._state
        settings = state.settings._replace(steer=self._launcher.config, gather=gather)
        state = start_generation(state._replace(settings=settings), job, self._clock())
        self._state = state._replace(is_adopted=adopted is not None)
        if adopted is None:
            self._execute(actions.Launch(job, None))

    def _run_loop(self) -> int:
        replies: dict[actions.Request, Any] = {}
        is_due = False
        while not isinstance(stage := self._state.stage, Finished):
            if not is_due:
                self._roster.receive(POLL_S)
            observation = self._roster.observe(is_stopping=bool(self._signal))._replace(
                slots=self._launcher.list_slots(), signal=self._signal, replies=replies
            )
            self._state, todo = decide(self._state, observation)
            results = [(action, self._execute(action)) for action in todo]
            replies = {k: x for k, x in results if isinstance(k, actions.Request)}
            is_due = needs_no_reports(stage, self._state.stage, todo)
            if self._clock() - self._published_at >= STATUS_PERIOD_S:
                self._publish()
        return stage.code

    def _execute(self, action: actions.Effect) -> Any:
        """Executes an action; for a request, waits for the reply and returns it."""
        account = self._state.account
        roster = self._roster
        event_log = self._event_log
        match action:
            case actions.ReadStats(delay):
                roster.receive_until(lambda: False, delay)
                return roster.collect_diagnostics(0.0)
            case actions.ReadStacks():
                return roster.collect_diagnostics(STACK_DUMP_TIMEOUT_S, native=False)
            case actions.ProbeLinks(slots):
                return roster.probe_links(PROBE_TIMEOUT_S, slots)
            case actions.Launch(job, reason):
                elapsed = self._clock() - account.goodput.started_at
                self._launcher.launch(job, reason, elapsed, account.step)
                self._published_at = -math.inf
            case actions.Signal(name):
                roster.broadcast("end", {"signal": name})
            case actions.Kill():
                roster.kill_workers()
            case actions.Profile():
                roster.broadcast("request", action._asdict())
            case actions.CheckSlot(slot):
                roster.start_slot_test(slot)
            case actions.AnnounceWarning():
                roster.broadcast("warned", {})
            case actions.DrainOutput(seconds):
                roster.drain_output(seconds)
            case actions.Record(event, text, fields):
                event_log.record(event, account.step, text, **fields)
            case actions.RecordDelays(delay):
                event_log.write_delays(account.step, delay)
            case actions.RecordSteps(window):
                event_log.write_metrics(window, account.goodput, self._clock())
            case actions.WriteStacks(name, text):
                event_log.write_file(f"{dumps.REPORT_DIR}/{name}", text)

    def _publish(self) -> None:
        """Writes the status, pings the agents, and serves a request for stacks."""
        self._published_at = self._clock()
        self._write_status()
        self._roster.ping()
        if dumps.pop_request(self._state.settings.folder):
            state = self._state
            reports = self._roster.collect_diagnostics(STACK_DUMP_TIMEOUT_S)
            observation = Observation(self._clock(), self._roster.ranks)
            context = Context(observation, state.settings)
            position = f"generation {state.job.generation}, step {state.account.step}"
            title = f"The running job, {position}"
            text = root_cause.format_stacks(title, reports, state.job, context)
            self._execute(actions.WriteStacks(dumps.DUMP_FILE, text))

    def _write_status(self, outcome: str = "") -> None:
        """Writes the status file, and the phases' lengths if they have changed."""
        state = self._state
        ranks = self._roster.ranks
        self._event_log.write_status(
            state.job,
            ranks.build_status(self._clock()),
            {rank: x.get("pid") for rank, x in ranks.states.items()},
            state.account.goodput,
            state.last_report,
            self._clock(),
            outcome,
            ranks.exit_codes(),
        )
        if (lengths := state.detectors.watch.longest) != self._saved_lengths:
            self._saved_lengths = lengths
            stored = history.to_json(lengths, self._command)
            self._event_log.write_file(history.HISTORY_FILE, json.dumps(stored))
