"""Lets the user play the rollouts of one of a run's environments."""

import time
from collections.abc import Mapping
from typing import Any

import numpy as np

from jaxlab.rl.data_manager.trajectory import Trajectory
from jaxlab.rl.envs.elements import extract_instruction
from jaxlab.rl.recording import views
from jaxlab.rl.recording.encoding import Encoder
from jaxlab.rl.recording.views import Attempt
from jaxlab.rl.runtime.coordinator import Coordinator

IDLE_TIMEOUT_S = 120.0
"""The environment is released after this long without a command."""
ABSENCE_TIMEOUT_S = 15.0
"""It is released sooner if the page is closed; an open one requests its state often."""


class TakeOver:
    """The `Player` of an environment slot; only the main loop may use it."""

    def __init__(self, slot: str, coordinator: Coordinator, encoder: Encoder) -> None:
        self.slot = slot
        self.coordinator = coordinator
        self.encoder = encoder
        self.attempt: Attempt | None = None
        """None until the environment requests an action."""
        self._rollout = -1
        self._last_command = self._last_visit = 0.0

    @property
    def is_active(self) -> bool:
        """Whether the user controls the slot."""
        return self.slot in self.coordinator.manual_slots

    def describe(self) -> dict[str, Any]:
        """Returns the page's state, and records that the page is open."""
        self._last_visit = time.monotonic()
        problem = views.describe_problem(self.attempt, self.encoder)
        return {"slot": self.slot, "is_active": self.is_active, "problem": problem}

    def apply(self, command: Mapping[str, Any]) -> None:
        """Follows a command, or raises ValueError with a message for the user."""
        self._last_command = self._last_visit = time.monotonic()
        match command:
            case {"do": "take"}:
                self.coordinator.take_over(self.slot)
            case {"do": "quit"}:
                self._release()
            case {"do": "next"}:
                self._forget_attempt()
            case {"do": "act", "action": dict(fields)}:
                self._act(fields)
            case _:
                raise ValueError("a command needs do: take, act, next or quit")

    def _act(self, fields: Mapping[str, Any]) -> None:
        attempt = self.attempt
        is_pending = self.coordinator.manual_slots.get(self.slot) is not None
        if attempt is None or not attempt.awaits_action or not is_pending:
            raise ValueError("the environment is not waiting for your action")
        tokens, fields = self.encoder.encode_action(fields, attempt.observations[-1])
        self.coordinator.act(self.slot, tokens, self.encoder.policy.action(tokens))
        attempt.actions.append(fields)

    def update(self) -> None:
        """Follows the environment, and releases it if the user has left."""
        now = time.monotonic()
        is_idle = now - self._last_command > IDLE_TIMEOUT_S
        if is_idle or now - self._last_visit > ABSENCE_TIMEOUT_S:
            self._release()
        attempt = self.attempt
        result = self.coordinator.watched.get(self._rollout)
        if attempt is None or result is None:
            self._read_request()
        elif not attempt.outcome:  # it then stays until the user goes to the next one
            _conclude(attempt, result)

    def _read_request(self) -> None:
        """Shows the observation for which the environment requests an action."""
        pending = self.coordinator.manual_slots.get(self.slot)
        request = None if pending is None else self.coordinator.slots[self.slot].request
        if pending is None or request is None:
            return
        body = pending[1]
        attempt = self.attempt
        if body["rollout"] != request.rollout:
            return  # a late repetition of an answered request
        if attempt is not None and request.rollout != self._rollout:
            return  # the last rollout's result comes first
        # The policy may have been answering a request when the user took over.
        step = -1 if attempt is None else body["t"] - attempt.first_step
        if attempt is None or not 0 <= step <= len(attempt.actions):
            attempt = Attempt(request.task, request.seed, request.cap, body["t"])
            self.attempt = attempt
            self._rollout = request.rollout
            self.coordinator.watched[request.rollout] = None
        if body["t"] == attempt.first_step + len(attempt.observations):
            image = np.asarray(body["image"])
            attempt.observations.append({"image": image, "text": body["text"]})

    def _forget_attempt(self) -> None:
        self.coordinator.watched.pop(self._rollout, None)
        self.attempt = None

    def _release(self) -> None:
        self.coordinator.release(self.slot)
        self._forget_attempt()


def _conclude(attempt: Attempt, result: Trajectory | str) -> None:
    """Records a rollout's trajectory, or the error by which it was lost."""
    if isinstance(result, str):
        attempt.outcome = "crashed"
        attempt.message = f"The episode was lost: {result}"
        return
    # A trajectory has no page after its last action, and the one before would mislead.
    instruction = extract_instruction(attempt.observations[-1]["text"])
    attempt.observations.append({"image": result.final, "text": instruction})
    attempt.outcome = "solved" if result.is_success else "failed"
    if result.is_success:
        attempt.message = "Solved. The episode is in the experience pool."
    elif result.truncated:
        attempt.message = f"Not solved within the limit of {result.length} actions."
    else:
        attempt.message = f"Not solved: the reward is {result.reward:.2f}."
