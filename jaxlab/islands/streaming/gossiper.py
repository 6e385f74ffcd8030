"""Connects the planner to the arrays, without waiting for the devices."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxlab.islands.streaming import actions
from jaxlab.islands.streaming.messages import Close, GossipMessage, encode_message
from jaxlab.islands.streaming.neighbors import Neighbors
from jaxlab.islands.streaming.planner import Plan, Planner

RunActions = Callable[[Any, list[actions.Action]], tuple[Any, list[jax.Array | None]]]
"""Maps a train state and actions to the new state, and to each action's result."""


class Outgoing(NamedTuple):
    """A message whose payload may still be on its way from the devices."""

    peer: str
    encode: Callable[[], bytes]
    """Waits for the payload, and returns the message."""
    replaces: bool
    """Whether the messages that are still queued for this peer can be dropped."""


class Gossiper:
    """Plans and dispatches an island's exchanges between two steps."""

    def __init__(self, planner: Planner, run: RunActions) -> None:
        self.planner = planner
        self._run = run
        self._outcomes: list[tuple[int, int, Any]] = []
        """The last plan's, with slot and fragment; read a step late, when ready."""

    def advance(
        self,
        step: int,
        state: Any,
        neighbors: Neighbors,
        inbox: Sequence[tuple[str, GossipMessage]],
        room: Mapping[str, int],
        budget: int,
    ) -> tuple[Any, Plan, list[Outgoing]]:
        """Returns the new state, its plan and the messages; see `Planner.plan`."""
        for slot, fragment, outcome in self._outcomes:
            is_same, is_plausible, distance = np.asarray(outcome).tolist()
            self.planner.record_outcome(
                slot, fragment, bool(is_same), bool(is_plausible), distance
            )
        plan = self.planner.plan(step, neighbors, inbox, room, budget)
        state, results = self._run(state, plan.actions) if plan.actions else (state, [])
        self._outcomes = [
            (action.slot, action.fragment, result)
            for action, result in zip(plan.actions, results, strict=True)
            if isinstance(action, actions.Exchange | actions.TakeEstimate)
        ]
        outgoing = []
        for peer, message, index in plan.sends:
            payload = None if index is None else results[index]
            encode = partial(_encode_with_payload, message, payload)
            outgoing.append(Outgoing(peer, encode, isinstance(message, Close)))
        return state, plan, outgoing


def _encode_with_payload(message: Any, payload: jax.Array | None) -> bytes:
    if payload is not None:
        message = message._replace(payload=np.asarray(payload).tobytes())
    return encode_message(message)
