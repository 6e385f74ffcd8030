"""Sends Chrome DevTools Protocol (CDP) commands over a pipe, and receives its events.

Protocol reference: https://chromedevtools.github.io/devtools-protocol/
"""

import abc
import contextlib
import json
import os
import queue
import select
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

from jaxlab.rl.envs.api import Crash

MAX_MESSAGE_BYTES = 2**26
Command = tuple[str, Mapping[str, Any]]
"""A CDP method and its parameters."""


class Connection(abc.ABC):
    """A browser's pipe, which a thread of its own reads; thread-safe."""

    def __init__(self, read_fd: int, write_fd: int, timeout: float) -> None:
        self.timeout = timeout
        self.failure = ""
        """The reason why the browser is dead; empty while it is alive."""
        self._read_fd = read_fd
        self._write_fd = write_fd
        self._replies: dict[int, tuple[str | None, queue.SimpleQueue]] = {}
        self._last_id = 0
        self._lock = threading.Lock()
        self._reader = threading.Thread(target=self._read_loop, daemon=True)
        self._reader.start()

    def call(
        self,
        *commands: Command,
        session: str | None = None,
        timeout: float | None = None,
        check: Callable[[], None] = lambda: None,
    ) -> list[dict[str, Any]]:
        """Sends a batch of commands, which run in order, and returns their results.

        They go to the tab `session`, or else to the browser. `timeout` is in seconds
        for the whole batch; None: the browser's default. `check` may raise to cancel
        the batch; no interruption is lost between that and its start.

        Raises:
            Crash: if the browser or the tab is dead, or on a timeout.
            ValueError: if the browser rejects a command.
        """
        deadline = time.monotonic() + (self.timeout if timeout is None else timeout)
        pending = []
        message = b""
        results = []
        try:
            with self._lock:
                if self.failure:
                    raise Crash(self.failure)
                check()
                for method, parameters in commands:
                    self._last_id += 1
                    reply_queue: queue.SimpleQueue = queue.SimpleQueue()
                    self._replies[self._last_id] = session, reply_queue
                    pending.append((self._last_id, method, reply_queue))
                    message += _encode_command(
                        self._last_id, method, parameters, session
                    )
                self._write(message, deadline)
            for _, method, reply_queue in pending:
                remaining = max(deadline - time.monotonic(), 0.0)
                try:
                    reply = reply_queue.get(timeout=remaining)
                except queue.Empty:
                    raise Crash(f"{method} timed out") from None
                if isinstance(reply, Exception):
                    raise reply
                if "error" in reply:
                    raise ValueError(f"{method}: {reply['error'].get('message')}")
                results.append(reply.get("result", {}))
        finally:
            for message_id, _, _ in pending:
                self._replies.pop(message_id, None)
        return results

    @abc.abstractmethod
    def _handle_event(
        self, method: str, params: Mapping[str, Any], session: str
    ) -> None:
        """Handles an event on the reader thread, which must not wait for a reply."""

    def _send(
        self, method: str, parameters: Mapping[str, Any], session: str | None = None
    ) -> None:
        """Sends a command without waiting for its reply."""
        with self._lock:
            self._last_id += 1
            message = _encode_command(self._last_id, method, parameters, session)
            with contextlib.suppress(Crash):
                self._write(message, time.monotonic() + 1.0)

    def _interrupt(self, session: str, error: Exception) -> None:
        """Makes the pending calls of a tab raise an error."""
        with self._lock:
            for owner, reply_queue in list(self._replies.values()):
                if owner == session:
                    reply_queue.put(error)

    def _mark_dead(self, reason: str) -> None:
        with self._lock:
            self.failure = self.failure or reason
            # A woken caller removes its entries without the lock.
            for _, reply_queue in list(self._replies.values()):
                reply_queue.put(Crash(self.failure))

    def _write(self, message: bytes, deadline: float) -> None:
        """Writes with a deadline, in case the browser hangs. Requires the lock."""
        view = memoryview(message)
        while view:
            remaining = max(deadline - time.monotonic(), 0.0)
            if not select.select([], [self._write_fd], [], remaining)[1]:
                raise Crash("the browser has stopped reading its pipe")
            try:
                view = view[os.write(self._write_fd, view) :]
            except BlockingIOError:
                continue
            except OSError:
                raise Crash(self.failure or "the browser has exited") from None

    def _read_loop(self) -> None:
        """Dispatches messages on the reader thread until the browser exits."""
        buffer = bytearray()
        reason = "the browser has exited"
        try:
            while chunk := os.read(self._read_fd, 1 << 20):
                start = len(buffer)
                buffer += chunk
                while (end := buffer.find(0, start)) >= 0:
                    self._dispatch(json.loads(bytes(buffer[:end])))
                    del buffer[: end + 1]
                    start = 0
                if len(buffer) > MAX_MESSAGE_BYTES:
                    reason = (
                        f"the browser sent a message above {MAX_MESSAGE_BYTES} bytes"
                    )
                    break
        except OSError:
            pass  # the browser has exited
        except ValueError, KeyError:
            reason = "the browser sent a malformed message"
        finally:
            self._mark_dead(reason)
            os.close(self._read_fd)  # only here, since the descriptor may be reused

    def _dispatch(self, message: Mapping[str, Any]) -> None:
        if "id" not in message:
            session = message.get("sessionId", "")
            self._handle_event(message["method"], message.get("params", {}), session)
        elif entry := self._replies.pop(message["id"], None):
            entry[1].put(message)


def _encode_command(
    message_id: int, method: str, parameters: Mapping[str, Any], session: str | None
) -> bytes:
    entry = {"id": message_id, "method": method, "params": parameters}
    if session is not None:
        entry["sessionId"] = session
    return json.dumps(entry).encode() + b"\0"
