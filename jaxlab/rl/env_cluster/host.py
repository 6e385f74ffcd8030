"""An env cluster host: a process that runs several environments.

A slot is one environment with its own thread and connection to the coordinator. It
requests a rollout, resets the environment, and exchanges each observation for an
action. A finished trajectory is spooled to disk until the coordinator confirms that it
is stored, so a restarted host can resubmit it.

An environment that raises or exceeds `step_timeout` is discarded and its rollout
retried, since the policy did not fail. Threads cannot be killed, so a hung slot is
replaced by a new one; with too many hung threads the process exits and is restarted.
This module does not import jax, so hosts start quickly.
"""

import contextlib
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from jaxlab.redaction import redact_urls
from jaxlab.rl import messages, protocol
from jaxlab.rl.config import Envs
from jaxlab.rl.data_manager.trajectory import encode, max_storable_steps
from jaxlab.rl.env_cluster.episode import ActiveEpisode
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.envs.action_conversion import unpack_action
from jaxlab.system.files import write_bytes

SLOT_STATES: tuple[str, ...] = ("busy", "reset", "wait_policy", "wait_task", "down")
"""In `env.step` or `reset`, awaiting an action or a rollout, or creating the env."""
HUNG_CODE = 4
"""The exit code of a host that has leaked too many threads of hung environments."""
RESEND_INTERVAL_S = 5.0
"""Unanswered requests are resent after this long; they are answered only once."""
MAX_RESEND_INTERVAL_S = 60.0
"""The interval grows with a slow policy, since a request carries its screenshots."""
CLOSE_TIMEOUT_S = 10.0
_STEP_FIELDS = ("tokens", "logp", "entropy", "temperature", "version", "worker")
"""The entries of `protocol.Acted` that a `Step` records."""


class HostSpec(NamedTuple):
    """The picklable arguments of a host process."""

    name: str
    keys: messages.Keys
    envs: Envs
    spool: str
    """This host's folder for unacknowledged trajectories."""
    screens: int = 1
    """The policy's `history_length`."""
    max_screens: int | None = None
    """The policy's `max_screens`."""


