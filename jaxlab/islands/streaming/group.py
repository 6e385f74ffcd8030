"""An island's side of streaming gossip: the network, the clock and the end."""

import contextlib
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, BinaryIO

import jax

from jaxlab.errors import UserError
from jaxlab.islands import bootstrap, clock
from jaxlab.islands.clock import Progress
from jaxlab.islands.finale import POLL_S, Finale
from jaxlab.islands.peers import SERVING
from jaxlab.islands.streaming import actions, final_model
from jaxlab.islands.streaming.budget import TimeBudget
from jaxlab.islands.streaming.gossiper import Gossiper, Outgoing
from jaxlab.islands.streaming.messages import (
    FinalBlock,
    FinalRequest,
    GossipMessage,
    decode_message,
    encode_message,
)
from jaxlab.islands.streaming.neighbors import Neighbors, choose_neighbors
from jaxlab.islands.streaming.outer_rates import Tuning
from jaxlab.islands.streaming.planner import Planner
from jaxlab.islands.streaming.processes import Processes
from jaxlab.islands.streaming.report import LinkMeter, build_report
from jaxlab.islands.transport.connect import NetworkPeers
from jaxlab.system import logs
from jaxlab.system.files import write_chunks

QUIET_STEPS = 2
"""Steps before the first exchange, which show how long a step takes."""
FINAL_CHECK_STEPS = 50
BLOCK_BYTES = 2**22
BLOCKS_IN_FLIGHT = 4
DOWNLOAD_SILENCE_S = 60.0
REPORT_S = 0.5
COSTLY = (
    actions.Encode,
    actions.Exchange,
    actions.StepAlone,
    actions.OfferEstimate,
    actions.TakeEstimate,
)


class Follower:
    """The part of a process other than 0 in its island; see `StreamingGroup`."""

    def __init__(self, processes: Processes, step: int) -> None:
        self.step = step
        self._processes = processes

    def sync(self, step: int, state: Any, leave: bool = False) -> Any:
        """Follows process 0 through its `sync`."""
        state, self.step = self._processes.follow(state)
        return state

    def serve_again(self, state: Any) -> None:
        """Follows process 0 through its `serve_again`."""
        self._processes.follow(state)

    def close(self) -> None:
        """Does nothing, since only process 0 is connected."""


