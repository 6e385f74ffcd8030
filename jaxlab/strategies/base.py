"""The interfaces of a training strategy, and plain data parallelism.

A `Strategy` decides how the replicas within one program train. A `PeerSync` connects
the program to other jobs that train the same model.
"""

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, runtime_checkable

import chex
import jax
import numpy as np
import optax

from jaxlab.core.state import State
from jaxlab.core.step import Gradient, train_step
from jaxlab.data import Batch
from jaxlab.storage import AnyPath
from jaxlab.system.logs import Sink

StepFn = Callable[[State, Batch], tuple[State, dict[str, jax.Array]]]
EvalFn = Callable[..., tuple[jax.Array, ...]]
Restore = Callable[[], tuple[State, int] | None]
"""Returns the latest state in the run folder and its step, or None."""
WriteScalars = Callable[[int, Mapping[str, float]], object]
"""Writes the metrics of a step."""


def accepts_counts[Method](make_step: Method) -> Method:
    """Declares that a `make_step` takes a `gradient` that also returns token counts.

    It marks the method, not the class, so that a subclass's own `make_step` does not
    inherit the declaration and still receives the pair (gradient, loss).
    """
    make_step.accepts_counts = True  # pyright: ignore[reportAttributeAccessIssue]
    return make_step


@runtime_checkable
class PeerSync(Protocol):
    """Synchronizes this job with other jobs that train the same model."""

    @property
    def data_offset(self) -> float:
        """This job's offset into the training data, in epochs."""
        ...

    def initial_state(
        self, restore: Restore, snapshots: AnyPath, /
    ) -> tuple[State, int] | None:
        """Returns the state and step to start from; None: initialize a new state.

        `restore` also finds a peer's state that is written to the folder `snapshots`.
        """

    def sync(
        self, step: int, state: State, write: WriteScalars, final: bool, /
    ) -> State:
        """Returns the state to continue with after a step; may donate `state`."""
        ...


@runtime_checkable
class SharesClock(Protocol):
    """A `PeerSync` whose `sync` may move the state forward to its peers' step."""

    def current_step(self) -> int:
        """Returns the step of the state that `sync` last returned."""
        ...


@runtime_checkable
class ObservesStart(Protocol):
    """A `PeerSync` that needs the state before the first step."""

    def observe_start(
        self,
        state: State,
        step: int | None,
        pause: Callable[[], contextlib.AbstractContextManager[Any]],
        /,
    ) -> None:
        """Takes the state, and its step if it was restored.

        Within `pause()`, a long wait does not count as a hang.
        """


class NoPeers:
    """The `PeerSync` of a job that trains alone."""

    data_offset = 0.0

    def initial_state(
        self, restore: Restore, snapshots: AnyPath
    ) -> tuple[State, int] | None:
        return restore()

    def sync(self, step: int, state: State, write: WriteScalars, final: bool) -> State:
        return state


@runtime_checkable
class ProgramSpec(Protocol):
    """The fields of `training.Program` that a strategy may read."""

    @property
    def run(self) -> Any:
        """The resolved `config.Run`."""

    @property
    def abstract(self) -> State:
        """Shapes and shardings of the train state."""
        ...

    @property
    def weight_shapes(self) -> chex.ArrayTree:
        """Shapes and shardings of one replica's weights."""
        ...


@runtime_checkable
class Strategy(Protocol):
    """Turns one replica's state and step into those of the full program.

    An optimizer config supplies one through its method `replicas`. Without that the
    strategy is `DataParallel`, which is also the base class to start from.
    """

    @property
    def tx(self) -> optax.GradientTransformation:
        """The optimizer of one replica."""
        ...

    @property
    def outer(self) -> dict[str, Any] | None:
        """Arguments of `optim.outer_step`; None if all devices train one model."""

    def replicate(self, state: State, /) -> State:
        """Builds the state of all replicas from that of one."""
        ...

    def replicate_shardings(self, shardings: State, /) -> State:
        """Builds the shardings of all replicas' state from those of one."""
        ...

    def resize(self, state: State, /, count: int) -> State:
        """Changes the number of replicas in a state."""
        ...

    def make_step(
        self, gradient: Gradient, shapes: State, manual: bool, /, **options: Any
    ) -> StepFn:
        """Builds the train step.

        Args:
            gradient: computes the gradient and the loss; see also `accepts_counts`.
            shapes: shapes of the state of all replicas.
            manual: `gradient` is a `shard_map` with manual collectives.
            options: keywords of `core.apply_gradient`.
        """
        ...

    def make_merge(self, shardings: chex.ArrayTree, /) -> Callable[..., chex.ArrayTree]:
        """Builds the function that merges all replicas' weights into one model."""
        ...

    def make_replica_eval(self, evaluate: EvalFn, /) -> EvalFn | None:
        """Maps `eval_step` over the replicas; None if there is one model."""

    def step_metrics(
        self, shapes: State, step: int, values: dict[str, np.ndarray], /
    ) -> dict[str, float]:
        """Returns the metrics of an exchange that ended this step, or {}."""
        ...

    def eval_metrics(self, sums: list[Any], /) -> dict[str, float]:
        """Reduces the results of `make_replica_eval` on each batch to metrics."""
        ...

    def open_peers(
        self,
        program: ProgramSpec,
        to_checkpoint: Callable[[State], State],
        description: dict[str, Any],
        log: Sink,
        /,
    ) -> contextlib.AbstractContextManager[PeerSync]:
        """Connects to other jobs that train the same model.

        Args:
            program: this job's program.
            to_checkpoint: selects the part of a state that checkpoints hold.
            description: the metadata of this job's checkpoints.
            log: receives messages for the user.
        """
        ...


@dataclass(frozen=True)
class DataParallel:
    """The `Strategy` in which all devices train one model."""

    tx: optax.GradientTransformation
    outer: dict[str, Any] | None = None

    def replicate(self, state: State) -> State:
        return state

    def replicate_shardings(self, shardings: State) -> State:
        return shardings

    def resize(self, state: State, count: int) -> State:
        return state

    @accepts_counts
    def make_step(
        self, gradient: Gradient, shapes: State, manual: bool, **options: Any
    ) -> StepFn:
        return partial(train_step, gradient=gradient, tx=self.tx, **options)

    def make_merge(self, shardings: chex.ArrayTree) -> Callable[..., chex.ArrayTree]:
        return lambda params: params

    def make_replica_eval(self, evaluate: EvalFn) -> EvalFn | None:
        return None

    def step_metrics(
        self, shapes: State, step: int, values: dict[str, np.ndarray]
    ) -> dict[str, float]:
        return {}

    def eval_metrics(self, sums: list[Any]) -> dict[str, float]:
        return {}

    def open_peers(self, *_: object) -> contextlib.AbstractContextManager[PeerSync]:
        return contextlib.nullcontext(NoPeers())