class StateTimer:
    """Accumulates the seconds that a slot spends in each state."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self.state = "down"
        self.since = clock()
        self._totals = dict.fromkeys(SLOT_STATES, 0.0)

    def enter(self, state: str) -> float:
        """Switches state and returns the seconds spent in the previous one."""
        now = self._clock()
        seconds = now - self.since
        self._totals[self.state] += seconds
        self.state = state
        self.since = now
        return seconds

    def totals(self) -> dict[str, float]:
        """Returns the seconds spent in each state so far."""
        running = self._clock() - self.since
        return {k: v + running * (k == self.state) for k, v in self._totals.items()}


class EnvSlot:
    """One environment and the thread that drives it."""

    def __init__(self, spec: HostSpec, index: int) -> None:
        self.spec = spec
        self.name = f"{spec.name}/{index}"
        self.timer = StateTimer()
        self.abandoned = threading.Event()
        self.episodes = self.steps = 0
        self.env: Any = None
        self.rollout = -1
        self.thread = threading.Thread(target=self._run, daemon=True, name=self.name)
        self.thread.start()

    def _run(self) -> None:
        with messages.connect(self.spec.keys) as channel:
            for path in sorted(Path(self.spec.spool).glob("*.trajectory")):
                self._submit(channel, int(path.stem))
            while not self.abandoned.is_set():
                try:
                    if self.env is None:
                        self.env = make_env(self.spec.envs)
                    self._run_rollout(channel)
                except _SlotStopped:
                    break
                except Exception as error:
                    reason = redact_urls(f"{type(error).__name__}: {error}")
                    self._report_crash(channel, reason)
            self._close()

    def _report_crash(self, channel: messages.Channel, reason: str) -> None:
        self.timer.enter("down")
        if not self.abandoned.is_set():
            body = protocol.Died(slot=self.name, rollout=self.rollout, error=reason)
            channel.send("died", body)
            self._close()
            if self.rollout < 0:
                time.sleep(1.0)  # creation failed: avoid a tight loop
        self.rollout = -1

    def _close(self) -> None:
        env = self.env
        self.env = None
        if env is not None:
            with contextlib.suppress(Exception):  # it may be broken
                env.close()

    def _run_rollout(self, channel: messages.Channel) -> None:
        self.timer.enter("wait_task")
        free = protocol.Free(slot=self.name)
        request: protocol.Run = self._request(channel, "free", free, "run")
        if self._spool_path(request["rollout"]).exists():  # its "done" was lost
            self._submit(channel, request["rollout"])
            return
        self.rollout = request["rollout"]
        started = time.time()
        start_time = time.monotonic()
        self.timer.enter("reset")
        episode = ActiveEpisode(self.env, request["task"], request["seed"])
        steps = episode.steps
        screens: list[messages.Screenshot] = []
        # An episode too long to store is truncated and scored in its current state.
        storable = max_storable_steps(episode.observation["image"])
        max_steps = min(request["cap"], storable)
        while not episode.has_ended and len(steps) < max_steps:
            self.timer.enter("wait_policy")
            screens.append(messages.compress_image(episode.observation["image"]))
            response = self._request_action(channel, request, episode, screens)
            wait = self.timer.enter("busy")
            fields: dict[str, Any] = {
                name: value for name, value in response.items() if name in _STEP_FIELDS
            }
            episode.step(unpack_action(response["action"]), wait=wait, **fields)
            steps[-1] = steps[-1]._replace(busy=time.monotonic() - self.timer.since)
            self.steps += 1
        unfinished = not episode.has_ended
        self.timer.enter("busy")
        trajectory = episode.finish(
            id=request["rollout"],
            group=request["group"],
            cap_truncated=unfinished and request["cap"] < self.spec.envs.max_steps,
            probe=request["probe"],
            source="human" if any(step.version < 0 for step in steps) else "self",
            started=started,
        )._replace(seconds=time.monotonic() - start_time)
        self.timer.enter("wait_task")  # `step_timeout` does not apply to the encoding
        if unfinished and max_steps < request["cap"]:
            line = (
                f"warning: rollout {request['rollout']} was truncated, since only "
                f"{max_steps} such screenshots can be stored; lower envs.max_steps"
            )
            channel.send("line", protocol.Line(line=line))
        blob = encode(trajectory)
        # Not synced: a rollout lost in a power failure is simply run again.
        write_bytes(self._spool_path(request["rollout"]), blob, sync=False)
        self.episodes += 1
        self.rollout = -1
        self._submit(channel, request["rollout"])

    def _submit(self, channel: messages.Channel, rollout: int) -> None:
        """Hands a spooled rollout to the coordinator."""
        path = self._spool_path(rollout)
        body = protocol.Done(slot=self.name, rollout=rollout)
        # Another slot deletes the file once it is stored.
        with contextlib.suppress(FileNotFoundError):
            if path.stat().st_size <= messages.LARGE_BYTES:
                body["blob"] = path.read_bytes()
            channel.send("done", body)

    def _request_action(
        self,
        channel: messages.Channel,
        request: protocol.Run,
        episode: ActiveEpisode,
        screens: list[messages.Screenshot],
    ) -> protocol.Acted:
        steps = episode.steps
        t = len(steps)
        history = range(max(t - self.spec.screens + 1, 0), t)
        shown = range(t + 1 - (self.spec.max_screens or self.spec.screens), t)
        body = protocol.Act(
            slot=self.name,
            rollout=request["rollout"],
            t=t,
            image=screens[t],
            instruction=episode.observation["instruction"],
            text=episode.observation["text"],
            least=request["least"],
            before=[
                (screens[i] if i in shown else None, steps[i].tokens) for i in history
            ],
        )
        expected_s = steps[-1].wait if steps else 0.0
        while True:
            response = self._request(channel, "act", body, "acted", expected_s)
            if (response["rollout"], response["t"]) == (request["rollout"], t):
                return response

    def _request(
        self,
        channel: messages.Channel,
        kind: str,
        body: Mapping[str, object],
        reply_kind: str,
        expected_s: float = 0.0,
    ) -> Any:
        """Resends a request until its reply arrives, and returns the reply's body."""
        interval = max(RESEND_INTERVAL_S, 2 * expected_s)
        send_at = 0.0
        while not self.abandoned.is_set():
            if time.monotonic() >= send_at:
                channel.send(kind, body)
                interval = min(interval, MAX_RESEND_INTERVAL_S)
                send_at = time.monotonic() + interval
                if kind == "act":
                    interval *= 2
            reply = None
            for message in channel.receive(0.5):
                if message.kind == "stored":
                    path = self._spool_path(message.body["rollout"])
                    path.unlink(missing_ok=True)
                elif message.kind == reply_kind:
                    reply = message.body
            if reply is not None:
                return reply
        raise _SlotStopped

    def _spool_path(self, rollout: int) -> Path:
        return Path(self.spec.spool) / f"{rollout}.trajectory"

    def totals(self) -> dict[str, Any]:
        """Returns the seconds in each state, and the numbers of steps and episodes."""
        return self.timer.totals() | {"steps": self.steps, "episodes": self.episodes}

    def is_hung(self) -> bool:
        """Returns whether the environment has exceeded `step_timeout`."""
        timer = self.timer
        timed_out = time.monotonic() - timer.since > self.spec.envs.step_timeout
        return timer.state in ("busy", "reset", "down") and timed_out


class _SlotStopped(Exception):
    """Raised inside a slot's thread to make it exit."""


def host_main(spec: HostSpec) -> None:
    """Runs a host process: its slots, their watchdog, and heartbeats."""
    Path(spec.spool).mkdir(parents=True, exist_ok=True)
    slots = [EnvSlot(spec, index) for index in range(spec.envs.slots)]
    retired: Counter[str] = Counter()
    hung = 0
    with messages.connect(spec.keys) as channel:
        for _ in messages.heartbeat_ticks(channel):
            for index, slot in enumerate(slots):
                if not slot.is_hung():
                    continue
                hung += 1
                _abandon(slot, channel)
                retired.update(slot.totals())
                slots[index] = EnvSlot(spec, index)
            if hung > 2 * spec.envs.slots:
                os._exit(HUNG_CODE)
            totals = retired.copy()
            for slot in slots:
                totals.update(slot.totals())
            channel.send("beat", protocol.Beat(name=spec.name, totals=dict(totals)))
    for slot in slots:
        slot.abandoned.set()
    deadline = time.monotonic() + CLOSE_TIMEOUT_S
    for slot in slots:
        slot.thread.join(max(deadline - time.monotonic(), 0.0))


def _abandon(slot: EnvSlot, channel: messages.Channel) -> None:
    slot.abandoned.set()
    activity = {"down": "starting", "reset": "resetting"}.get(slot.timer.state, "busy")
    error = (
        f"the environment was {activity} for more than "
        f"{slot.spec.envs.step_timeout} s; if it is only slow, raise envs.step_timeout"
    )
    body = protocol.Died(slot=slot.name, rollout=slot.rollout, error=error)
    channel.send("died", body)
    inner = None if slot.env is None else slot.env.unwrapped
    abort = getattr(inner, "abort", None)  # for example, kills a hung browser
    if abort is not None:
        threading.Thread(target=abort, daemon=True).start()
