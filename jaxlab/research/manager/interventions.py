"""Human-in-the-loop control: user messages, delivered through a maildir-style inbox.

A message is a file that appears atomically in `inbox/new` and moves to `inbox/cur` once
read. Several users can send messages, also over ssh, and a message to a stopped study
is delivered when it resumes.
"""

import contextlib
import dataclasses
import getpass
import os
import secrets
import signal
import time
from collections.abc import Callable, Container, Iterator
from pathlib import Path
from types import FrameType
from typing import Literal, get_args

from jaxlab.errors import UserError
from jaxlab.research.storage.state import TEXT_COMMANDS, Study, fold_events
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.tool import Context, tool
from jaxlab.research.types import Interrupted, NeedsHuman, StoppedByUser, ToolError
from jaxlab.system import logs

logger = logs.get_logger(__name__)
Command = Literal["say", "interrupt", "pause", "resume", "stop", "approve", "deny"]
MAX_MESSAGE_CHARS = 16_384
MAX_QUESTION_CHARS = 2_000


@dataclasses.dataclass(frozen=True)
class Message:
    """A user's command or message to a study."""

    id: str
    """A unique ID that sorts by time."""
    command: Command
    text: str = ""
    target: str = ""
    """The approval request that `approve` or `deny` answers."""
    sender: str = ""


def send_message(
    ws: Workspace, command: Command, text: str = "", target: str = ""
) -> str:
    """Posts a message and returns its ID; `UserError` if too long or unwritable."""
    if len(text) > MAX_MESSAGE_CHARS:
        raise UserError(
            f"the message has {len(text)} characters (limit: {MAX_MESSAGE_CHARS}); "
            "save the text in the workspace's notes folder and send its path instead"
        )
    name = f"{time.time_ns():020d}-{secrets.token_hex(4)}"
    try:
        sender = getpass.getuser()
    except KeyError, OSError:
        sender = str(os.getuid())
    message = Message(name, command, text, target, sender)
    try:
        ws.write_json(f"inbox/new/{name}.json", message)
    except OSError as error:
        raise UserError(f"cannot write {ws.root}/inbox: {error.strerror}") from error
    return name


def check_target(ws: Workspace, target: str) -> None:
    """Raises `UserError` unless the study has requested an approval of `target`."""
    study = fold_events(ws.read_events())
    if target not in study.approval_requests:
        raise UserError(
            f"the study has requested no approval of {target!r}; it waits for "
            f"{study.awaited or 'none'}"
        )


@tool("idempotent")
def ask_user(context: Context, question: str) -> str:
    """Shows the user a question, and returns at once.

    Continue on your best assumption. An answer, if any, arrives as a message.

    Args:
        question: a self-contained question, and what you assume until it is answered.
    """
    text = " ".join(question.split())
    if not 0 < len(text) <= MAX_QUESTION_CHARS:
        raise ToolError(f"a question has 1 to {MAX_QUESTION_CHARS} characters")
    if all(text != other.text for other in fold_events(context.events()).questions):
        context.record("question", text=text)
        logger.info(f"{context.agent} asks: {text}")
    return "asked; continue without waiting for an answer"


TOOLS = (ask_user,)


def unread_messages(ws: Workspace) -> list[Message]:
    """Returns the unread messages, oldest first, and moves invalid files aside."""
    unread = []
    try:
        names = sorted(os.listdir(ws.root / "inbox/new"))
    except FileNotFoundError:
        return []
    for name in names:
        if name.startswith("."):
            continue
        message = _read_message(ws, name)
        if message is None:
            with contextlib.suppress(OSError):
                inbox = ws.root / "inbox"
                os.replace(inbox / "new" / name, inbox / "cur" / f"bad-{name}")
        else:
            unread.append(message)
    return unread


def has_unread_text(ws: Workspace) -> bool:
    """Returns whether an unread message asks something of the agents."""
    return any(m.text and m.command in TEXT_COMMANDS for m in unread_messages(ws))


def end_unread_pause(ws: Workspace) -> None:
    """Sends a `resume` message if an unread `pause` is still in the inbox.

    Otherwise a pause that was sent before the study was resumed would take effect now.
    """
    if any(message.command == "pause" for message in unread_messages(ws)):
        send_message(ws, "resume")


def drain_inbox(
    ws: Workspace, journaled_ids: Container[str], append: Callable[..., object]
) -> Iterator[Message]:
    """Journals and yields the unread messages, oldest first, marking them as read.

    `append(agent, kind, **data)` writes an event. It is skipped for `journaled_ids`, so
    a crash cannot duplicate a message.
    """
    new = ws.root / "inbox/new"
    cur = ws.root / "inbox/cur"
    for message in unread_messages(ws):
        if message.id not in journaled_ids:
            row = dataclasses.asdict(message)
            append("human", "human", message=row.pop("id"), **row)
        cur.mkdir(exist_ok=True)  # git and some archives drop an empty folder
        with contextlib.suppress(FileNotFoundError):
            os.replace(new / f"{message.id}.json", cur / f"{message.id}.json")
        yield message


