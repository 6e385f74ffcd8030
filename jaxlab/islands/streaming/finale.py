"""Ends a group's training with one model on all islands; see `transport.ending`.

The final model replaces an island's own only if it is no worse.
"""

import contextlib
import math
import tempfile
import time
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from jaxlab.checkpoint import shards
from jaxlab.errors import UserError
from jaxlab.islands import clock
from jaxlab.islands.clock import Progress
from jaxlab.islands.streaming import (
    actions,
    final_model,
    identity,
    replacement,
    standing,
)
from jaxlab.islands.streaming.identity import History
from jaxlab.islands.streaming.messages import (
    FinalBlock,
    FinalDeclined,
    FinalRequest,
    GossipMessage,
    decode_message,
    encode_message,
)
from jaxlab.islands.streaming.phases import reports
from jaxlab.islands.streaming.planner import Planner
from jaxlab.islands.streaming.processes import Processes
from jaxlab.islands.streaming.replacement import Candidate
from jaxlab.islands.streaming.standing import Standing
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
from jaxlab.system.files import write_chunks

logger = logs.get_logger(__name__)

STATE_TIMEOUT_S = 600.0
"""Timeout for peers to stop at the end, and to ask for the final model."""
POLL_S = 0.05
MAX_FINAL_FETCHES = 3
FINAL_CHECK_STEPS = 50
BLOCK_BYTES = 2**22
BLOCKS_IN_FLIGHT = 4
DOWNLOAD_SILENCE_S = 60.0


class GroupOptions(NamedTuple):
    """The settings in which the trainer and a user's own loop differ."""

    final_path: Path | None
    """The file in the rendezvous store that keeps the final model."""
    backup_folder: Path
    """The folder for backups of the weights that an adoption replaces."""
    inner_momentum: float
    checks_data: bool = False
    """Whether to warn of peers with the same data."""