class StreamingGroup(Finale):
    """Keeps an island on its group's model. Other processes use a `Follower`."""

    def __init__(
        self,
        peers: NetworkPeers,
        processes: Processes,
        progress: Progress,
        final_path: Path | None,
        log: logs.Sink,
        checks_data: bool = False,
    ) -> None:
        """Starts at `progress`. `checks_data` warns of peers with the same data."""
        name = clock.island_name(progress.island)
        super().__init__(peers, name, final_path, FINAL_CHECK_STEPS, log)
        self._peers = peers
        self._processes = processes
        self._checks_data = checks_data
        self._planner = Planner(peers.id, progress, processes.arrays.sizes, Tuning())
        self._gossiper = Gossiper(self._planner, self._run_plan)
        self._budget = TimeBudget()
        self._meter = LinkMeter()
        self._members: tuple[dict[str, str], frozenset[str]] | None = None
        """The live and the slow islands from which the neighbors were chosen."""
        self._neighbors = Neighbors()
        self._partners: list[str] | None = None
        """The neighbors that were last logged as reached."""
        self._inbox: list[tuple[str, GossipMessage]] = []
        self._own_steps = 0
        self._called_at = 0.0
        self._reported_at = 0.0
        self._compiled: set[type] = {
            actions.Encode,
            actions.Exchange,
            actions.StepAlone,
        }
        self._warnings: set[str] = set()
        self._final_file: BinaryIO | None = None
        self._resources = contextlib.ExitStack()
        self._resources.callback(peers.leave)
        # One thread waits for the payloads, so that messages keep their order.
        self._sender = self._resources.enter_context(ThreadPoolExecutor(1, "island"))

    @property
    def progress(self) -> Progress:
        """The clock and the lineage of the state that `sync` last returned."""
        return self._planner.progress

    @property
    def step(self) -> int:
        """The clock's step."""
        return self.progress.step

    def report(self) -> dict[str, Any]:
        """Returns the current statistics; see `build_report`."""
        return build_report(self._planner, self._meter, self._budget.overhead)

    def sync(self, step: int, state: Any, leave: bool = False) -> Any:
        """Returns the state to continue with after `step`; may donate `state`.

        The clock may skip ahead. When it reaches the end, the result is the group's
        final model. Then, or with `leave`, the island leaves the group.
        """
        # From call to call, because the wait for an asynchronous step may be anywhere.
        now = time.monotonic()
        if self._own_steps:
            self._budget.earn(now - self._called_at)
        self._called_at = now
        self._own_steps += 1
        self._planner.progress = self.progress._replace(step=step)
        if leave and not self.is_done:
            self.close()
        elif self._is_ending():
            self._processes.pause()
            # Weights that are not finite must not become everybody's final model.
            state = self._conclude(state, may_serve=self._processes.is_finite(state))
        elif self._own_steps >= QUIET_STEPS:
            state = self._gossip(state)
        self._processes.release(self.step)
        return state

    def serve_again(self, state: Any) -> None:
        """Offers the model of a finished run to islands that missed the end."""
        self._processes.pause()
        self.serve_final(state)
        self._processes.release(self.step)

    def close(self) -> None:
        """Leaves the group."""
        self._resources.close()

    def _gossip(self, state: Any) -> Any:
        if self._own_steps == QUIET_STEPS:
            checksum, is_near_initial = self._processes.inspect_start(state)
            self._planner.begin(checksum * self._checks_data, is_near_initial)
        self._update_neighbors()
        self._receive()
        inbox = self._inbox
        self._inbox = []
        streams = self._peers.streams
        peers = self._neighbors.regular + self._neighbors.spare
        room = streams.measure_room(peers, self._budget.step_seconds)
        budget = self._budget.count_exchanges(self._processes.arrays.sizes.fragments)
        before = self.step
        state, plan, outgoing = self._gossiper.advance(
            before, state, self._neighbors, inbox, room, budget
        )
        if outgoing:
            self._sender.submit(self._send, outgoing)
        for text in plan.warnings:
            self._warn_once(text)
        if plan.adopted_from:
            source = clock.island_name(plan.adopted_from)
            self._report(
                f"adopts the model of {source}: from step {before} to {self.step}"
            )
        self._update_report()
        return state

    def _update_neighbors(self) -> None:
        try:
            live = self._peers.list_live()
        except UserError as error:
            self._warn_once(f"trains alone: {error}")
            live = {}
        members = live, self._peers.list_slow()
        if members != self._members:
            self._members = members
            self._neighbors = choose_neighbors(self._name, *members).to_ids(live)
        reached = self._peers.list_reached()
        regular, spare = ([x for x in ids if x in reached] for ids in self._neighbors)
        partners = regular or spare
        if partners != self._partners:
            self._partners = partners
            names = ", ".join(map(clock.island_name, partners))
            activity = f"gossips with {names}" if names else "trains alone"
            self._report(f"{activity} from step {self.step}")

    def _update_report(self) -> None:
        now = time.monotonic()
        if now - self._reported_at >= REPORT_S:
            self._reported_at = now
            counts = {
                x: self._peers.streams.count_bytes(x) for x in self._planner.edges
            }
            self._meter.update(counts, now)
            self._peers.announce_report(self.report())

    def _run_plan(
        self, state: Any, plan: list[actions.Action]
    ) -> tuple[Any, list[jax.Array | None]]:
        """Runs a plan, and charges it to the budget."""
        costly = [type(action) for action in plan if isinstance(action, COSTLY)]
        self._has_shared |= actions.OfferEstimate in costly
        compiles = not self._compiled.issuperset(costly)
        self._compiled.update(costly)
        is_measured = bool(costly) and not compiles and self._budget.should_measure()
        get_params = self._processes.view.get_params
        if is_measured:
            jax.block_until_ready(get_params(state))
        start = time.monotonic()
        state, results = self._processes.run(state, plan)
        if is_measured:
            jax.block_until_ready((get_params(state), results))
        if costly:
            seconds = time.monotonic() - start if is_measured else None
            self._budget.spend(len(costly), seconds)
        return state, results

    def _send(self, outgoing: list[Outgoing]) -> None:
        for peer, encode, replaces in outgoing:
            self._peers.streams.send(peer, encode(), replaces)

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
            elif isinstance(message, FinalBlock):
                blocks.append((peer, message))
            else:
                self._inbox.append((peer, message))
        return blocks

    def _publish(self, state: Any) -> None:
        description = {"step": self.step, "progress": self.progress._asdict()}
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
        self._poll_stages(SERVING)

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

    def _serve(self, state: Any) -> None:
        self._receive()
        self._processes.keep_waiting()

    def _adopt_from(self, source: str, state: Any) -> Any:
        try:
            with tempfile.TemporaryDirectory() as folder:
                path = Path(folder, "final")
                with path.open("wb") as file:
                    self._download(source, file)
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
        index = final_model.open_model(path, self._processes.view.get_model(state))
        own = self.progress
        theirs = bootstrap.read_progress(index.description, own.steps)
        progress = clock.adopt_progress(own, theirs)
        # Skip first: where the model includes the schedules, it then replaces them.
        state, _ = self._processes.run(state, [actions.Skip(progress.step - own.step)])
        state = self._processes.load_model(state, index)
        self._planner.progress = progress
        self._planner.counts.update(adoptions=1, skipped=progress.step - own.step)
        source = clock.island_name(theirs.island)
        self._report(
            f"adopts the final model of {source}: from step {own.step} to {self.step}"
        )
        return state

    def _warn_once(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            self._warn(text)
