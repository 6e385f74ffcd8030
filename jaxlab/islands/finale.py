"""Ends a group's training with one model on all islands; see `transport.ending`."""

import abc
import time
from pathlib import Path
from typing import Any

from jaxlab.checkpoint import shards
from jaxlab.islands import clock
from jaxlab.islands.clock import Progress
from jaxlab.islands.transport.connect import NetworkPeers
from jaxlab.islands.transport.ending import (
    FINISHED,
    SERVING,
    SILENCE_S,
    TRAINING,
    WAITING,
    choose_source,
)
from jaxlab.system import logs

logger = logs.get_logger(__name__)

STATE_TIMEOUT_S = 600.0
"""Timeout for peers to stop at the end, and to ask for the final model."""
POLL_S = 0.05
MAX_FINAL_FETCHES = 3


class Finale(abc.ABC):
    """Decides whose model is final; `StreamingFinale` moves that model."""

    def __init__(
        self,
        peers: NetworkPeers,
        name: str,
        final_path: Path | None,
        check_every: int,
        log: logs.Sink,
    ) -> None:
        """`final_path` keeps the final model; it is checked every so many steps."""
        self._peers = peers
        self._name = name
        self._final_path = final_path
        self._check_every = check_every
        self._log = log
        self._next_final_check = 0
        self._failed_fetches = 0
        self._declined: set[str] = set()
        """The peers that still offer a final model that is worse than this one."""
        self._has_shared = False
        """Whether another island has asked for this one's weights."""
        self._served_at = 0.0
        """When the final model was last found to be in transfer."""

    @property
    @abc.abstractmethod
    def progress(self) -> Progress:
        """The clock and the lineage of the latest state."""

    @abc.abstractmethod
    def close(self) -> None:
        """Leaves the group."""

    @abc.abstractmethod
    def _publish(self, state: Any) -> None:
        """Starts to serve the final model, and stores it if `_must_store`."""

    @abc.abstractmethod
    def _serve(self, state: Any) -> None:
        """Answers the peers while this island does not train."""

    @abc.abstractmethod
    def _adopt_from(self, source: str, state: Any) -> Any:
        """Returns a peer's state, or `state` itself if the transfer fails."""

    @abc.abstractmethod
    def _adopt(self, path: Path, state: Any) -> Any:
        """Loads a serialized state, and moves the clock up to it."""

    @abc.abstractmethod
    def _is_own_better(self, description: dict[str, Any]) -> bool:
        """Returns whether to decline the final model that has this description."""

    @abc.abstractmethod
    def _awaits_peers(self) -> bool:
        """Returns whether an island that has finished waits for a better model."""

    @property
    def is_done(self) -> bool:
        """Whether the clock has reached the end of training."""
        return self.progress.step >= self.progress.steps

    def serve_final(self, state: Any) -> None:
        """Offers `state` as the final model, until the live peers have taken it."""
        waiting = self._list_waiting()
        names = {clock.island_name(x) for x in clock.list_islands(self.progress)}
        if not (waiting or self._has_shared or names - {self._name}):
            return  # no other island knows this one
        self._publish(state)
        if waiting:
            self._report(f"sends the final model to {', '.join(waiting)}")
        self._served_at = time.monotonic()
        while self._list_waiting(SERVING) and not self._awaits_peers():
            if time.monotonic() > self._served_at + STATE_TIMEOUT_S:
                return
            self._serve(state)
            time.sleep(POLL_S)

    def _is_ending(self) -> bool:
        """Returns whether it is time for `_conclude`."""
        can_fetch = self._failed_fetches < MAX_FINAL_FETCHES
        is_called = can_fetch and self._peers.is_ending()
        return self._has_stored_final() or self.is_done or is_called

    def _conclude(self, state: Any, may_serve: bool) -> Any:
        """Takes part in the end of training, and returns the state to continue with.

        The result is normally the group's final model, and this island then leaves the
        group. If no final model is adopted, as when the island that offered it
        disappears, the result is `state`, and an island that has steps left trains on.
        `may_serve` is whether this island's own model may become the final one.
        """
        if self._can_take_stored_final():
            state = self._adopt_stored_final(state, may_serve)
        else:
            state = self._end(state, may_serve)
        if self.is_done:
            self.close()
        return state

    def _end(self, state: Any, may_serve: bool) -> Any:
        stage = FINISHED if self.is_done and may_serve else WAITING
        active_at = time.monotonic()
        deadline = active_at + STATE_TIMEOUT_S
        while self._failed_fetches < MAX_FINAL_FETCHES:
            stages = self._peers.poll_stages(stage) | {self._name: stage}
            if self._can_take_stored_final():
                return self._adopt_stored_final(state, may_serve)
            if TRAINING in stages.values() or max(stages.values()) >= FINISHED:
                active_at = time.monotonic()
            # Peers that have stopped for a withdrawn model take a moment to train on.
            may_finish = len(stages) > 1 and time.monotonic() < active_at + SILENCE_S
            is_waiting = may_finish and self._awaits_peers()
            if max(stages.values()) < FINISHED and not is_waiting:
                break
            source = choose_source(stages, time.monotonic() > deadline)
            if source == self._name:
                self.serve_final(state)
                if not self._awaits_peers():
                    return state
                stage = WAITING
            elif source and stages[source] == SERVING and source not in self._declined:
                adopted = self._adopt_from(source, state)
                if adopted is not state and self.is_done:
                    return adopted
                state = adopted
                self._failed_fetches += source not in self._declined
            self._serve(state)
            time.sleep(POLL_S)
        self._declined.clear()
        self._peers.poll_stages(TRAINING)
        return state

    def _list_waiting(self, own_stage: int = FINISHED) -> list[str]:
        stages = self._peers.poll_stages(own_stage)
        return sorted(name for name, stage in stages.items() if stage != SERVING)

    def _has_stored_final(self) -> bool:
        """Checks now and then whether the group has ended without this island."""
        if self.progress.step < self._next_final_check:
            return False
        self._next_final_check = self.progress.step + self._check_every
        return self._can_take_stored_final()

    def _must_store(self) -> bool:
        """Returns whether no final model is stored that may be as good as this one."""
        if self._final_path is None:
            return False
        try:
            shards.read_header(self._final_path)
        except FileNotFoundError, ValueError:
            return True
        except OSError as error:
            self._warn(f"cannot read {self._final_path}, and leaves it: {error}")
            return False
        return not self._can_take_stored_final()

    def _can_take_stored_final(self) -> bool:
        """Returns whether a stored final model is this group's, and no worse."""
        description = self._describe_stored_final()
        return description is not None and not self._is_own_better(description)

    def _describe_stored_final(self) -> dict[str, Any] | None:
        """Returns the stored model's description, if a peer of this group stored it."""
        if self._final_path is None:
            return None
        try:
            description = shards.read_header(self._final_path)[0].description
        except OSError, ValueError:
            return None
        final = clock.decode_progress(description.get("progress"))
        own = clock.list_islands(self.progress)
        if final is None or final.island == self.progress.island:
            return None
        return description if own & clock.list_islands(final) else None

    def _adopt_stored_final(self, state: Any, may_serve: bool) -> Any:
        assert self._final_path is not None
        try:
            return self._adopt(self._final_path, state)
        except (OSError, ValueError) as error:
            self._warn(f"cannot read {self._final_path}: {error}")
            self._final_path = None
            return self._end(state, may_serve) if self.is_done else state

    def _report(self, text: str) -> None:
        self._log(f"island    {self._name} {text}")

    def _warn(self, text: str) -> None:
        logger.warning(f"island {self._name} {text}")
