"""Runs streaming gossip for one island, between its training steps.

It connects the network, the choice of neighbors and the *budget*, which limits the
fraction of the time that exchanges may take.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import jax

from jaxlab.errors import UserError
from jaxlab.islands import clock
from jaxlab.islands.clock import Progress
from jaxlab.islands.streaming import actions, final_model
from jaxlab.islands.streaming.budget import TimeBudget
from jaxlab.islands.streaming.finale import BLOCK_BYTES, Finale, GroupOptions
from jaxlab.islands.streaming.gossiper import Gossiper, Outgoing
from jaxlab.islands.streaming.joining import MAX_FETCHES
from jaxlab.islands.streaming.messages import encode_message
from jaxlab.islands.streaming.neighbors import Neighbors, choose_neighbors
from jaxlab.islands.streaming.outer_rates import Tuning
from jaxlab.islands.streaming.plan import Plan
from jaxlab.islands.streaming.planner import Planner
from jaxlab.islands.streaming.processes import Processes
from jaxlab.islands.streaming.report import LinkMeter, build_report
from jaxlab.islands.streaming.shared_files import SharedFiles
from jaxlab.islands.streaming.standing import Standing
from jaxlab.islands.transport.connect import NetworkPeers
from jaxlab.system import logs

QUIET_STEPS = 2
"""Steps before the first exchange, which show how long a step takes."""
REPORT_S = 0.5
MAX_BLOCK_BYTES = 2**28
COSTLY = (
    actions.Encode,
    actions.Exchange,
    actions.StepAlone,
    actions.OfferEstimate,
    actions.TakeEstimate,
)
PER_STEP = (actions.RemoveMomentum, actions.Remember, actions.MeasureNorm)
"""Actions that take time, but that fewer exchanges would not save."""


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
        start_standing: Standing,
        options: GroupOptions,
        log: logs.Sink,
    ) -> None:
        """Starts with the clock, the lineage and the work of the first state."""
        has_shared = bool(processes.view.shared_names)
        sizes = processes.arrays.sizes._replace(has_shared=has_shared)
        planner = Planner(peers.id, progress, sizes, Tuning())
        planner.standing = start_standing
        super().__init__(peers, processes, planner, options, log)
        self._gossiper = Gossiper(planner, self._run_plan, options.inner_momentum)
        self._budget = TimeBudget()
        self._meter = LinkMeter()
        self._members: tuple[dict[str, str], frozenset[str]] | None = None
        """The live and the slow islands from which the neighbors were chosen."""
        self._neighbors = Neighbors()
        self._partners: list[str] | None = None
        """The neighbors that were last logged as reached."""
        self._own_steps = 0
        self._called_at = 0.0
        self._reported_at = 0.0
        # One block is under way at a time, with as much as the fragments have then.
        block_bytes = max(MAX_FETCHES * sizes.exact_bytes, BLOCK_BYTES)
        self._shared_files = SharedFiles(min(block_bytes, MAX_BLOCK_BYTES))
        self._resources.callback(self._shared_files.close)
        # One thread waits for the payloads, so that messages keep their order.
        self._sender = self._resources.enter_context(ThreadPoolExecutor(1, "island"))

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
            state = self._conclude(state, may_serve=self._check_health(state))
        elif self._own_steps >= QUIET_STEPS:
            state = self._gossip(state)
        self._processes.release(self.step)
        return state

    def serve_again(self, state: Any) -> None:
        """Offers the model of a finished run to islands that missed the end."""
        self._processes.pause()
        if self._check_health(state):
            self.serve_final(state)
        self._processes.release(self.step)

    def _gossip(self, state: Any) -> Any:
        if self._own_steps == QUIET_STEPS:
            checksum, is_near_initial = self._processes.inspect_start(state)
            self._planner.begin(checksum * self._options.checks_data, is_near_initial)
        self._update_neighbors()
        self._receive()
        inbox = self._inbox
        self._inbox = []
        streams = self._peers.streams
        peers = self._neighbors.regular + self._neighbors.spare
        room = streams.measure_room(peers, self._budget.step_seconds)
        budget = self._budget.count_exchanges(self._processes.arrays.sizes.fragments)
        before = self.step
        plan = self._gossiper.plan(before, self._neighbors, inbox, room, budget)
        blocks = self._transfer_shared(state, before, plan)
        if plan.replaced:
            self._save_replaced(state, before, *plan.replaced)
        state, outgoing = self._gossiper.run(plan, state)
        if outgoing or blocks:
            self._sender.submit(self._send, outgoing + blocks)
        if plan.adopts_shared:
            state = self._adopt_shared(state)
        for text in plan.warnings:
            self._warn_once(text)
        if plan.adopted_from:
            source = clock.island_name(plan.adopted_from)
            self._report(
                f"adopts the model of {source}: from step {before} to {self.step}"
            )
        self._update_report()
        return state

    def _transfer_shared(self, state: Any, step: int, plan: Plan) -> list[Outgoing]:
        """Stores the received blocks of shared arrays; returns the requested ones."""
        files = self._shared_files
        files.keep_only(self._planner.edges)
        try:
            for offset, payload in plan.shared_blocks:
                files.write_block(offset, payload)
        except OSError as error:
            self._warn_once(f"cannot store a neighbor's state: {error}")
        blocks = []
        for peer, request in plan.shared_requests:
            if request.offset == 0:
                self._offer_shared(state, step, peer)
            block = files.read_block(peer, request, self.step)
            blocks.append(Outgoing(peer, partial(encode_message, block), False))
        return blocks

    def _offer_shared(self, state: Any, step: int, peer: str) -> None:
        self._processes.pause()
        save = partial(self._processes.save_shared, state, step)
        try:
            self._shared_files.offer(peer, save)
        except OSError as error:
            self._warn_once(f"cannot write its state for a neighbor: {error}")

    def _adopt_shared(self, state: Any) -> Any:
        like = self._processes.view.get_shared(state)
        try:
            path = self._shared_files.received
            index = final_model.open_model(path, like)
        except (OSError, ValueError) as error:
            self._warn(
                "adopts only the weights, and not the rest of the state, such as a "
                f"moving average ({error}): give all islands the same state"
            )
            return state
        age = self.step - index.description["step"]
        state = self._processes.load_shared(state, index, age)
        path.unlink()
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
        per_step = sum(isinstance(action, PER_STEP) for action in plan)
        is_measured = bool(costly) and self._budget.should_measure()
        get_params = self._processes.view.get_params
        if is_measured:
            jax.block_until_ready(get_params(state))
        start = time.monotonic()
        state, results = self._processes.run(state, plan)
        if is_measured:
            jax.block_until_ready((get_params(state), results))
        if costly:
            share = len(costly) / (len(costly) + per_step)
            seconds = share * (time.monotonic() - start) if is_measured else None
            self._budget.spend(len(costly), seconds)
        return state, results

    def _send(self, outgoing: list[Outgoing]) -> None:
        for peer, encode, replaces in outgoing:
            self._peers.streams.send(peer, encode(), replaces)
