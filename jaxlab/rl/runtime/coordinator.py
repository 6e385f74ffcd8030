"""The coordinator, which routes messages between a run's processes.

It does no disk I/O, so no environment waits for a disk: `StoreWriter` batches the
writes and schedules rollouts on its own thread. The trainer reads the store and writes
weights directly. The dashboard and the terminal display the state kept here.
Large screenshots pass through compressed, and other threads read large trajectories.
"""

import math
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxlab.rl import messages, protocol
from jaxlab.rl.config import RLRun
from jaxlab.rl.data_manager.eval_rollouts import (
    MonitoringRollouts,
    is_monitoring_rollout,
)
from jaxlab.rl.data_manager.schema import ModelVersion, RolloutRequest
from jaxlab.rl.data_manager.trajectory import Trajectory, decode
from jaxlab.rl.env_cluster.host import SLOT_STATES
from jaxlab.rl.envs.action_conversion import pack_action
from jaxlab.rl.envs.api import Action
from jaxlab.rl.envs.gestures import Gesture
from jaxlab.rl.rollout_service.router import NO_WEIGHTS, OutgoingMessage, Router
from jaxlab.rl.runtime.deadlines import Activity, Deadlines
from jaxlab.rl.runtime.store_writer import StoreWriter

_READER_THREADS = 4


class Frame(NamedTuple):
    """An environment's latest observation."""

    request: RolloutRequest
    """The rollout that it belongs to; the slot may already have the next one."""
    image: messages.Screenshot
    """uint8 [height, width, 3]"""
    text: str
    t: int
    action: dict[str, Any] | None
    """The action taken on it; None while that is pending."""


@dataclass
class SlotState:
    """The coordinator's view of an environment slot."""

    peer: bytes
    request: RolloutRequest | None = None
    waiting: bool = False
    """Whether it has asked for a rollout."""
    frame: Frame | None = None


class _Submission(NamedTuple):
    """A finished rollout that has yet to be decoded."""

    peer: bytes
    rollout: int
    request: RolloutRequest | None
    """None if the slot was not running it, but found it in the spool."""


@dataclass
class Counters:
    """Sums of per-process counters since the run started, across restarts."""

    retired: Counter[str] = field(default_factory=Counter)
    """Totals of the processes that have exited."""
    live: dict[str, dict[str, Any]] = field(default_factory=dict)
    """Totals of each live process, by name."""

    def update(self, name: str, totals: dict[str, float]) -> None:
        """Records the latest totals of a process."""
        self.live[name] = totals

    def retire(self, name: str) -> None:
        """Keeps the totals of a process that has exited."""
        self.retired.update(self.live.pop(name, {}))

    def total(self) -> dict[str, float]:
        """Returns the sums over live and exited processes."""
        total = self.retired.copy()
        for totals in self.live.values():
            total.update(totals)
        return dict(total)


