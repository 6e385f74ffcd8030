"""Delivers the supervisor's events to a command or a webhook.

Each event is one JSON object. A command runs once per event and reads it from stdin; a
URL receives it as a POST body. A background thread delivers the events in order, so a
slow or broken hook does not delay the supervisor.
"""

import base64
import contextlib
import json
import queue
import re
import shlex
import subprocess
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from http.client import HTTPException
from typing import Any
from urllib.parse import unquote_to_bytes

from jaxlab.errors import ConfigError
from jaxlab.redaction import MASK, redact_urls

HOOK_EVENTS = frozenset(
    "diagnosis restart reorder resigned recovered lost takeover give_up done "
    "stopped hardware grow overdue warning".split()
)
"""The events that are delivered; the event log has all of them."""
QUEUE_SIZE = 1000
"""Maximum number of undelivered events; further ones are dropped."""
_DELIVERY_ERRORS = (OSError, ValueError, HTTPException, subprocess.SubprocessError)
_WEBHOOK = re.compile(r"(https?://)(?:([^/?#]*)@)?([^/?#]*)(.*)", re.DOTALL)
"""Matches the scheme, the login, the host with its port, and the rest."""

EventCallback = Callable[[Mapping[str, Any]], None]


@contextlib.contextmanager
def open_hook(
    target: str, log: Callable[[str], object], timeout: float = 10.0
) -> Iterator[EventCallback]:
    """Yields a non-blocking function that queues an event for delivery.

    `target` is an http(s) URL, a command line (run without a shell; `ConfigError` if it
    cannot be parsed), or "" to discard events. `log` gets a message when deliveries
    start to fail. One delivery may take `timeout` seconds, and so may draining the
    queue when the block exits; events still queued then are dropped.
    """
    if not target:
        yield lambda event: None
        return
    deliver = _make_sender(target, timeout)
    events: queue.Queue[bytes | None] = queue.Queue(QUEUE_SIZE)
    closed = threading.Event()

    def run() -> None:
        failing = False
        for body in iter(events.get, None):
            if closed.is_set():
                return
            try:
                deliver(body)
                failing = False
            except _DELIVERY_ERRORS as error:
                if not failing:
                    log(redact_urls(f"the hook {_name_target(target)} failed: {error}"))
                failing = True

    def enqueue(event: Mapping[str, Any]) -> None:
        if event.get("event") in HOOK_EVENTS:
            with contextlib.suppress(queue.Full):
                events.put_nowait(json.dumps(event).encode())

    thread = threading.Thread(target=run, name="jaxlab-hook", daemon=True)
    thread.start()
    try:
        yield enqueue
    finally:
        with contextlib.suppress(queue.Full):
            events.put(None, timeout=timeout)
        thread.join(timeout)
        closed.set()
        thread.join(timeout + 1)  # a running command is killed at its timeout


def _name_target(target: str) -> str:
    """Omits a webhook's path, which is the secret of Slack's and Discord's."""
    match = _WEBHOOK.fullmatch(redact_urls(target))
    if match is None:
        return target
    scheme, _, host, rest = match.groups()
    return scheme + host + (f"/{MASK}" if rest.strip("/") else rest)


def _make_sender(target: str, timeout: float) -> Callable[[bytes], None]:
    if match := _WEBHOOK.fullmatch(target):
        scheme, login, host, rest = match.groups()
        if not re.fullmatch(r"(\[.*\]|[^:\s]+)(:\d*)?", host) or re.search(r"\s", rest):
            raise ConfigError(
                "--hook is not a valid URL; check its host and port, and "
                "percent-encode its spaces and its password"
            )
        headers = {"Content-Type": "application/json"}
        if login:  # urllib would take it for a part of the host
            pair = unquote_to_bytes(login if ":" in login else f"{login}:")
            headers["Authorization"] = f"Basic {base64.b64encode(pair).decode()}"

        def post(body: bytes) -> None:
            request = urllib.request.Request(scheme + host + rest, body)
            for name, value in headers.items():
                request.add_unredirected_header(name, value)
            try:
                urllib.request.urlopen(request, timeout=timeout).close()
            except urllib.error.HTTPError as error:
                error.close()
                raise

        return post
    args = _split_command(target)

    def run(body: bytes) -> None:
        subprocess.run(args, input=body, timeout=timeout, check=True)

    return run


def _split_command(command: str) -> Sequence[str]:
    try:
        args = shlex.split(command)
    except ValueError as error:
        raise ConfigError(f"--hook {command}: {error}") from None
    if not args:
        raise ConfigError("--hook is blank: give a command or a URL")
    return args
