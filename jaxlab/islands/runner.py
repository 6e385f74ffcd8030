"""Swaps with other islands while a training goes on.

The training calls `Runner.after` between two steps, and that is the only time at which
its state is read or changed. Meanwhile a thread for each fragment looks for a partner.
When it has found one, the next call of `after` makes the message, and a later one
absorbs the answer. A fragment that has met nobody for a round takes its outer step
alone.
"""

import queue
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar

import jax
import numpy as np

from jaxlab.islands.peers import Message, Peers

T = TypeVar("T")
SHORTEST = 5.0
"""seconds for which an offer is open at least, however quick the steps are"""
LONGEST = 3600.0
"""seconds beyond which a link that stays silent is given no more time"""


class Exchange(NamedTuple):
    """How an island exchanges."""

    offer: Callable[[Any, int], Any]
    """makes what is to be sent of (state, fragment): see `optim.islands.offer`"""
    absorb: Callable[..., tuple[Any, Any]]
    """takes the outer step with (state, fragment, offer, received, weights), as
    `optim.islands.absorb` does: the new state, which may have the buffers of the old
    one, and how far apart the two were"""
    inner_steps: int
    """H, between two exchanges of a fragment"""
    fragments: int
    """into how many parts the weights are cut"""
    delay: int
    """steps from the making of a message to the outer step; 0: the island stands still
    while it looks for a partner and swaps"""
    weight: float
    """how much the island counts in an average"""


@dataclass
class Swap:
    """A search for a partner, and what comes of it."""

    result: "Future[Message | None]"
    offer: Any = None
    """what was made for the last partner that was found"""
    made: int = 0
    """after which step"""
    began: float = 0.0
    """and when"""


@dataclass
class Fragment:
    """What goes on with a part of the weights."""

    number: int
    swap: Swap | None = None
    wanted: bool = False
    """an exchange is due"""
    needs: float = 0.0
    """seconds that the last message was under way, whether it arrived or not"""


class Figures(NamedTuple):
    """What has happened since the start."""

    rounds: int = 0
    """outer steps of all fragments"""
    alone: int = 0
    """those without a partner"""
    bytes: int = 0
    """sent in exchanges that counted"""
    waited: float = 0.0
    """seconds for which the training stood still"""
    apart: Any = None
    """how far the last partner's weights were from the island's, as root mean square,
    if the last outer step had a partner"""