class Coordinator:
    """Routes messages between env hosts, rollout workers, trainer and store writer."""

    def __init__(self, run: RLRun, channel: messages.Channel) -> None:
        self.run = run
        self.channel = channel
        self.router = Router(run.rollout.sync)
        self.store_writer = StoreWriter(run)
        self.monitoring = MonitoringRollouts(run)
        self.slots: dict[str, SlotState] = {}
        self.hosts = Counters()
        self.workers = Counters()
        self.manual_slots: dict[str, tuple[bytes, protocol.Act] | None] = {}
        """Slots that the user has taken over, each with its pending action request."""
        self.watched: dict[int, Trajectory | str | None] = {}
        """The rollouts that the user plays. Once one has ended, it maps to its stored
        trajectory, or to the error by which it was lost."""
        self.paused: set[str] = set()
        self.queue: list[RolloutRequest] = []
        self.version = -1
        """The latest published version; -1 until RL starts."""
        self.finished = False
        self.stopping = False
        self.num_actions = 0
        self.stored: list[Trajectory] = []
        """Newly stored trajectories; drained by the main loop."""
        self.trainer_reports: list[protocol.Trained] = []
        """New progress reports from the trainer; drained by the main loop."""
        self.env_crashes = 0
        """Environment crashes since the last finished rollout."""
        self.last_env_error = ""
        self.log_lines: list[str] = []
        """Messages for the user; drained by the main loop."""
        self._held: dict[str, tuple[bytes, protocol.Act]] = {}
        """In lockstep mode, the action requests that wait at the barrier."""
        self._first_group = math.inf
        """The first group that started at the current version."""
        self._start_time = time.monotonic()
        self._peers: dict[str, bytes] = {}
        """Channel addresses by process name."""
        self._deadlines = Deadlines(self._probe, run.rollout.buckets[-1])
        self._readers = ThreadPoolExecutor(_READER_THREADS)
        self._reads: dict[Future[tuple[bytes, Trajectory]], _Submission] = {}
        self._bad_kinds: set[str] = set()
        self._handlers: dict[str, tuple[Any, Callable[[bytes, Any], None]]] = {
            "free": (protocol.Free, self._on_free),
            "act": (protocol.Act, self._on_act),
            "done": (protocol.Done, self._on_done),
            "died": (protocol.Died, self._on_died),
            "serve": (protocol.Serve, self._on_serve),
            "acted": (protocol.Acted, self._on_acted),
            "loaded": (protocol.Loaded, self._on_loaded),
            "beat": (protocol.Beat, self._on_beat),
            "trained": (protocol.Trained, self._on_trained),
            "line": (protocol.Line, self._on_line),
            "trial": (protocol.Weights, self._on_trial),
            "finished": (protocol.Empty, self._on_finished),
        }
        """The type of the body and the handler, for each kind of message."""

    def step(self, seconds: float) -> None:
        """Handles the messages that arrive within `seconds`."""
        if self.store_writer.failure is not None:
            raise self.store_writer.failure
        for message in self.channel.receive(seconds):
            try:
                self._dispatch(message.sender, message.kind, message.body)
            except (KeyError, TypeError, ValueError) as error:
                self.report_bad_message(message.kind, str(error))
        self._drain_readers()
        self._drain_store_writer()
        if not self.stopping:
            self._assign_rollouts()
        running = sum(slot.request is not None for slot in self.slots.values())
        self.store_writer.demand = (len(self.slots), running, len(self.queue))
        if self.run.rollout.mode == "lockstep":
            self._barrier()

    def _dispatch(self, peer: bytes, kind: str, body: dict[str, Any]) -> None:
        if kind not in self._handlers:
            raise ValueError("unknown kind; do all hosts have the same jaxlab?")
        body_type, handler = self._handlers[kind]
        if missing := body_type.__required_keys__ - body.keys():
            raise ValueError(f"it lacks {', '.join(sorted(missing))}")
        handler(peer, body)

    def report_bad_message(self, kind: str, error: str) -> None:
        """Logs an event, and warns of the first bad message of each kind."""
        self.log_event("bad_message", message=kind, error=error)
        if kind not in self._bad_kinds:
            self._bad_kinds.add(kind)
            self.log_lines.append(f"warning: ignored a message ({kind}): {error}")

    def log_event(self, kind: str, **body: object) -> None:
        """Queues an event for the store's event table."""
        self.store_writer.inbox.put(("note", (kind, body)))

    def stop(self) -> None:
        """Sends "stop" to every process; late starters get it on their heartbeat."""
        self.stopping = True
        for peer in (*self._peers.values(), *(s.peer for s in self.slots.values())):
            self.channel.send("stop", {}, peer)

    # ---------------------------------------------------------- environments

    def _on_free(self, peer: bytes, body: protocol.Free) -> None:
        slot = self._slot(peer, body["slot"])
        slot.waiting = True
        if slot.request is not None:
            self._send_rollout(slot)  # the slot has not received it yet

    def _on_act(self, peer: bytes, body: protocol.Act) -> None:
        slot = self._slot(peer, body["slot"])
        request = slot.request
        is_current = request is not None and request.rollout == body["rollout"]
        if request is not None and is_current:
            slot.frame = Frame(request, body["image"], body["text"], body["t"], None)
        # A monitoring rollout measures the policy, so the user takes no part in it.
        is_playable = is_current and not is_monitoring_rollout(body["rollout"])
        if is_playable and body["slot"] in self.manual_slots:
            self.manual_slots[body["slot"]] = peer, body
        else:
            self._route_request(peer, body)

    def _route_request(self, peer: bytes, body: protocol.Act) -> None:
        if self.run.rollout.mode == "lockstep":
            self._held[body["slot"]] = (peer, body)
        else:
            self._send(self.router.submit(peer, body))

    def _on_done(self, peer: bytes, body: protocol.Done) -> None:
        slot = self._slot(peer, body["slot"])
        rollout = int(body["rollout"])
        request = None
        if slot.request is not None and slot.request.rollout == rollout:
            request = slot.request
            slot.request = None
            self._held.pop(body["slot"], None)
        submission = _Submission(peer, rollout, request)
        if "blob" in body:
            try:
                self._accept(peer, body["blob"], decode(body["blob"]))
            except ValueError as error:
                self._reject(submission, error)
        # Each slot of a restarted host submits the whole spool.
        elif request or all(x.rollout != rollout for x in self._reads.values()):
            host = body["slot"].partition("/")[0]
            path = Path(self.run.out, "spool", host, f"{rollout}.trajectory")
            self._reads[self._readers.submit(_read_spooled, path)] = submission

    def _drain_readers(self) -> None:
        for read in [read for read in self._reads if read.done()]:
            submission = self._reads.pop(read)
            try:
                self._accept(submission.peer, *read.result())
            except FileNotFoundError as error:
                if submission.request is not None:  # otherwise it was stored meanwhile
                    self._reject(submission, error)
            except (OSError, ValueError) as error:
                self._reject(submission, error)

    def _accept(self, peer: bytes, blob: bytes, trajectory: Trajectory) -> None:
        self.env_crashes = 0
        self.router.cancel(trajectory.id)
        # A rollout that was requeued as lost may still arrive from a host's spool.
        self.queue = [t for t in self.queue if t.rollout != trajectory.id]
        if is_monitoring_rollout(trajectory.id):
            self.monitoring.record_result(
                trajectory.id, trajectory.task, float(trajectory.is_success)
            )
            self.channel.send("stored", protocol.Stored(rollout=trajectory.id), peer)
        else:
            # The host keeps its copy until "stored", which follows the commit.
            self.store_writer.inbox.put(("done", (peer, blob, trajectory)))

    def _reject(self, submission: _Submission, error: Exception) -> None:
        """Reports an unreadable trajectory, and treats it as a crash."""
        peer, rollout, request = submission
        self.log_lines.append(f"rollout {rollout} cannot be stored: {error}")
        self.env_crashes += 1
        self.last_env_error = str(error)
        if request is not None:
            self._mark_lost(request, str(error))
        self.log_event("bad_message", message="done", error=repr(error))
        if not isinstance(error, OSError):  # a failed read does not prove it corrupt
            self.channel.send("stored", protocol.Stored(rollout=rollout), peer)

    def _on_died(self, peer: bytes, body: protocol.Died) -> None:
        self.env_crashes = self.env_crashes + 1
        self.last_env_error = str(body["error"])
        slot = self.slots.get(body["slot"])
        request = slot.request if slot is not None else None
        if slot is None or request is None:
            self.log_event("environment_died", slot=body["slot"], error=body["error"])
        elif request.rollout == body["rollout"]:
            slot.request = None
            self._held.pop(body["slot"], None)
            self._mark_lost(request, body["error"])

    def _mark_lost(self, request: RolloutRequest, error: str) -> None:
        self.router.cancel(request.rollout)
        if request.rollout in self.watched:
            self.watched[request.rollout] = error
        if is_monitoring_rollout(request.rollout):
            self.monitoring.record_result(request.rollout)
        else:
            self.store_writer.inbox.put(("died", (request, error)))

    def _slot(self, peer: bytes, name: str) -> SlotState:
        slot = self.slots.setdefault(name, SlotState(peer))
        slot.peer = peer
        return slot

    def _assign_rollouts(self) -> None:
        free = [x for x in self.slots.items() if x[1].waiting and x[1].request is None]
        for (name, slot), request in zip(free, list(self.queue), strict=False):
            self.queue.remove(request)
            slot.request = request
            if not is_monitoring_rollout(request.rollout):
                self.store_writer.inbox.put(("begun", (request.rollout, name)))
            self._send_rollout(slot)

    def _send_rollout(self, slot: SlotState) -> None:
        assert slot.request is not None
        # Outdated workers keep serving while others load, but not the groups that
        # started since: those were admitted as if their actions had the new version.
        lag = min(self.run.rollout.max_lag, slot.request.group < self._first_group)
        min_version = max(self.version - lag, 0)
        if is_monitoring_rollout(slot.request.rollout):
            min_version = NO_WEIGHTS
        body = protocol.Run(**slot.request._asdict(), least=min_version)
        slot.waiting = False
        self.channel.send("run", body, slot.peer)

    def _barrier(self) -> None:
        """Releases the held requests once every running environment has sent one."""
        running = sum(slot.request is not None for slot in self.slots.values())
        if self._held and len(self._held) >= running:
            held = self._held
            self._held = {}
            for peer, body in held.values():
                self._send(self.router.submit(peer, body))

    # --------------------------------------------------------------- workers

    def _on_serve(self, peer: bytes, body: protocol.Serve) -> None:
        self._peers[body["name"]] = peer
        self._deadlines.record(body["name"], "starting")
        self._send(self.router.add_worker(body["name"], peer))

    def _on_acted(self, peer: bytes, body: protocol.Acted) -> None:
        self.num_actions += 1
        for slot in self.slots.values():
            frame = slot.frame
            if frame is not None and frame.request.rollout == body["rollout"]:
                slot.frame = frame._replace(action=body["action"])
        self._send(self.router.complete(body["name"], body))
        self._record_message(body["name"], peer, "sampling")

    def _on_loaded(self, peer: bytes, body: protocol.Loaded) -> None:
        self._send(self.router.on_loaded(body["name"], body["version"]))
        has_compiled = body["version"] > NO_WEIGHTS
        finished = "loading or compiling" if has_compiled else None
        self._record_message(body["name"], peer, finished)

    def _on_beat(self, peer: bytes, body: protocol.Beat) -> None:
        name = body["name"]
        self._peers[name] = peer
        self._record_message(name, peer)
        if name.startswith("host"):
            self.hosts.update(name, body["totals"])
        elif name.startswith("worker"):
            self.workers.update(name, body["totals"])
        self.channel.send("stop" if self.stopping else "beat", {}, peer)

    def _on_trained(self, peer: bytes, body: protocol.Trained) -> None:
        self.trainer_reports.append(body)

    def _on_trial(self, peer: bytes, body: protocol.Weights) -> None:
        """Starts monitoring rollouts with weights offered during behavior cloning."""
        if self.version >= 0:
            return
        requests = self.monitoring.start_round()
        if requests:  # the steps of cloning count up to -1
            self.monitoring.cloning_steps = body["step"] + self.run.cloning.updates + 1
        # Also publish if no worker serves: the round's weights may have been pruned.
        if requests or not self.router.num_serving():
            self._send(self.router.publish(ModelVersion(**body)))
        self.queue += requests

    def _on_line(self, peer: bytes, body: protocol.Line) -> None:
        self.log_lines.append(str(body["line"]))

    def _on_finished(self, peer: bytes, body: protocol.Empty) -> None:
        self.finished = True

    def _send(self, outgoing: list[OutgoingMessage]) -> None:
        for peer, kind, body in outgoing:
            self.channel.send(kind, body, peer)

    # ---------------------------------------------------------- user commands

    def pause(self, task: str, paused: bool) -> None:
        """Pauses or resumes the scheduling of a task."""
        self.store_writer.inbox.put(("pause", (task, paused)))

    def take_over(self, slot: str) -> None:
        """Gives the user control of a slot, starting with its next action.

        Manual actions are recorded with version -1. In lockstep mode the other
        environments wait for the user.
        """
        self.manual_slots.setdefault(slot, None)

    def release(self, slot: str) -> None:
        """Returns control of a slot to the policy."""
        pending = self.manual_slots.pop(slot, None)
        if pending is not None:
            self._route_request(*pending)

    def act(self, slot: str, tokens: np.ndarray, action: Action | Gesture) -> None:
        """Answers a slot's pending request with the user's action.

        `tokens` is the policy's int32 encoding of `action`.
        """
        pending = self.manual_slots[slot]
        assert pending is not None
        self.manual_slots[slot] = None
        peer, body = pending
        # As in a demonstration, NaN gives the step an importance weight of 1.
        unknown = np.full(len(tokens), np.nan, np.float32)
        response: protocol.Acted = {
            "name": "",
            "rollout": body["rollout"],
            "t": body["t"],
            "tokens": tokens,
            "logp": unknown,
            "entropy": unknown,
            "version": -1,
            "worker": -1,
            "action": pack_action(action),
        }
        self.channel.send("acted", response, peer)

    # --------------------------------------------- store writer and supervisor

    def _drain_store_writer(self) -> None:
        while not self.store_writer.outbox.empty():
            kind, item = self.store_writer.outbox.get()
            if kind == "tickets":
                self.queue += item[1]
                if item[0] == self.version and item[1]:
                    self._first_group = min(self._first_group, item[1][0].group)
            elif kind == "version":
                if self.version < 0:  # RL starts: drop the monitoring rollouts
                    self.queue = [
                        t for t in self.queue if not is_monitoring_rollout(t.rollout)
                    ]
                self.version = item.version
                self._first_group = math.inf
                self._send(self.router.publish(item))
            elif kind == "paused":
                if item and item != self.paused:
                    self.log_lines.append(
                        f"paused tasks: {', '.join(sorted(item))}; they start no "
                        "rollouts until you resume them in the dashboard"
                    )
                self.paused = item
            elif kind == "line":
                self.log_lines.append(item)
            elif kind == "stored":
                peer, trajectory, new = item
                self.channel.send(
                    "stored", protocol.Stored(rollout=trajectory.id), peer
                )
                if trajectory.id in self.watched:
                    self.watched[trajectory.id] = trajectory
                if new:
                    self.stored.append(trajectory)

    def check_deadlines(self, seconds: float, running: Sequence[str]) -> list[str]:
        """Advances the processes' deadlines by `seconds`; returns the names to restart.

        `running` has the names of the running processes. If a rollout worker is
        overdue, its requests go to the other workers until it sends a message again.
        """
        activities: dict[str, Activity] = {x: self._find_activity(x) for x in running}
        expired = []
        for name, text, has_expired in self._deadlines.advance(seconds, activities):
            self.log_event("process_overdue", name=name, expired=has_expired)
            self._send(self.router.remove_worker(name))
            if has_expired:
                expired.append(name)
                text += "; killing it"
            self.log_lines.append(text)
        return expired

    def _find_activity(self, name: str) -> Activity:
        if not name.startswith("worker"):
            return "running"
        worker = self.router.workers.get(name)
        if worker is None:
            return "starting"
        is_loading = worker.loading is not None and not worker.in_flight
        return "loading or compiling" if is_loading else "sampling"

    def _probe(self, name: str) -> bool:
        """Returns False if a process had a connection, and has lost it."""
        peer = self._peers.get(name)
        return peer is None or self.channel.send("beat", {}, peer)

    def _record_message(
        self, name: str, peer: bytes, finished: Activity | None = None
    ) -> None:
        if self._deadlines.record(name, finished):
            self.log_lines.append(f"{name} responds again")
            if name.startswith("worker"):
                self._send(self.router.add_worker(name, peer))

    def on_process_exit(self, name: str) -> None:
        """Reassigns the work of a process that has exited."""
        self.log_event("process_ended", name=name)
        self._peers.pop(name, None)
        self._deadlines.record(name)  # its successor is timed from its own start
        if name.startswith("host"):
            self.hosts.retire(name)
            for slot in [s for s in self.slots if s.startswith(name + "/")]:
                request = self.slots.pop(slot).request
                if slot in self.manual_slots:  # the user keeps its successor
                    self.manual_slots[slot] = None
                if request is not None:
                    self._mark_lost(request, f"{name} ended")
            self._held = {k: v for k, v in self._held.items() if k in self.slots}
        elif name.startswith("worker"):
            self.workers.retire(name)
            self._send(self.router.remove_worker(name))

    def slot_seconds(self) -> dict[str, float]:
        """Returns the slot-seconds spent in each state; the remainder is "down"."""
        total = self.hosts.total()
        slots = self.run.envs.hosts * self.run.envs.slots
        seconds = {state: total.get(state, 0.0) for state in SLOT_STATES}
        wall = (time.monotonic() - self._start_time) * slots
        seconds["down"] = max(wall - sum(seconds.values()) + seconds["down"], 0.0)
        return seconds


def _read_spooled(path: Path) -> tuple[bytes, Trajectory]:
    blob = path.read_bytes()
    return blob, decode(blob)
