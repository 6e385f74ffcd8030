"""The supervisor's control loop: it observes the job, decides, and executes.

All rules are in `decisions.decide`. This module has the clock and the files, and
`membership.Roster` the connection to the agents.
"""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.health.steer import Job, SteerConfig
from jaxlab.health.supervisor import actions, dumps, effects, root_cause
from jaxlab.health.supervisor.context import Context, Settings
from jaxlab.health.supervisor.decisions import decide, needs_no_reports
from jaxlab.health.supervisor.detection import Memory
from jaxlab.health.supervisor.launcher import Launcher
from jaxlab.health.supervisor.membership import STACK_DUMP_TIMEOUT_S, Roster
from jaxlab.health.supervisor.observation import Observation
from jaxlab.health.supervisor.phases import history
from jaxlab.health.supervisor.reporting.event_log import EventLog
from jaxlab.health.supervisor.state import (
    EXIT_STOPPED,
    Finished,
    init_state,
    start_generation,
)
from jaxlab.health.types import DetectConfig
from jaxlab.system.host_devices import SlotDevices

POLL_S = 0.4
"""The longest wait for reports, which usually arrive sooner."""
STATUS_PERIOD_S = 1.0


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
        self._roster = roster
        self._folder = folder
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
        settings = Settings(
            steer=config,
            detect=detect_config or DetectConfig(),
            grace=grace,
            timeout=timeout,
            watch_only=watch_only,
            profile=profile,
            folder=folder,
            workdir=str(Path.cwd()),
        )
        self._saved_lengths = history.load_lengths(folder, command)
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
            self._roster.dismiss_agents(done=outcome == "done")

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
        job = adopted or self._launcher.plan_job(self._clock())
        state = self._state
        settings = state.settings._replace(steer=self._launcher.config, gather=gather)
        state = start_generation(state._replace(settings=settings), job, self._clock())
        self._state = state._replace(is_adopted=adopted is not None)
        if adopted is None:
            self._execute([actions.Launch(job, None)])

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
            replies = self._execute(todo)
            is_due = needs_no_reports(stage, self._state.stage, todo)
            if self._clock() - self._published_at >= STATUS_PERIOD_S:
                self._publish()
        return stage.code

    def _execute(self, todo: Sequence[actions.Effect]) -> dict[actions.Request, Any]:
        """Executes actions; returns the replies to those that are requests."""
        account = self._state.account
        replies = {}
        for action in todo:
            if isinstance(action, actions.Request):
                replies[action] = effects.fetch_reply(action, self._roster)
            elif isinstance(action, actions.Launch):
                elapsed = self._clock() - account.goodput.started_at
                self._launcher.launch(action.job, action.reason, elapsed, account.step)
                self._published_at = -math.inf
            elif isinstance(action, actions.RecordSteps):
                self._event_log.write_metrics(
                    action.window, account.goodput, self._clock()
                )
            else:
                effects.command_agents(action, self._roster)
                effects.write_files(action, self._event_log, self._folder, account.step)
        return replies

    def _publish(self) -> None:
        """Writes the status, pings the agents, and serves a request for stacks."""
        self._published_at = self._clock()
        self._write_status()
        self._roster.ping()
        if dumps.pop_request(self._folder):
            state = self._state
            reports = self._roster.collect_diagnostics(STACK_DUMP_TIMEOUT_S)
            observation = Observation(self._clock(), self._roster.ranks)
            context = Context(observation, state.settings)
            text = root_cause.format_dump(
                reports, state.job, state.account.step, context
            )
            dumps.write_report(self._folder, dumps.DUMP_FILE, text)

    def _write_status(self, outcome: str = "") -> None:
        """Writes the status file, and the phases' lengths if they have changed."""
        state = self._state
        roster = self._roster
        self._event_log.write_status(
            state.job,
            roster.job_status(),
            {rank: x.get("pid") for rank, x in roster.rank_states.items()},
            state.account.goodput,
            state.last_report,
            self._clock(),
            outcome,
            roster.exit_codes(),
        )
        if (lengths := state.detectors.phases.lengths) != self._saved_lengths:
            self._saved_lengths = lengths
            stored = history.to_json(lengths, self._command)
            self._event_log.write_json(history.HISTORY_FILE, stored)
