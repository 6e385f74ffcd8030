"""The bodies of the messages between a run's processes and its coordinator.

Each docstring begins with the kind of the message.
"""

from typing import Any, NotRequired, TypedDict

import numpy as np

from jaxlab.rl.messages import Screenshot


class Empty(TypedDict):
    """`stop`, the trainer's `finished`, and the coordinator's answer to a `beat`."""


class Free(TypedDict):
    """`free`: a slot requests a rollout."""

    slot: str


class Run(TypedDict):
    """`run`: a `RolloutRequest` for a slot."""

    rollout: int
    group: int
    task: str
    seed: int
    cap: int
    probe: bool
    least: int
    """The oldest version of the weights that may act."""


class Act(TypedDict):
    """`act`: a slot requests an action; it is passed on to a worker."""

    slot: str
    rollout: int
    t: int
    image: Screenshot
    instruction: np.ndarray
    text: str
    least: int
    before: NotRequired[list[tuple[Screenshot | None, np.ndarray]]]
    """The screenshots and action tokens of the history, oldest first; None: a
    screenshot that the policy no longer sees."""


class Acted(TypedDict):
    """`acted`: an action; it is passed on to the slot. See `Step` for the fields."""

    name: str
    """The worker; empty if the user acted."""
    rollout: int
    t: int
    tokens: np.ndarray
    logp: np.ndarray
    entropy: np.ndarray
    temperature: NotRequired[float]
    version: int
    worker: int
    action: dict[str, Any]


class Done(TypedDict):
    """`done`: a slot has finished a rollout."""

    slot: str
    rollout: int
    blob: NotRequired[bytes]
    """Absent if it is large; the coordinator then reads it from the host's spool."""


class Stored(TypedDict):
    """`stored`: a host may delete a rollout from its spool."""

    rollout: int


class Died(TypedDict):
    """`died`: an environment has crashed or hung."""

    slot: str
    rollout: int
    error: str


class Serve(TypedDict):
    """`serve`: a worker has started or reconnected."""

    name: str


class Weights(TypedDict):
    """`load`, and `trial` from behavior cloning: a `ModelVersion` for the workers."""

    version: int
    step: int
    path: str
    sha256: str


class Loaded(TypedDict):
    """`loaded`: a worker's version after a "load"."""

    name: str
    version: int


class Beat(TypedDict):
    """`beat`: a process is alive."""

    name: str
    totals: dict[str, float]
    """Its counters since it started."""


class Trained(TypedDict):
    """`trained`: the trainer's progress; behavior cloning has negative steps."""

    step: int
    resumed: NotRequired[bool]
    shown: NotRequired[int]
    """Demonstrations collected so far."""
    expert: NotRequired[dict[str, float]]
    """Their success rates, by task."""
    imitation: NotRequired[dict[str, float]]
    """The metrics of behavior cloning."""
    env_steps: NotRequired[int]
    version: NotRequired[int]
    metrics: NotRequired[dict[str, float]]
    figures: NotRequired[dict[str, float]]
    """The size, staleness, reward and duration of an update."""


class Line(TypedDict):
    """`line`: a message for the user."""

    line: str
