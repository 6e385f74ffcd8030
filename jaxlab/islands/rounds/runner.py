"""Overlaps exchanges between islands with training.

The training loop calls `Runner.advance` between steps, the only time that the train
state is read or changed. Meanwhile, one thread per fragment searches for a partner.
Once it has one, the next `advance` builds the message, and a later one applies the
partner's. A fragment without a partner for a whole round takes its outer step alone.

With a clock, `clock.plan_merge` decides how the partners merge, and the step may skip
ahead. Rounds are always counted in the island's own steps.
"""

import queue
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar

import chex
import jax
import numpy as np

from jaxlab.islands import clock
from jaxlab.islands.clock import MergePlan, Progress
from jaxlab.islands.peers import Message, Peers

T = TypeVar("T")
MIN_TIMEOUT_S = 5.0
"""Minimum time for which an offer stays open, however fast the steps are."""
MAX_LINK_TIMEOUT_S = 3600.0
"""Upper bound on the timeout that a slow link can earn."""


class ExchangeSpec(NamedTuple):
    """The functions and schedule of an island's outer step."""

    offer: Callable[[chex.ArrayTree, int], Any]
    """Maps (state, fragment) to an offer; see `optim.islands.start_exchange`."""
    absorb: Callable[..., tuple[chex.ArrayTree, chex.Numeric]]
    """Maps (state, fragment, offer, received, weights) to the new state and the
    distance to the partner; may donate `state`. With a clock, `catch_up` is a sixth
    argument. See `optim.islands.finish_exchange`."""
    inner_steps: int
    """Steps between two exchanges of a fragment (H)."""
    fragments: int
    delay: int
    """Steps from building a message to the outer step; 0: training blocks during
    matchmaking and transfer."""
    weight: float
    """This island's averaging weight."""
    skip: Callable[[Any, int], Any] | None = None
    """Maps (state, steps) to the state with its schedules that much further on."""


@dataclass
class PendingExchange:
    """An exchange in progress, from the search for a partner to its result."""

    result: "Future[Message | None]"
    offer: Any = None
    """The offer built for the most recent partner."""
    offer_step: int = 0
    offer_time: float = 0.0
    progress: Progress | None = None
    """The fragment's clock when the offer was built."""
    is_stale: bool = False
    """Whether the state has been replaced since then."""


@dataclass
class FragmentState:
    """The exchange state of one parameter fragment."""

    number: int
    pending: PendingExchange | None = None
    is_due: bool = False
    transfer_seconds: float = 0.0
    """Seconds that the last message was in flight, whether or not it arrived."""
    lag: int = 0
    """Steps that the clock has skipped since this fragment last caught up."""


class ExchangeStats(NamedTuple):
    """Cumulative statistics of an island's exchanges."""

    rounds: int = 0
    """Outer steps, summed over fragments."""
    alone: int = 0
    """Outer steps taken without a partner."""
    bytes: int = 0
    """Bytes sent in committed exchanges."""
    waited: float = 0.0
    """Seconds for which training was blocked."""
    distance: chex.Numeric | None = None
    """RMS distance to the last partner's parameters; None after a step alone."""
    skipped: int = 0
    """Steps by which the clock has moved up to other islands'."""
    adoptions: int = 0
    """Times that the island replaced its weights, or a fragment, by another's."""


