"""The protocol by which islands agree on the final model, as a pure state machine.

An island that reaches the last step broadcasts its stage, and the others stop and wait.
Once none is training, no more can finish, so all see the same finishers. The one with
the lowest name serves its state until the others have fetched it and left.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from jaxlab.islands.transport.messages import BROADCAST, Outbox, Stage

TRAINING, WAITING, FINISHED, SERVING = range(4)
"""An island's stages at the end of training."""
BROADCAST_S = 0.5
SILENCE_S = 10.0
"""Time without an answer after which a peer is not waited for."""


class State(NamedTuple):
    """An island's stage, and those of its peers."""

    stage: int = TRAINING
    since: float = 0.0
    """Time at which the island stopped training."""
    last_sent: float = float("-inf")
    received: Mapping[str, tuple[int, float]] = {}
    """Each peer's latest stage, and its time of arrival."""


def set_stage(state: State, stage: int, now: float) -> State:
    """Changes this island's stage; the next `tick` broadcasts it."""
    if stage == state.stage:
        return state
    since = now if state.stage == TRAINING else state.since
    return State(stage, since, received=state.received)


def tick(state: State, now: float) -> tuple[State, Outbox]:
    """Repeats the stage of an island that has stopped training."""
    if state.stage == TRAINING or now - state.last_sent < BROADCAST_S:
        return state, []
    return state._replace(last_sent=now), [(BROADCAST, Stage(state.stage))]


def handle_packet(
    state: State, name: str, packet: Stage, now: float
) -> tuple[State, Outbox]:
    """Records a peer's stage. An island that trains answers, so that it is awaited."""
    state = state._replace(received={**state.received, name: (packet.stage, now)})
    answers = state.stage == TRAINING and packet.stage != TRAINING
    return state, [(name, Stage(TRAINING))] if answers else []


def remove_peer(state: State, name: str) -> State:
    """Forgets a peer that has left or died."""
    received = {k: v for k, v in state.received.items() if k != name}
    return state._replace(received=received)


def list_stages(state: State, peers: Collection[str], now: float) -> dict[str, int]:
    """Returns the stage of each of the live `peers`, except those that are silent.

    A peer is silent if `SILENCE_S` have passed both since its last answer and since
    this island stopped training. A peer that has not answered yet counts as TRAINING.
    """
    latest = {name: state.received.get(name, (TRAINING, 0.0)) for name in peers}
    return {
        name: stage
        for name, (stage, time) in latest.items()
        if now - max(time, state.since) < SILENCE_S
    }


def choose_source(stages: Mapping[str, int], is_overdue: bool = False) -> str | None:
    """Returns the island whose model is final, or None if that is not decided.

    `stages` includes this island. With `is_overdue`, peers that train are not awaited.
    """
    if serving := [name for name, stage in stages.items() if stage == SERVING]:
        return min(serving)
    if TRAINING in stages.values() and not is_overdue:
        return None
    return min((k for k, stage in stages.items() if stage == FINISHED), default=None)