class Finale:
    """Serves or fetches the final model, and saves the weights that it replaces."""

    def __init__(
        self,
        peers: NetworkPeers,
        processes: Processes,
        planner: Planner,
        options: GroupOptions,
        log: logs.Sink,
    ) -> None:
        self._peers = peers
        self._name = clock.island_name(planner.progress.island)
        self._final_path = options.final_path
        self._log = log
        self._next_final_check = 0
        self._failed_fetches = 0
        self._declined: set[str] = set()
        """The peers that still offer a final model that is worse than this one."""
        self._has_shared = False
        """Whether another island has asked for this one's weights."""
        self._served_at = 0.0
        """When the final model was last found to be in transfer."""
        self._processes = processes
        self._planner = planner
        self._options = options
        self._inbox: list[tuple[str, GossipMessage]] = []
        self._warnings: set[str] = set()
        self._final_file: BinaryIO | None = None
        self._was_declined = False
        self._debts: dict[tuple[str, str], float] = {}
        """This island's debt when it first saw a final model, by the IDs of both."""
        self._resources = contextlib.ExitStack()
        self._resources.callback(peers.leave)

    @property
    def progress(self) -> Progress:
        """The clock and the lineage of the state that `sync` last returned."""
        return self._planner.progress

    @property
    def step(self) -> int:
        """The clock's step."""
        return self.progress.step

    @property
    def own_standing(self) -> Standing:
        """The work in the state that `sync` last returned, and its health."""
        return self._planner.standing

    @property
    def record(self) -> dict[str, Any]:
        """The progress and the standing as JSON, for `identity.start_history`."""
        return standing.encode_record(self.progress, self.own_standing)

    @property
    def is_done(self) -> bool:
        """Whether the clock has reached the end of training."""
        return self.progress.step >= self.progress.steps

    def close(self) -> None:
        """Leaves the group."""
        self._resources.close()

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
            self._serve()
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
            self._serve()
            time.sleep(POLL_S)
        self._declined.clear()
        self._peers.poll_stages(TRAINING)
        return state

    def _list_waiting(self, own_stage: int = FINISHED) -> list[str]:
        stages = self._peers.poll_stages(own_stage)
        return sorted(name for name, stage in stages.items() if stage != SERVING)

    def _has_stored_final(self) -> bool:
        """Checks now and then whether the group has ended without this island."""
        if self.step < self._next_final_check:
            return False
        self._next_final_check = self.step + FINAL_CHECK_STEPS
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
        """Returns whether a peer of this group has stored a model that is no worse."""
        if self._final_path is None:
            return False
        try:
            description = shards.read_header(self._final_path)[0].description
        except OSError, ValueError:
            return False
        final = clock.decode_progress(description.get("progress"))
        if final is None or final.island == self.progress.island:
            return False
        shared = clock.list_islands(self.progress) & clock.list_islands(final)
        return bool(shared) and not self._is_own_better(description)

    def _adopt_stored_final(self, state: Any, may_serve: bool) -> Any:
        assert self._final_path is not None
        try:
            return self._adopt(self._final_path, state)
        except (OSError, ValueError) as error:
            self._warn(f"cannot read {self._final_path}: {error}")
            self._final_path = None
            return self._end(state, may_serve) if self.is_done else state

    def _check_health(self, state: Any) -> bool:
        """Checks the weights now, as they may have diverged in the last step."""
        self._planner.record_norm(self._processes.measure_norm(state))
        for text in self._planner.take_warnings():
            self._warn_once(text)
        return self._planner.standing.is_healthy

    def _receive(self) -> list[tuple[str, FinalBlock]]:
        """Queues gossip, serves the final model, and returns blocks received of it."""
        blocks = []
        for peer, data in self._peers.streams.take_messages():
            message = decode_message(data)
            if message is None:
                name = clock.island_name(peer)
                self._warn_once(f"drops malformed messages from island {name}")
            elif isinstance(message, FinalRequest):
                self._send_block(peer, message.offset)
            elif isinstance(message, FinalDeclined):
                self._was_declined = True
            elif isinstance(message, FinalBlock):
                blocks.append((peer, message))
            else:
                self._inbox.append((peer, message))
        return blocks

    def _publish(self, state: Any) -> None:
        """Starts to serve the final model, and stores it if `_must_store`."""
        own = self._planner.candidate
        description = {
            "step": self.step,
            "progress": self.record,
            "late": own.late,
            "debt": own.debt,
        }
        folder = self._resources.enter_context(tempfile.TemporaryDirectory())
        path = Path(folder, "final")
        try:
            self._processes.save_model(state, path, description)
            self._final_file = self._resources.enter_context(path.open("rb"))
            if self._final_path is not None and self._must_store():
                path = self._final_path
                write_chunks(path, iter(self._read_block, b""))
        except OSError as error:
            self._warn(f"cannot write {path}: {error.strerror}")
        self._peers.poll_stages(SERVING)

    def _read_block(self) -> bytes:
        assert self._final_file is not None
        return self._final_file.read(BLOCK_BYTES)

    def _send_block(self, peer: str, offset: int) -> None:
        if self._final_file is not None:
            size = self._final_file.seek(0, 2)
            self._final_file.seek(min(max(offset, 0), size))
            block = FinalBlock(offset, size, self._read_block())
            self._peers.streams.send(peer, encode_message(block))
            self._served_at = time.monotonic()

    def _serve(self) -> None:
        """Answers the peers while this island does not train."""
        self._receive()
        self._processes.keep_waiting()

    def _adopt_from(self, source: str, state: Any) -> Any:
        """Returns a peer's state, or `state` itself if the transfer fails."""
        try:
            with tempfile.TemporaryDirectory() as folder:
                path = Path(folder, "final")
                with path.open("wb") as file:
                    self._download(source, file)
                if self._is_own_better(shards.read_header(path)[0].description):
                    self._declined.add(source)
                    peer = self._peers.list_live().get(source, "")
                    self._peers.streams.send(peer, encode_message(FinalDeclined()))
                    return state
                return self._adopt(path, state)
        except (UserError, OSError, ValueError) as error:
            self._warn(f"cannot take the final model of island {source}: {error}")
            return state

    def _download(self, source: str, file: BinaryIO) -> None:
        """Downloads a peer's final model; UserError if it leaves or is silent."""
        streams = self._peers.streams
        peer = self._peers.list_live().get(source, "")
        size = BLOCK_BYTES  # until the first block has the true one
        requested = 0
        received = 0
        deadline = time.monotonic() + DOWNLOAD_SILENCE_S
        while file.tell() < size:
            if peer not in self._peers.list_live().values():
                raise UserError("it has left")
            if time.monotonic() > deadline:
                raise UserError(f"nothing has arrived for {DOWNLOAD_SILENCE_S:.0f} s")
            while requested < min(size, file.tell() + BLOCKS_IN_FLIGHT * BLOCK_BYTES):
                streams.send(peer, encode_message(FinalRequest(requested)))
                requested += BLOCK_BYTES
            time.sleep(POLL_S)
            self._processes.keep_waiting()
            for sender, block in self._receive():
                if (sender, block.offset) == (peer, file.tell()):
                    size = block.size
                    file.write(block.payload)
            if streams.count_bytes(peer)[1] > received:
                received = streams.count_bytes(peer)[1]
                deadline = time.monotonic() + DOWNLOAD_SILENCE_S

    def _adopt(self, path: Path, state: Any) -> Any:
        """Loads a serialized state, and moves the clock up to it."""
        index = final_model.open_model(path, self._processes.view.get_model(state))
        own = self._planner.history
        final = self._read_candidate(index.description)
        source = clock.island_name(final.history.progress.island)
        if identity.is_foreign(own, final.history):
            self._warn_once(reports.describe_foreign(source))
        before = self.step
        self._save_replaced(state, before, own, final.history, final.late)
        adopted = identity.adopt_history(own, final.history)
        skipped = adopted.progress.step - before
        # Skip first: where the model includes the schedules, it then replaces them.
        state, _ = self._processes.run(state, [actions.Skip(skipped)])
        state = self._processes.load_model(state, index)
        self._planner.progress, self._planner.standing = adopted
        self._planner.counts.update(adoptions=1, skipped=skipped)
        self._report(
            f"adopts the final model of {source}: from step {before} to {self.step}"
        )
        return state

    def _read_candidate(self, description: dict[str, Any]) -> Candidate:
        progress = clock.decode_progress(description.get("progress"))
        if progress is None:
            raise ValueError("it has no valid lineage")
        work = standing.decode_standing(description["progress"], progress)
        # A model that 0.5 or an island in rounds has stored lacks these two.
        late = description.get("late", 0.0)
        return Candidate(History(progress, work), late, description.get("debt", 0.0))

    def _is_own_better(self, description: dict[str, Any]) -> bool:
        """Returns whether to decline the final model that has this description."""
        final = self._read_candidate(description)
        own = self._planner.candidate
        # An island that declines a model then skips to the end. The debt of that skip
        # must not reverse the decision, on either side.
        pair = self.progress.island, final.history.progress.island
        debt = (
            math.inf if self._was_declined else self._debts.setdefault(pair, own.debt)
        )
        if not replacement.should_decline(own._replace(debt=debt), final):
            return False
        source = clock.island_name(final.history.progress.island)
        self._warn_once(
            f"keeps its model, since the final model of {source} holds less work; "
            f"{source} has probably just joined, or was cut off"
        )
        return True

    def _awaits_peers(self) -> bool:
        """Returns whether an island that has finished waits for a better model."""
        is_outranked = self._was_declined or not self.own_standing.is_healthy
        if not (self.is_done and is_outranked):
            return False
        self._warn_once("waits for the final model of a peer that has a better one")
        return True

    def _save_replaced(
        self, state: Any, step: int, own: History, new: History, late: float = 0.0
    ) -> None:
        """Saves a backup of this island's weights before another model replaces them.

        No other model has the training of their last steps. If the new model holds the
        rest of their work, the backup is optional and overwrites the previous such
        backup. Weights that are not finite are saved only if the state has shared
        arrays.

        Args:
            state: the train state that is about to be replaced.
            step: its step, for the name of the file.
            own: the history of its weights.
            new: the history of the model that replaces them.
            late: the work that the new model's counts may lack; see `Candidate.late`.

        Raises:
            UserError: the weights hold work that the new model lacks, and they cannot
                be saved.
        """
        self._processes.pause()
        name = f"replaced-{own.progress.island.replace('/', '-')}-{step}.npz"
        if not math.isfinite(self._processes.measure_norm(state)):
            # The shared arrays may still be intact, as a copy of the best weights is.
            has_shared = bool(self._processes.view.shared_names)
            if has_shared and (path := self._save_copy(state, name)):
                self._report(f"saves its diverged state in {path}")
            return
        if replacement.continues(new, own, max(late, self._planner.candidate.late)):
            # One file for all such copies, or frequent restarts would fill the disk.
            if path := self._save_copy(state, f"previous-{self._name}.npz"):
                self._report(f"saves its previous weights in {path}")
            return
        path = self._save_copy(state, name)
        if path is None:
            raise UserError(
                f"island {self._name} cannot save its weights before it replaces them: "
                f"make room in {self._options.backup_folder}, and restart it"
            )
        self._warn(f"replaces its weights; a copy is in {path}")

    def _save_copy(self, state: Any, name: str) -> Path | None:
        """Saves the weights; returns the file, or None if no folder is writable."""
        for folder in self._options.backup_folder, Path(tempfile.gettempdir()):
            try:
                self._processes.save_params(state, folder / name)
            except OSError as error:
                self._warn(f"cannot write {folder / name}: {error.strerror}")
            else:
                return folder / name
        return None

    def _report(self, text: str) -> None:
        self._log(f"island    {self._name} {text}")

    def _warn(self, text: str) -> None:
        logger.warning(f"island {self._name} {text}")

    def _warn_once(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            self._warn(text)
