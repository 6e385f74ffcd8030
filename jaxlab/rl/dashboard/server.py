"""A run's web dashboard: live environments, episode replay and manual control.

    jaxlab train gui_pix --dashboard-port 0     # prints the address

The user can pause tasks and take over an environment. Manual actions pass through the
policy's action tokens, and a success joins the experience pool with source `human`.

The server runs on its own thread with its own store connection, and never touches the
coordinator. `Dashboard.tick`, in the main loop, takes snapshots and applies commands.
"""

import contextlib
import functools
import queue
import secrets
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from jaxlab.rl.config import Envs, RLRun
from jaxlab.rl.dashboard.manual import encode_manual_action, parse_manual_action
from jaxlab.rl.dashboard.metrics import RunStats, progress_summary
from jaxlab.rl.dashboard.routes import DashboardApp
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.envs.action_conversion import to_display_action, unpack_action
from jaxlab.rl.envs.api import ARGUMENTS, KEYS, MAX_FIELDS
from jaxlab.rl.evaluation.render import action_points, describe_action
from jaxlab.rl.messages import Screenshot
from jaxlab.rl.runtime.coordinator import Coordinator
from jaxlab.system import web

SNAPSHOT_INTERVAL_S = 0.1
IDLE_TIMEOUT_S = 120.0
"""A manually controlled environment is released after this long without an action."""


class SlotSnapshot(NamedTuple):
    """A snapshot of one environment slot."""

    task: str
    seed: int
    text: str
    """the instruction, or the serialized page"""
    t: int
    """actions so far"""
    action: str
    """description of the latest action; empty while it is pending"""
    image: Screenshot | None
    """uint8 [height, width, 3]"""
    taken: bool
    """whether the user controls it"""
    asking: bool
    """whether it is waiting for the user's action"""
    rollout: int
    """rollout id; negative for monitoring rollouts"""
    places: tuple[tuple[float, float], ...] = ()
    """coordinates of the latest action, normalized to [0, 1]"""
    rejection: str = ""
    """the reason why the user's action for this step was not taken, if so"""


class Snapshot(NamedTuple):
    """An immutable snapshot of everything that the dashboard displays."""

    slots: dict[str, SlotSnapshot]
    tasks: list[dict[str, Any]]
    stats: dict[str, float]
    actions: dict[str, Any]
    """the action space: kinds with their arguments, keys and words"""
    progress: dict[str, Any] = {}
    """see `metrics.progress_summary`"""


