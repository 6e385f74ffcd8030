"""Keeps an island on its group's model: by exchanges, by adoption, and at the end."""

import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from pathlib import Path
from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp

from jaxlab.checkpoint import shards
from jaxlab.checkpoint.manager import leaf_types
from jaxlab.errors import UserError
from jaxlab.islands import bootstrap, clock
from jaxlab.islands.clock import Progress
from jaxlab.islands.peers import FINISHED, SERVING, TRAINING, WAITING, GroupPeers, Peers
from jaxlab.islands.runner import ExchangeSpec, Runner
from jaxlab.islands.transport.ending import choose_source
from jaxlab.system import logs
from jaxlab.system.files import write_bytes

logger = logs.get_logger(__name__)

STATE_TIMEOUT_S = 600.0
"""Timeout for receiving a peer's state, and for peers to stop at the end."""
POLL_S = 0.05
MAX_FINAL_FETCHES = 3


class StateFormat(NamedTuple):
    """The part of a train state that islands copy from each other."""

    select: Callable[[Any], chex.ArrayTree]
    replace: Callable[[Any, chex.ArrayTree], Any]
    """Maps a state and a result of `select` to the state with that part replaced."""
    description: dict[str, Any]
    """Metadata to send along."""


class Group:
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
        self._peers = peers
        self._exchange = exchange
        self._format = state_format
        self._network = peers if isinstance(peers, GroupPeers) else None
        self._final_path = final_path
        self._log = log
        self._name = clock.island_name(progress.island)
        self._runner = Runner(peers, exchange, progress.step, logger.warning, progress)
        self._next_final_check = self._failed_fetches = 0
        self._has_shared = False

    @property
    def runner(self) -> Runner:
        """The scheduler of the exchanges, with the clock and the statistics."""
        return self._runner

    @property
    def progress(self) -> Progress:
        """The clock and the lineage of the state that `sync` last returned."""
        assert self._runner.progress is not None
        return self._runner.progress

    @property
    def is_done(self) -> bool:
        """Whether the clock has reached the end of training."""
        return self.progress.step >= self.progress.steps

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
        if self._has_stored_final():
            state = self._adopt_stored_final(state)
        elif self.is_done or self._is_called_to_end():
            state = self._end(state)
        if self.is_done:
            self.close()
        return state

    def serialize(self) -> bytes:
        """Serializes the state between two steps; call it from another thread."""
        self._has_shared = True

        def copy(state: Any) -> tuple[chex.ArrayTree, Progress]:
            return jax.tree.map(jnp.copy, self._format.select(state)), self.progress

        return self._serialize(*self._runner.between_steps(copy))

    def serve_final(self, state: Any) -> None:
        """Offers `state` as the final model, until the live peers have taken it."""
        waiting = self._list_waiting()
        names = {clock.island_name(x) for x in clock.list_islands(self.progress)}
        if not (waiting or self._has_shared or names - {self._name}):
            return  # no other island knows this one
        data = self._serialize(self._format.select(state), self.progress)
        self._peers.share(lambda: data)
        self._poll_stages(SERVING)
        if self._final_path is not None and not self._is_final_related():
            try:
                write_bytes(self._final_path, data)
            except OSError as error:
                self._warn(f"cannot write {self._final_path}: {error.strerror}")
        if waiting:
            self._report(f"sends the final model to {', '.join(waiting)}")
        deadline = time.monotonic() + STATE_TIMEOUT_S
        while self._list_waiting(SERVING) and time.monotonic() < deadline:
            self._runner.serve(state)
            time.sleep(POLL_S)

    def close(self) -> None:
        """Leaves the group."""
        self._runner.close()

    def _end(self, state: Any) -> Any:
        """Agrees on the final model; returns early if its island has disappeared."""
        stage = FINISHED if self.is_done else WAITING
        deadline = time.monotonic() + STATE_TIMEOUT_S
        while self._failed_fetches < MAX_FINAL_FETCHES:
            stages = self._poll_stages(stage) | {self._name: stage}
            if self._is_final_related():
                return self._adopt_stored_final(state)
            if max(stages.values()) < FINISHED:
                break
            source = choose_source(stages, time.monotonic() > deadline)
            if source == self._name:
                self.serve_final(state)
                return state
            if source is not None and stages[source] == SERVING:
                adopted = self._adopt_from(source, state)
                if adopted is not state and self.is_done:
                    return adopted
                state = adopted
                self._failed_fetches = self._failed_fetches + 1
            self._runner.serve(state)
            time.sleep(POLL_S)
        self._poll_stages(TRAINING)
        return state

    def _is_called_to_end(self) -> bool:
        can_fetch = self._failed_fetches < MAX_FINAL_FETCHES
        return can_fetch and self._network is not None and self._network.is_ending()

    def _poll_stages(self, stage: int) -> dict[str, int]:
        return self._network.poll_stages(stage) if self._network else {}

    def _list_waiting(self, own_stage: int = FINISHED) -> list[str]:
        stages = self._poll_stages(own_stage)
        return sorted(name for name, stage in stages.items() if stage != SERVING)

    def _has_stored_final(self) -> bool:
        """Checks, once a round, whether the group has ended without this island."""
        if self.progress.step < self._next_final_check:
            return False
        self._next_final_check = self.progress.step + self._exchange.inner_steps
        return self._is_final_related()

    def _is_final_related(self) -> bool:
        """Returns whether a final model is stored, and not by an earlier experiment."""
        if self._final_path is None:
            return False
        try:
            description = shards.read_header(self._final_path)[0].description
        except (OSError, ValueError):
            return False
        final = clock.decode_progress(description.get("progress"))
        own = clock.list_islands(self.progress)
        return final is not None and bool(own & clock.list_islands(final))

    def _adopt_stored_final(self, state: Any) -> Any:
        assert self._final_path is not None
        try:
            return self._adopt(self._final_path, state)
        except (OSError, ValueError) as error:
            self._warn(f"cannot read {self._final_path}: {error}")
            self._final_path = None
            return self._end(state) if self.is_done else state

    def _adopt_from(self, source: str, state: Any) -> Any:
        """Returns a peer's state, or `state` itself if the transfer fails."""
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
        """Loads a serialized state, and moves the clock up to it."""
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

    def _report(self, text: str) -> None:
        self._log(f"island    {self._name} {text}")

    def _warn(self, text: str) -> None:
        logger.warning(f"island {self._name} {text}")
