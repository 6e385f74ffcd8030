"""Budget checks and loop detection, as pure functions of a study's state.

The driver enforces them, so a model cannot override them.
"""

import dataclasses
import re

from jaxlab.errors import ConfigError
from jaxlab.research.storage.journal import canonical_json
from jaxlab.research.storage.state import (
    Call,
    Entry,
    Outcome,
    Remark,
    Reply,
    Session,
    Usage,
)
from jaxlab.research.types import Budget

MAX_REPEATS = 3
"""Number of times an agent may repeat a call that returns the same result."""
MAX_FAILED_CALLS = 5
"""Consecutive failed or rejected calls after which an agent is stuck."""
MAX_REJECTED_FINISHES = 2
"""Rejected `finish` calls that are allowed without progress in between."""


UNITS = {
    "wall": {"s": 1, "m": 60, "h": 3600, "d": 86400},
    "tokens": {"k": 10**3, "m": 10**6},
    "disk": {"k": 10**3, "m": 10**6, "g": 10**9, "t": 10**12},
}


def parse_budget(text: str) -> Budget:
    """Parses `runs=12,wall=30m,tokens=500k,usd=2,disk=4g`, or raises `ConfigError`."""
    fields = {f.name: f for f in dataclasses.fields(Budget)}
    values: dict[str, int | float] = {}
    for item in filter(None, (part.strip() for part in text.split(","))):
        name, _, amount = item.partition("=")
        if name not in fields:
            raise ConfigError(
                f"--budget {item!r}: the limits are {', '.join(fields)}, "
                "as in runs=12,wall=30m"
            )
        match = re.fullmatch(r"([0-9]*\.?[0-9]+)([a-z]?)", amount.strip().lower())
        units = UNITS.get(name, {})
        if not match or (match[2] and match[2] not in units):
            unit_hint = f" and a unit of {', '.join(units)}" if units else ""
            raise ConfigError(f"--budget {item!r}: expected a number{unit_hint}")
        value = float(match[1]) * units.get(match[2], 1)
        values[name] = value if name in ("usd", "wall") else int(value)
    return Budget(**values)  # pyright: ignore[reportArgumentType]


def exhausted_limit(usage: Usage, disk: int, budget: Budget) -> str | None:
    """Describes the first limit that has been reached, or returns None."""
    tokens = usage.tokens_in + usage.tokens_out
    for name, used, limit in (
        ("tokens", tokens, budget.tokens),
        ("usd", usage.usd, budget.usd),
        ("wall", usage.wall, budget.wall),
        ("disk", disk, budget.disk),
        ("turns", usage.requests, budget.turns),
    ):
        if limit is not None and used >= limit:
            return f"{name}: {used:.6g} of {limit:.6g}"
    return None


def stuck_reason(session: Session, last_progress: int) -> str | None:
    """Returns the reason why an agent is stuck, or None if it may continue.

    `last_progress` is the index of the last event of a kind in `state.PROGRESS_KINDS`.
    """
    entries = session.entries[session.stuck_check_start :]
    outcomes = [e for e in entries if isinstance(e, Outcome)]
    recent = [e for e in outcomes if e.event > last_progress]
    rejected = [e for e in recent if e.call.tool == "finish" and e.status != "held"]
    if len(rejected) > MAX_REJECTED_FINISHES:
        return f"asked to finish {len(rejected)} times without mending anything"
    replies = [e for e in entries if isinstance(e, Reply)][-MAX_REPEATS:]
    if len(replies) == MAX_REPEATS and all(map(_is_truncated, replies)):
        remedy = "--max-new-tokens allows longer ones"
        return f"its last {len(replies)} answers were cut off; {remedy}"
    if len(replies) == MAX_REPEATS and not any(r.calls for r in replies):
        return f"called no tool in {MAX_REPEATS} turns"
    tail = outcomes[-MAX_FAILED_CALLS:]
    if sum(e.status in ("error", "refused") for e in tail) == MAX_FAILED_CALLS:
        return f"{MAX_FAILED_CALLS} calls in a row failed or were refused"
    return None


def next_reminder(session: Session, max_output_tokens: int) -> str | None:
    """Returns a corrective message if the last reply was truncated or called no tool.

    Returns None if any message has already followed that reply.
    """
    said = [entry for entry in session.entries if not isinstance(entry, Outcome)]
    if not said or not isinstance(reply := said[-1], Reply):
        return None
    if _is_truncated(reply):
        return (
            f"your answer was cut off at its limit of {max_output_tokens} tokens, "
            "thoughts included; think less, and pass long texts on in parts"
        )
    return None if reply.calls else "call a tool, or finish; text alone does nothing"


def _is_truncated(reply: Reply) -> bool:
    return reply.message.get("finish_reason") == "length"


def count_repeats(session: Session, call: Call) -> int:
    """Counts how often in a row this call has returned its latest result.

    The count restarts at each user message or interrupt, since those end calls early
    and the agent is right to repeat them.
    """
    user_positions = [i for i, e in enumerate(session.entries, 1) if _is_from_user(e)]
    outcomes = [
        e
        for e in session.entries[max(user_positions, default=0) :]
        if isinstance(e, Outcome)
        and (e.call.tool, e.call.args) == (call.tool, call.args)
        and e.status not in ("refused", "held")
    ]
    count = 0
    for outcome in reversed(outcomes):
        if canonical_json(outcome.result) != canonical_json(outcomes[-1].result):
            break
        count += 1
    return count


def _is_from_user(entry: Entry) -> bool:
    if isinstance(entry, Remark):
        return entry.origin == "human"
    return isinstance(entry, Outcome) and entry.status == "interrupted"
