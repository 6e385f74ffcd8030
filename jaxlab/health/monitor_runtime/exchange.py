"""Carries the ranks' steps to rank 0, through the key-value store of `jax.distributed`.

No call waits for another rank, so ranks may lag, end early or not monitor at all.
"""

import collections
import json
import math
import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax

from jaxlab.health.monitor_runtime.accounting import RankStep

MAX_UNREAD = 32  # messages of a rank; it deletes older ones, in case nobody reads them
PATIENCE_S = 30.0  # for a rank's report of a step, after which it counts as missing
MAX_AHEAD = 100_000  # steps of a rank that rank 0 has not yet run


class Message(NamedTuple):
    """A rank's report."""

    rank: int
    steps: Sequence[RankStep]
    collectives: dict[int, float] | None = None
    """The result of a requested profile."""
    is_last: bool = False


class Mailbox:
    """One monitor's keys. Methods raise JaxRuntimeError if the service has ended."""

    def __init__(self, session: int) -> None:
        """`session` tells apart the monitors that a process opens one after another."""
        self._prefix = f"jaxlab/monitor/{session}"
        self._sent = 0

    def send(self, client: Any, message: Message) -> None:
        """Posts a message for rank 0."""
        folder = f"{self._prefix}/steps/{message.rank}"
        self._sent += 1
        client.key_value_set(f"{folder}/{self._sent:012d}", json.dumps(message), True)
        if self._sent > MAX_UNREAD:
            client.key_value_delete(f"{folder}/{self._sent - MAX_UNREAD:012d}")

    def receive(self, client: Any) -> list[Message]:
        """Removes and returns the posted messages, each rank's in order."""
        messages = []
        for key, text in sorted(client.key_value_dir_get(f"{self._prefix}/steps")):
            client.key_value_delete(key)
            rank, steps, profile, is_last = json.loads(text)
            profile = profile and {int(device): x for device, x in profile.items()}
            steps = [RankStep(*step) for step in steps]
            messages.append(Message(rank, steps, profile, is_last))
        return messages

    def claim_hang(self, client: Any, steps: int, place: str | None) -> bool:
        """Returns whether this rank is the first to report a hang after `steps` steps.

        `place` is the code location at which this rank hangs, and each location is
        reported by only one rank. None means that this rank only waits for other ranks.
        Such a wait is reported only if no hang has been reported within one step of
        `steps`.
        """
        folder = f"{self._prefix}/hangs"
        if place is None:
            claims = client.key_value_dir_get(folder)
            if any(abs(int(count) - steps) <= 1 for _, count in claims):
                return False
        digest = zlib.crc32((place or "").encode())
        key = f"{folder}/{steps}-{digest}"
        try:
            client.key_value_set(key, str(steps))
        except jax.errors.JaxRuntimeError as error:
            if "ALREADY_EXISTS" in str(error):
                return False
            raise
        return True

    def request_profile(self, client: Any, number: int) -> None:
        """Asks all ranks for their profile with this number, counted from 1."""
        client.key_value_set(f"{self._prefix}/profile/latest", str(number), True)

    def count_requests(self, client: Any) -> int:
        """Returns the number of the latest profile that was requested."""
        entries = client.key_value_dir_get(f"{self._prefix}/profile")
        return max((int(text) for _, text in entries), default=0)


class Aligner:
    """Holds rank 0's steps until the other ranks have reported the same ones."""

    def __init__(self, size: int) -> None:
        self.size = size
        self._queues = [
            collections.deque[RankStep](maxlen=MAX_AHEAD) for _ in range(size)
        ]
        self._latest: list[tuple[float, ...]] = [(-math.inf,)] * size
        # The times at which rank 0's steps arrived, and the last step of each batch.
        self._arrivals = collections.deque[tuple[float, tuple[float, ...]]]()

    def add(self, message: Message) -> None:
        """Stores a message's steps."""
        self._queues[message.rank].extend(message.steps)
        if message.is_last:
            self._latest[message.rank] = (math.inf,)
        elif message.steps:
            self._latest[message.rank] = message.steps[-1][:2]

    @property
    def is_complete(self) -> bool:
        """Whether no step waits for a report."""
        return not self._queues[0] or self._queues[0][-1][:2] <= min(self._latest)

    @property
    def held_seconds(self) -> float:
        """The duration of the steps that wait for a report."""
        return sum((sum(step.causes.values()) for step in self._queues[0]), start=0.0)

    def pop(self, now: float) -> list[list[RankStep | None]]:
        """Returns, by rank, the steps that are complete or overdue at time `now`."""
        by_rank: list[list[RankStep | None]] = [[] for _ in self._queues]
        first = self._queues[0]
        reached = min(self._latest)
        if first:
            self._arrivals.append((now, first[-1][:2]))
        while self._arrivals and self._arrivals[0][0] <= now - PATIENCE_S:
            reached = max(reached, self._arrivals.popleft()[1])
        while first and first[0][:2] <= reached:
            key = first[0][:2]
            for steps, queue in zip(by_rank, self._queues, strict=True):
                while queue and queue[0][:2] < key:
                    queue.popleft()
                steps.append(queue.popleft() if queue and queue[0][:2] == key else None)
        return by_rank
