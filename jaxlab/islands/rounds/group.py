"""Keeps an island on its group's model by exchanges in rounds, and by adoption."""

import tempfile
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from pathlib import Path
from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp

from jaxlab.checkpoint import shards
from jaxlab.checkpoint.leaves import leaf_types
from jaxlab.errors import UserError
from jaxlab.islands import bootstrap, clock
from jaxlab.islands.clock import Progress
from jaxlab.islands.finale import POLL_S, STATE_TIMEOUT_S, Finale
from jaxlab.islands.peers import SERVING, Peers
from jaxlab.islands.rounds.runner import ExchangeSpec, Runner
from jaxlab.system import logs
from jaxlab.system.files import write_bytes

logger = logs.get_logger(__name__)


class StateFormat(NamedTuple):
    """The part of a train state that islands copy from each other."""

    select: Callable[[Any], chex.ArrayTree]
    replace: Callable[[Any, chex.ArrayTree], Any]
    """Maps a state and a result of `select` to the state with that part replaced."""
    description: dict[str, Any]
    """Metadata to send along."""


class Group(Finale):
    """An island's side of its group, for any train state."""

    def __init__(
        self,
        peers: Peers,
        exchange: ExchangeSpec,
        progress: Progress,
        state_format: StateFormat,
        final_path: Path | None,
        log: logs.Sink,
    ) -> None:
        """Starts at `progress`; `final_path` keeps the final model for latecomers."""
        name = clock.island_name(progress.island)
        super().__init__(peers, name, final_path, exchange.inner_steps, log)
        self._peers = peers
        self._exchange = exchange
        self._format = state_format
        self._runner = Runner(peers, exchange, progress.step, logger.warning, progress)

    @property
    def runner(self) -> Runner:
        """The scheduler of the exchanges, with the clock and the statistics."""
        return self._runner

    @property
    def progress(self) -> Progress:
        """The clock and the lineage of the state that `sync` last returned."""
        assert self._runner.progress is not None
        return self._runner.progress

    def sync(self, step: int, state: Any, leave: bool = False) -> Any:
        """Returns the state to continue with after `step`; may donate `state`.

        The clock may skip ahead. When it reaches the end, the result is the group's
        final model. Then, or with `leave`, the island leaves the group.
        """
        if leave and step < self.progress.steps:
            return self._runner.advance(step, state, final=True)
        state = self._runner.advance(step, state)
        if (source := self._runner.take_fetch_request()) is not None:
            state = self._adopt_from(source, state)
        return self._conclude(state) if self._is_ending() else state

    def serialize(self) -> bytes:
        """Serializes the state between two steps; call it from another thread."""
        self._has_shared = True

        def copy(state: Any) -> tuple[chex.ArrayTree, Progress]:
            return jax.tree.map(jnp.copy, self._format.select(state)), self.progress

        return self._serialize(*self._runner.between_steps(copy))

    def close(self) -> None:
        """Leaves the group."""
        self._runner.close()

    def _publish(self, state: Any) -> None:
        data = self._serialize(self._format.select(state), self.progress)
        self._peers.share(lambda: data)
        self._poll_stages(SERVING)
        if self._final_path is not None and self._must_store():
            try:
                write_bytes(self._final_path, data)
            except OSError as error:
                self._warn(f"cannot write {self._final_path}: {error.strerror}")

    def _serve(self, state: Any) -> None:
        self._runner.serve(state)

    def _adopt_from(self, source: str, state: Any) -> Any:
        try:
            data = self._fetch(source, state)
            if data is None:
                raise UserError("it has left")
            with tempfile.TemporaryDirectory() as folder:
                (path := Path(folder, "state")).write_bytes(data)
                del data
                return self._adopt(path, state)
        except (UserError, OSError, ValueError) as error:
            self._warn(f"cannot take the state of island {source}: {error}")
            return state

    def _fetch(self, source: str, state: Any) -> bytes | None:
        """Downloads a state while serving `state`, which the source may be awaiting."""
        result: Future[bytes | None] = Future()

        def download() -> None:
            try:
                if self._network is None:
                    result.set_result(self._peers.fetch(STATE_TIMEOUT_S))
                else:
                    result.set_result(self._network.fetch_from(source, STATE_TIMEOUT_S))
            except Exception as error:
                result.set_exception(error)

        threading.Thread(target=download, name="fetch", daemon=True).start()
        while not wait([result], POLL_S).done:
            self._runner.serve(state)
        return result.result()

    def _adopt(self, path: Path, state: Any) -> Any:
        index = shards.read_index([path])
        target = self._format.select(state)
        if index.leaves != leaf_types(target):
            raise ValueError("its arrays are not those of this island")
        own = self.progress
        theirs = bootstrap.read_progress(index.description, own.steps)
        loaded = shards.load_state(index, index.leaves, target)
        state = self._format.replace(state, loaded)
        progress = clock.adopt_progress(own, theirs)
        step = progress.step
        if step != theirs.step and self._exchange.skip is not None:
            state = self._exchange.skip(state, step - theirs.step)
        self._runner.restart(progress)
        what = "final model" if theirs.step >= theirs.steps else "state"
        source = clock.island_name(theirs.island) or "a peer"
        self._report(f"adopts the {what} of {source}: from step {own.step} to {step}")
        return state

    def _serialize(self, saved: chex.ArrayTree, progress: Progress) -> bytes:
        extra = {"step": progress.step, "progress": progress._asdict()}
        return bootstrap.serialize_state(saved, self._format.description | extra)