class Runner:
    """Schedules an island's exchanges and applies them to its train state."""

    def __init__(
        self,
        peers: Peers,
        exchange: ExchangeSpec,
        step: int = 0,
        log: Callable[[str], Any] = print,
        progress: Progress | None = None,
    ) -> None:
        """Starts after `step` steps, with the clock `progress`; `log` gets warnings."""
        self.progress = progress
        self._fetch_request: str | None = None
        self._peers = peers
        self._spec = exchange
        self._log = log
        self._fragments = [FragmentState(i) for i in range(exchange.fragments)]
        self._threads = ThreadPoolExecutor(exchange.fragments + 1, "island")
        self._requests: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._closed = False
        self._last_warning = ""
        self._state: Any = None
        self._step = step
        self._first_step = step
        self._start_time = time.monotonic()
        self.stats = ExchangeStats()

    def advance(self, step: int, state: T, final: bool = False) -> T:
        """Applies finished exchanges, starts those that are due, and returns the state.

        `state` is the train state after `step` steps; its buffers may be donated. With
        `final`, also finishes the pending exchanges and leaves the group. With a
        clock, the next step is `progress.step + 1`.
        """
        self._step = step - self.stats.skipped
        self.progress = self.progress and self.progress._replace(step=step)
        if self._step == self._first_step + 1:  # exclude compilation from the step time
            self._start_time = time.monotonic()
        self.serve(state)
        self._state = state
        for fragment in self._fragments:
            self._advance_fragment(fragment)
        if final:
            self._wait(self._threads.submit(self._peers.leave))
            for fragment in self._fragments:
                if fragment.pending is not None:
                    self._wait(fragment.pending.result)
                    self._finish_exchange(fragment, fragment.pending)
            self._closed = True
        state = self._state
        self._state = None
        return state

    def serve(self, state: Any) -> None:
        """Runs the waiting calls of `between_steps` on `state`."""
        self._state = state
        while not self._requests.empty():
            self._requests.get()()
        self._state = None

    def take_fetch_request(self) -> str | None:
        """Returns, once, the partner whose whole state this island should adopt."""
        name = self._fetch_request
        self._fetch_request = None
        return name

    def restart(self, progress: Progress) -> None:
        """Continues from an adopted state, and drops the offers of the old one."""
        assert self.progress is not None
        self.stats = self.stats._replace(
            skipped=self.stats.skipped + progress.step - self.progress.step,
            adoptions=self.stats.adoptions + 1,
        )
        self.progress = progress
        for fragment in self._fragments:
            fragment.lag = 0
            if fragment.pending is not None:
                fragment.pending.is_stale = True

    def between_steps(self, fn: Callable[[Any], T]) -> T:
        """Runs `fn(state)` between two steps; `RuntimeError` if training has ended."""
        result: Future[T] = Future()

        def call() -> None:
            try:
                result.set_result(fn(self._state))
            except Exception as error:
                result.set_exception(error)

        self._requests.put(call)
        while True:
            try:
                return result.result(1.0)
            except TimeoutError:
                if self._closed and not result.done():
                    raise RuntimeError("training has ended") from None

    def close(self) -> None:
        """Leaves the group if necessary, abandoning pending exchanges."""
        if not self._closed:
            self._closed = True
            self._peers.leave()
        self._threads.shutdown()

    def _advance_fragment(self, fragment: FragmentState) -> None:
        inner_steps, num_fragments, delay = self._spec[2:5]
        pending = fragment.pending
        if pending and pending.result.done():
            if pending.offer is None or self._step >= pending.offer_step + delay:
                self._finish_exchange(fragment, pending)
        if self._step % inner_steps == fragment.number * inner_steps // num_fragments:
            if fragment.is_due and not (fragment.pending and fragment.pending.offer):
                self._step_alone(fragment)  # no partner for a whole round
            fragment.is_due = True
        needs_partner = fragment.is_due and fragment.pending is None
        if needs_partner and (delay or self._has_peers()):
            fragment.pending = self._start_exchange(fragment)
        if fragment.is_due and delay == 0:
            if fragment.pending:
                self._wait(fragment.pending.result)
                self._finish_exchange(fragment, fragment.pending)
            if fragment.is_due:
                self._step_alone(fragment)
                fragment.is_due = False

    def _has_peers(self) -> bool:
        return self._peers.place() is not None

    def _start_exchange(self, fragment: FragmentState) -> PendingExchange:
        """Searches for a partner in a thread, for a round or longer on a slow link."""
        elapsed = time.monotonic() - self._start_time
        step_time = elapsed / max(self._step - self._first_step, 1)
        link_timeout = min(2 * fragment.transfer_seconds, MAX_LINK_TIMEOUT_S)
        round_time = self._spec.inner_steps * step_time
        timeout = max(round_time, MIN_TIMEOUT_S, link_timeout)
        pending = PendingExchange(Future())
        index = fragment.number

        def build_offer(state: chex.ArrayTree) -> chex.ArrayTree:
            pending.offer = self._spec.offer(state, index)
            pending.offer_step = self._step
            pending.offer_time = time.monotonic()
            pending.is_stale = False
            if own := self.progress:
                pending.progress = own._replace(step=own.step - fragment.lag)
            return pending.offer.message

        def build_message() -> Message:
            arrays = jax.tree.leaves(self.between_steps(build_offer))
            message = self._make_message(index, tuple(np.asarray(x) for x in arrays))
            return message._replace(progress=pending.progress)

        def run_exchange(placeholder: Message) -> Message | None:
            received = self._peers.swap(placeholder, timeout, build_message)
            if pending.offer is not None:
                fragment.transfer_seconds = time.monotonic() - pending.offer_time
            return received

        placeholder = self._make_message(index, ())
        pending.result = self._threads.submit(run_exchange, placeholder)
        return pending

    def _make_message(self, fragment: int, arrays: tuple[np.ndarray, ...]) -> Message:
        outer_round = (self._step + self.stats.skipped) // self._spec.inner_steps
        return Message(outer_round, fragment, self._spec.weight, arrays)

    def _finish_exchange(
        self, fragment: FragmentState, pending: PendingExchange
    ) -> None:
        fragment.pending = None
        try:
            received = pending.result.result()
        except Exception as error:
            self._warn(f"an exchange failed; training continues: {error}")
            return
        if received is None or pending.is_stale:
            return
        sent = sum(x.nbytes for x in jax.tree.leaves(pending.offer.message))
        plan = MergePlan()
        partner = None
        distance = None
        if pending.progress is not None:
            inner_steps = self._spec.inner_steps
            partner = received.progress or clock.estimate_progress(
                pending.progress, received.round, inner_steps
            )
            plan = clock.plan_merge(pending.progress, partner, inner_steps)
        # An island that only served its partner looks for another, and loses no round.
        fragment.is_due = plan.catch_up[1] == 1
        if partner is not None and plan.fetch:
            self._fetch_request = clock.island_name(partner.island)
        elif not fragment.is_due:
            distance = self._apply_outer_step(
                fragment, pending.offer, received.arrays, received.weight, plan
            )
            # Without a distance, the partner's weights were rejected as not finite.
            if partner is not None and not (plan.skip and np.isnan(distance)):
                self._follow(fragment, partner, plan)
        self._record_outer_step(bytes=sent, distance=distance)

    def _follow(
        self, fragment: FragmentState, partner: Progress, plan: MergePlan
    ) -> None:
        """Updates the clock and the lineage after a fragment has been merged.

        The clock skips ahead by `plan.skip`, less the steps that it has already skipped
        since this fragment last caught up. The schedules in the state move with the
        clock, and the partner's ancestors are added to this island's.
        """
        own = self.progress
        assert own is not None
        # Only a step of its own, or the final model, takes an island to the end.
        skip = max(min(plan.skip - fragment.lag, own.steps - 1 - own.step), 0)
        for each in self._fragments:
            each.lag += skip
        fragment.lag = max(fragment.lag - plan.skip, 0)
        if skip and self._spec.skip is not None:
            self._state = self._spec.skip(self._state, skip)
        ancestors = clock.inherit_ancestors(own, partner)
        self.progress = own._replace(step=own.step + skip, ancestors=ancestors)
        self.stats = self.stats._replace(
            skipped=self.stats.skipped + skip,
            adoptions=self.stats.adoptions + (plan.catch_up[0] == 1),
        )

    def _step_alone(self, fragment: FragmentState) -> None:
        offer = self._spec.offer(self._state, fragment.number)
        arrays = tuple(jax.tree.leaves(offer.message))
        self._apply_outer_step(fragment, offer, arrays, 0.0, MergePlan())
        self._record_outer_step(alone=1)

    def _apply_outer_step(
        self,
        fragment: FragmentState,
        offer: object,
        arrays: tuple[chex.Array, ...],
        weight: float,
        plan: MergePlan,
    ) -> chex.Numeric:
        weights = self._spec.weight, weight
        extra = () if self.progress is None else (plan.catch_up,)
        self._state, distance = self._spec.absorb(
            self._state, fragment.number, offer, arrays, weights, *extra
        )
        return distance

    def _record_outer_step(
        self, alone: int = 0, bytes: int = 0, distance: chex.Numeric | None = None
    ) -> None:
        old = self.stats
        self.stats = old._replace(
            rounds=old.rounds + 1,
            alone=old.alone + alone,
            bytes=old.bytes + bytes,
            distance=distance,
        )

    def _warn(self, message: str) -> None:
        if message != self._last_warning:
            self._log(message)
        self._last_warning = message

    def _wait(self, future: "Future[Any]") -> None:
        """Blocks until `future` is done, while serving `between_steps` requests."""
        start = time.monotonic()
        future.add_done_callback(lambda _: self._requests.put(lambda: None))
        while not future.done():
            self._requests.get()()
        waited = self.stats.waited + time.monotonic() - start
        self.stats = self.stats._replace(waited=waited)
