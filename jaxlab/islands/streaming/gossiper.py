"""Runs the planner's actions on the weights, and returns their results to it.

The planner holds no arrays. It lists actions, such as encoding a fragment, which are
dispatched here. Their results are read one step later, so that the training loop does
not wait for the devices.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxlab.islands.streaming import actions, outer_rates
from jaxlab.islands.streaming.messages import Close, GossipMessage, encode_message
from jaxlab.islands.streaming.neighbors import Neighbors
from jaxlab.islands.streaming.plan import Outcome, Plan
from jaxlab.islands.streaming.planner import Planner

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

    def __init__(
        self, planner: Planner, run: RunActions, inner_momentum: float = 0.0
    ) -> None:
        """`inner_momentum` is the decay rate of the optimizer's first moment."""
        self.planner = planner
        self._run = run
        self._lookahead = outer_rates.choose_lookahead(inner_momentum)
        self._has_remembered = False
        """Whether the previous `run` ended by copying the parameters."""
        self._results: list[tuple[actions.Action, Any]] = []
        """The previous plan's actions, each with its result on the devices."""

    def plan(
        self,
        step: int,
        neighbors: Neighbors,
        inbox: Sequence[tuple[str, GossipMessage]],
        room: Mapping[str, int],
        budget: int,
    ) -> Plan:
        """Plans the work after a step; see `Planner.make_plan`. Call `run` next."""
        for action, result in self._results:
            if isinstance(action, actions.Exchange | actions.TakeEstimate):
                *checks, distance = np.asarray(result).tolist()
                is_same, is_plausible, is_further = map(bool, checks)
                outcome = Outcome(is_same, is_plausible, is_further, distance)
                self.planner.record_outcome(action.slot, action.fragment, outcome)
            elif isinstance(action, actions.MeasureNorm):
                self.planner.record_norm(float(result))
        return self.planner.make_plan(step, neighbors, inbox, room, budget)

    def run(self, plan: Plan, state: Any) -> tuple[Any, list[Outgoing]]:
        """Dispatches a plan; returns the new state and the messages to send."""
        # An island that is alone has no outer momentum, and keeps its optimizer's.
        lookahead = self._lookahead if self.planner.fragments.has_gain else 0.0
        # Removing momentum needs the optimizer's update, which is the change of the
        # parameters between the end of one call and the start of the next.
        before = []
        if self._has_remembered:
            before.append(actions.RemoveMomentum(lookahead))
        work = [*before, *plan.actions]
        self._has_remembered = lookahead != 0
        if self._has_remembered:
            work.append(actions.Remember())

        results = []
        if work:
            state, results = self._run(state, work)
        # The plan refers to results by the indices of its own actions.
        results = results[len(before) :]
        self._results = list(zip(plan.actions, results, strict=False))
        outgoing = []
        for peer, message, index in plan.sends:
            payload = None if index is None else results[index]
            encode = partial(_encode_with_payload, message, payload)
            outgoing.append(Outgoing(peer, encode, isinstance(message, Close)))
        return state, outgoing


def _encode_with_payload(message: Any, payload: jax.Array | None) -> bytes:
    if payload is not None:
        message = message._replace(payload=np.asarray(payload).tobytes())
    return encode_message(message)