class Inbox:
    """The driver's end of the inbox: messages, approvals, pauses and signals."""

    def __init__(
        self,
        ws: Workspace,
        study: Study,
        append: Callable[..., object],
        check_limits: Callable[[], None],
        terminate_runs: Callable[[], None],
    ) -> None:
        self._ws = ws
        self._study = study
        self._append = append
        self._check_limits = check_limits
        self._terminate_runs = terminate_runs
        self._signals: list[int] = []
        self._polled_at = 0.0
        self._has_unread = False

    def poll(self, force: bool = False) -> bool:
        """Returns whether a message is pending, checking at 10 Hz unless `force`.

        Raises:
            Interrupted: an `interrupt` or `stop` message or a signal has arrived.
            BudgetSpent: a limit is reached.
        """
        now = time.monotonic()
        if force or now - self._polled_at >= 0.1:
            self._polled_at = now
            messages = unread_messages(self._ws)
            self._has_unread = bool(messages)
            urgent = any(m.command in ("interrupt", "stop") for m in messages)
            if self._signals or urgent:
                raise Interrupted
            self._check_limits()
        return self._has_unread

    def process_messages(self) -> None:
        """Handles messages, blocking while paused; may raise `StoppedByUser`."""
        paused = False
        while True:
            if self._signals:
                raise StoppedByUser(signal.Signals(self._signals[0]).name)
            for message in drain_inbox(self._ws, self._study.messages, self._append):
                logger.info(format_message(message))
                if message.command == "stop":
                    raise StoppedByUser(message.text or "stopped by the user")
                if message.command == "interrupt":
                    self._terminate_runs()
                if message.command in ("pause", "resume"):
                    paused = message.command == "pause"
            self._has_unread = False
            if paused:
                time.sleep(0.1)
            elif not unread_messages(self._ws):  # more may have arrived meanwhile
                return

    def await_approval(
        self,
        target: str,
        description: str,
        timeout: float,
        details: str,
        check: Callable[[], None],
    ) -> None:
        """Requests approval, showing `details`, and waits for the user's decision.

        `check` may raise to end the wait. Raises `NeedsHuman` if no `approve` or `deny`
        arrives within `timeout` seconds, not counting pauses.
        """
        study = self._study
        if target in study.approvals:
            return
        if target != study.awaited:
            shown = {"shown": details} if details else {}
            data = {"target": target, "what": description, **shown}
            self._append("driver", "approval_request", **data)
        logger.info(
            f"waiting for `approve {target}`: {description}\n{details}".rstrip()
        )
        deadline = study.active_seconds(time.time()) + timeout
        while True:
            self.process_messages()
            if study.approvals.get(target) is False:
                return
            check()
            if target in study.approvals:
                return
            self._check_limits()
            if study.active_seconds(time.time()) >= deadline:
                raise NeedsHuman(
                    f"{description} needs approval; resume after `jaxlab research "
                    f"approve {self._ws.root} {target}`"
                )
            time.sleep(0.05)

    def sleep(self, seconds: float) -> None:
        """Sleeps for `seconds`, while it handles messages and enforces the budget."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            time.sleep(min(seconds, 0.05))
            self.process_messages()
            self._check_limits()

    @contextlib.contextmanager
    def catch_signals(self) -> Iterator[None]:
        """Makes SIGINT and SIGTERM stop the study gracefully, like a `stop` message."""

        def on_signal(signum: int, frame: FrameType | None) -> None:
            self._signals.append(signum)

        signums = (signal.SIGINT, signal.SIGTERM)
        previous = []
        with contextlib.suppress(ValueError):  # not in the main thread
            previous = [signal.signal(n, on_signal) for n in signums]
        try:
            yield
        finally:
            for signum, handler in zip(signums, previous, strict=False):
                signal.signal(signum, handler)


def _read_message(ws: Workspace, name: str) -> Message | None:
    path = f"inbox/new/{name}"
    try:
        if Path(ws.root, path).lstat().st_size > 8 * MAX_MESSAGE_CHARS:
            return None
        row = ws.read_json(path)
        message = Message(**row)
    except ToolError, TypeError, OSError, ValueError, RecursionError:
        return None
    texts = (message.id, message.text, message.target, message.sender)
    is_valid = (
        all(isinstance(text, str) for text in texts)
        and message.command in get_args(Command)
        and f"{message.id}.json" == name
        and len(message.text) <= MAX_MESSAGE_CHARS
    )
    return message if is_valid else None


def format_message(message: Message) -> str:
    """Formats a message as one log line."""
    command = "" if message.command == "say" else message.command
    fields = (f"{message.sender or 'user'}:", command, message.target)
    return " ".join(filter(None, (*fields, message.text)))
