"""What an island needs of the others: somebody to swap weights with."""

from collections.abc import Callable
from typing import NamedTuple, Protocol, runtime_checkable

import numpy as np


class Message(NamedTuple):
    """What two islands swap."""

    round: int
    """how many exchanges the sender's schedule has had, also before it joined"""
    fragment: int
    """which part of the weights this is"""
    weight: float
    """how much the sender counts in the average, such as the tokens since its last"""
    arrays: tuple[np.ndarray, ...]


@runtime_checkable
class Peers(Protocol):
    """The other islands. Calls may come from any thread."""

    def swap(
        self,
        message: Message,
        seconds: float,
        fresh: Callable[[], Message] | None = None,
    ) -> Message | None:
        """Finds an island that offers the same fragment, and swaps with it.

        Two meet only while both have an offer open, and islands are not in step: so an
        offer should be open for nearly all the time until the next of its fragment.
        Several fragments can be offered at a time, each from a thread.

        Args:
            message: what is sent; the partner's arrays have the same dtypes and shapes.
            seconds: after which this returns, whatever the others do.
            fresh: called, in another thread, when a partner is found, and again if that
                one fails: gives the message of that moment, of the same fragment, to be
                sent in place of `message`.

        Returns:
            the partner's message; None if nobody had one in time, or a link failed:
            then neither of the two uses the other's.
        """
        ...

    def place(self) -> int | None:
        """The greatest `round` of the other living islands; None: there are none.

        An island that starts again learns by it how far the others are.
        """
        ...

    def ticket(self, kept: int | None = None) -> int:
        """A small number that no other island of the group has, or has had.

        Args:
            kept: the one of an earlier start, which stays.

        Raises:
            UserError: the place where the islands meet is away.
        """
        ...

    def share(self, state: Callable[[], bytes]) -> None:
        """From now on newcomers are given what `state` returns."""
        ...

    def fetch(self, seconds: float) -> bytes | None:
        """What a living island shares, for a newcomer; None: nobody shares yet.

        Raises:
            UserError: others do, and none of them has given it in time.
        """
        ...

    def leave(self) -> None:
        """Says goodbye, after the swap that is going on."""
        ...