class Runner:
    """An island among others."""

    def __init__(
        self,
        peers: Peers,
        exchange: Exchange,
        step: int = 0,
        say: Callable[[str], Any] = print,
    ) -> None:
        """Joins in after so many steps; `say` takes lines about faults."""
        self._peers, self._exchange, self._say = peers, exchange, say
        self._fragments = [Fragment(i) for i in range(exchange.fragments)]
        self._threads = ThreadPoolExecutor(exchange.fragments + 1, "island")
        self._asked: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._left, self._warned = False, ""
        self._state: Any = None
        self._step, self._first = step, step
        self._since = time.monotonic()
        self.figures = Figures()

    def after(self, step: int, state: Any, ending: bool = False) -> Any:
        """What is due between two steps.

        Args:
            step: steps done.
            state: after them; its buffers may be given to the state that is returned.
            ending: no step follows: finishes the exchanges that go on, and leaves.

        Returns:
            the state to go on with.
        """
        self._step, self._state = step, state
        if step == self._first + 1:  # which has compiled
            self._since = time.monotonic()
        while not self._asked.empty():
            self._asked.get()()
        for own in self._fragments:
            self._advance(own)
        if ending:
            self._wait(self._threads.submit(self._peers.leave))
            for own in self._fragments:
                if own.swap is not None:
                    self._wait(own.swap.result)
                    self._finish(own, own.swap)
            self._left = True
        state, self._state = self._state, None
        return state

    def between_steps(self, act: Callable[[Any], T]) -> T:
        """Calls `act(state)` between two steps; for other threads, which wait.

        Raises:
            RuntimeError: there is no step any more.
        """
        result: Future[T] = Future()

        def call() -> None:
            try:
                result.set_result(act(self._state))
            except Exception as error:
                result.set_exception(error)

        self._asked.put(call)
        while True:
            try:
                return result.result(1.0)
            except TimeoutError:
                if self._left and not result.done():
                    raise RuntimeError("the training has ended") from None

    def close(self) -> None:
        """Leaves, if that has not been done; what goes on is given up."""
        if not self._left:
            self._left = True
            self._peers.leave()
        self._threads.shutdown()

    # ------------------------------------------------------------ a fragment

    def _advance(self, own: Fragment) -> None:
        """Does what is due of a fragment."""
        every, count, delay = self._exchange[2:5]
        swap = own.swap
        if swap and swap.result.done():
            if swap.offer is None or self._step >= swap.made + delay:
                self._finish(own, swap)
        if self._step % every == own.number * every // count:
            if own.wanted and not (own.swap and own.swap.offer):
                self._alone(own)  # nobody has come for a round
            own.wanted = True
        if own.wanted and own.swap is None and (delay or self._has_company()):
            own.swap = self._begin(own)
        if own.wanted and delay == 0:
            if own.swap:
                self._wait(own.swap.result)
                self._finish(own, own.swap)
            if own.wanted:
                self._alone(own)
                own.wanted = False

    def _has_company(self) -> bool:
        return self._peers.place() is not None

    def _begin(self, own: Fragment) -> Swap:
        """Looks for a partner, in a thread: for a round, or what a slow link needs."""
        pace = (time.monotonic() - self._since) / max(self._step - self._first, 1)
        link = min(2 * own.needs, LONGEST)
        seconds = max(self._exchange.inner_steps * pace, SHORTEST, link)
        swap, fragment = Swap(Future()), own.number

        def make(state: Any) -> Any:
            swap.offer, swap.made = self._exchange.offer(state, fragment), self._step
            swap.began = time.monotonic()
            return swap.offer.message

        def filled() -> Message:
            arrays = jax.tree.leaves(self.between_steps(make))
            return self._message(fragment, tuple(np.asarray(x) for x in arrays))

        def swapped(empty: Message) -> Message | None:
            received = self._peers.swap(empty, seconds, filled)
            if swap.offer is not None:
                own.needs = time.monotonic() - swap.began
            return received

        swap.result = self._threads.submit(swapped, self._message(fragment, ()))
        return swap

    def _message(self, fragment: int, arrays: tuple[np.ndarray, ...]) -> Message:
        number = self._step // self._exchange.inner_steps
        return Message(number, fragment, self._exchange.weight, arrays)

    def _finish(self, own: Fragment, swap: Swap) -> None:
        """Takes the outer step with what the partner has sent, if the swap counts."""
        own.swap = None
        try:
            received = swap.result.result()
        except Exception as error:
            self._warn(f"an exchange failed, and the training goes on: {error}")
            return
        if received is None:
            return
        own.wanted = False
        sent = sum(x.nbytes for x in jax.tree.leaves(swap.offer.message))
        apart = self._absorb(own, swap.offer, received.arrays, received.weight)
        self._count(bytes=sent, apart=apart)

    def _alone(self, own: Fragment) -> None:
        """Takes the outer step without a partner."""
        offer = self._exchange.offer(self._state, own.number)
        self._absorb(own, offer, tuple(jax.tree.leaves(offer.message)), 0.0)
        self._count(alone=1)

    def _absorb(
        self, own: Fragment, offer: Any, arrays: tuple[Any, ...], weight: float
    ) -> Any:
        weights = self._exchange.weight, weight
        self._state, apart = self._exchange.absorb(
            self._state, own.number, offer, arrays, weights
        )
        return apart

    def _count(self, alone: int = 0, bytes: int = 0, apart: Any = None) -> None:
        old = self.figures
        self.figures = Figures(
            old.rounds + 1, old.alone + alone, old.bytes + bytes, old.waited, apart
        )

    def _warn(self, line: str) -> None:
        """Says a line, but not again and again."""
        if line != self._warned:
            self._say(line)
        self._warned = line

    def _wait(self, until: "Future[Any]") -> None:
        """Stands still, but for what other threads ask."""
        begin = time.monotonic()
        until.add_done_callback(lambda _: self._asked.put(lambda: None))
        while not until.done():
            self._asked.get()()
        waited = self.figures.waited + time.monotonic() - begin
        self.figures = self.figures._replace(waited=waited)
