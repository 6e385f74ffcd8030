"""Tracks a tab's requests, and separates those that a step awaits from polls."""

import collections
import threading
import time
from collections.abc import Mapping
from typing import Any

NAVIGATION = "navigation"
"""The id and the key of a navigation that has been requested."""
_STREAMS = ("EventSource", "Media", "Ping")
_MAX_REPEATS = 5
"""A request that is made this often in one step, one after the other, is a poll."""
_POLL_GAP_S = 0.1


class RequestLog:
    """A tab's requests in flight, and which of them a step must await; thread-safe.

    A step does not await polls, which a page may send forever. Requests with the same
    method, path and body share a key. A key becomes a poll if its request takes too
    long or keeps repeating, and stays a poll for as long as the page keeps sending it.
    """

    def __init__(self) -> None:
        self.started = 0
        """The number of requests so far."""
        self.awaited = 0
        """The number of those that were no polls."""
        self._keys: dict[str, str] = {}
        self._pending: set[str] = set()
        self._polls: dict[str, float] = {}
        self._repeats: collections.Counter[str] = collections.Counter()
        self._lock = threading.Lock()

    @property
    def is_loading(self) -> bool:
        """Whether any request is in flight."""
        return bool(self._keys)

    @property
    def is_busy(self) -> bool:
        """Whether a request of this step is in flight that is no poll."""
        return bool(self._pending)

    def record_request(self, event: Mapping[str, Any]) -> None:
        """Records a Network.requestWillBeSent event."""
        # A worker's script has no loader, and its end is reported to the worker.
        if event.get("type") not in _STREAMS and event.get("loaderId") != "":
            request = event["request"]
            path = request["url"].partition("?")[0][:500]
            body = hash(request.get("postData"))
            self.start(event["requestId"], f"{request['method']} {path} {body}")

    def start(self, request: str, key: str) -> None:
        """Records the start of a request."""
        with self._lock:
            self.started += 1
            if key not in self._keys.values() and key != NAVIGATION:
                self._repeats[key] += 1
            self._keys[request] = key
            if key in self._polls or self._repeats[key] > _MAX_REPEATS:
                self._polls[key] = time.monotonic()
            else:
                self._pending.add(request)
                self.awaited += 1

    def finish(self, request: str) -> None:
        """Records the end of a request."""
        with self._lock:
            self._pending.discard(request)
            if (key := self._keys.pop(request, "")) in self._polls:
                self._polls[key] = time.monotonic()

    def forget_requests(self) -> None:
        """Drops the requests of a document that is gone; they get no further events."""
        with self._lock:
            navigation = {NAVIGATION} & self._pending
            self._keys = dict.fromkeys(navigation, NAVIGATION)
            self._pending = navigation

    def give_up(self) -> None:
        """Stops awaiting the requests in flight, and takes them for long polls."""
        with self._lock:
            self._keys.pop(NAVIGATION, None)
            for request in self._pending - {NAVIGATION}:
                self._polls[self._keys[request]] = time.monotonic()
            self._pending.clear()

    def begin_step(self) -> None:
        """Stops awaiting earlier requests, and forgets the polls that have ended."""
        with self._lock:
            recent = time.monotonic() - _POLL_GAP_S
            in_flight = set(self._keys.values())
            self._polls = {
                key: seen
                for key, seen in self._polls.items()
                if key in in_flight or seen > recent
            }
            self._pending &= {NAVIGATION}
            self._repeats.clear()