class Dashboard:
    """The state that the main loop and the web server share."""

    def __init__(self, run: RLRun, token: str, port: int) -> None:
        self.run = run
        self.token = token
        self.port = port
        self.commands: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        self.snapshot = Snapshot({}, [], {}, {})
        self.space, self._vocabulary = _probe_env(run.envs)
        self._last_snapshot = 0.0
        self._last_action: dict[str, float] = {}
        self._rejections: dict[str, tuple[int, int, str]] = {}
        """The rollout, step and reason of each slot's latest rejected action."""

    @property
    def address(self) -> str:
        """The URL, including the access token."""
        return web.format_url(self.port, self.token)

    @property
    def vocabulary(self) -> tuple[str, ...]:
        """The words that can be typed."""
        return self._vocabulary

    def tick(self, coordinator: Coordinator, stats: RunStats | None = None) -> None:
        """Applies the queued commands and refreshes the snapshot."""
        while True:
            try:
                command = self.commands.get_nowait()
            except queue.Empty:
                break
            self._apply(coordinator, command)
        now = time.monotonic()
        for slot, last_action in list(self._last_action.items()):
            if now - last_action > IDLE_TIMEOUT_S:
                self._apply(coordinator, {"do": "release", "slot": slot})
        if now - self._last_snapshot >= SNAPSHOT_INTERVAL_S:
            self._last_snapshot = now
            progress = {} if stats is None else progress_summary(coordinator, stats)
            self.snapshot = self._take_snapshot(coordinator)._replace(progress=progress)

    def _apply(self, coordinator: Coordinator, command: dict[str, Any]) -> None:
        kind = command["do"]
        slot = command.get("slot", "")
        if kind == "pause":
            coordinator.pause(command["task"], command["paused"])
        elif kind == "take" and slot in coordinator.slots:
            coordinator.take_over(slot)
            self._last_action[slot] = time.monotonic()
        elif kind == "release":
            coordinator.release(slot)
            self._last_action.pop(slot, None)
        elif kind == "act" and slot in self._last_action:
            self._last_action[slot] = time.monotonic()
            self._act(coordinator, command)

    def _act(self, coordinator: Coordinator, command: dict[str, Any]) -> None:
        slot = coordinator.slots.get(command["slot"])
        if slot is None or slot.frame is None or slot.frame.t != command["t"]:
            return  # the screen has changed since
        action = command["action"]
        observation = {"text": slot.frame.text, "image": np.asarray(slot.frame.image)}
        words = self.vocabulary
        try:
            if "text" in command:
                fields = {"kind": "type", "element": action.element}
                fields["text"] = command["text"]
                action = parse_manual_action(fields, slot.frame.text, words)
            tokens = encode_manual_action(
                self.policy, action, observation, words, self.run.envs
            )
        except ValueError as error:  # must not end the run
            coordinator.log_lines.append(f"ignored a dashboard action: {error}")
            self._rejections[command["slot"]] = (
                command["rollout"],
                slot.frame.t,
                str(error),
            )
            return
        action = self.policy.action(tokens)
        coordinator.act(
            command["slot"], command["rollout"], command["t"], tokens, action
        )

    @functools.cached_property
    def policy(self) -> Any:
        """The policy, used to encode and decode actions."""
        return self.run.policy.build(self.space)

    def _take_snapshot(self, coordinator: Coordinator) -> Snapshot:
        slots = {}
        words = self.vocabulary
        for name, slot in sorted(coordinator.slots.items()):
            request = slot.request
            frame = slot.frame
            if frame is None:
                continue
            action = None
            if frame.action is not None:
                decoded = unpack_action(frame.action)
                # Only the size matters, so the screenshot stays compressed.
                blank = np.broadcast_to(np.uint8(0), frame.image.shape)
                action = to_display_action(decoded, frame.text, blank, words)
            rollout = -1 if request is None else request.rollout
            rejected = self._rejections.get(name, (-1, -1, ""))
            slots[name] = SlotSnapshot(
                "" if request is None else request.task,
                -1 if request is None else request.seed,
                frame.text,
                frame.t,
                "" if action is None else describe_action(action, frame.text, words),
                frame.image,
                name in coordinator.manual_slots,
                coordinator.manual_slots.get(name) is not None,
                rollout,
                () if action is None else action_points(action, frame.text),
                rejected[2] if rejected[:2] == (rollout, frame.t) else "",
            )
        tasks = [
            {"task": task, "paused": task in coordinator.paused}
            for task in self.run.envs.tasks
        ]
        values = {f"env_{k}": v for k, v in coordinator.slot_seconds().items()}
        values |= {"version": coordinator.version}
        return Snapshot(slots, tasks, values, self._action_space)

    @functools.cached_property
    def _action_space(self) -> dict[str, Any]:
        return {
            "kinds": {kind.name: list(names) for kind, names in ARGUMENTS.items()},
            "keys": list(KEYS),
            "fields": MAX_FIELDS,
            "words": list(self.vocabulary),
        }


@contextlib.contextmanager
def serve(run: RLRun) -> Iterator[Dashboard]:
    """Serves the dashboard on `run.dashboard_port`; the main loop calls its `tick`.

    Raises ConfigError if the port is in use, or the extra `web` is not installed.
    """
    listener = web.listen(run.dashboard_port or 0)
    dashboard = Dashboard(run, secrets.token_urlsafe(24), listener.getsockname()[1])
    with web.serve_in_thread(DashboardApp(dashboard).build(), listener):
        yield dashboard


def _probe_env(envs: Envs) -> tuple[Any, tuple[str, ...]]:
    """Returns the observation space and typing vocabulary (numbers if it has none)."""
    with contextlib.closing(make_env(envs)) as env:
        vocab_size = int(env.action_space["token"].n)
        words = getattr(env.unwrapped, "vocabulary", map(str, range(vocab_size)))
        return env.observation_space, tuple(words)
