"""The hardware and kernel events that agents report, and their severities."""

from collections.abc import Mapping
from typing import Any, Literal, NamedTuple, get_args

Verdict = Literal["broken", "failed", "slowed", "note"]
"""Severity: "broken" (the vendor calls it fatal, or prescribes a reset), "failed" (it
may terminate a program, but the slot stays in use), "slowed" (programs are delayed) or
"note"."""
OOM_KIND = "memory"
"""The `kind` of an out-of-memory kill."""


class HardwareEvent(NamedTuple):
    """An event reported by a GPU, a network port or the kernel."""

    kind: str
    """A short name such as "xid 79", shared by repetitions of the event."""
    text: str
    """A human-readable description, without the host's name."""
    verdict: Verdict
    slot: int | None = None
    """The affected GPU's position among the visible ones; None: the whole host."""
    pid: int | None = None
    """The affected worker."""
    bus: str = ""
    """The affected GPU's PCI address; `listener.assign_slot` then completes `text`."""


class Rule(NamedTuple):
    """The event for a counter that has risen by `min_increase`, or else is nonzero."""

    kind: str
    verdict: Verdict
    text: str
    min_increase: int = 0


def parse_event(row: Mapping[str, Any]) -> HardwareEvent:
    """Parses a reported event; raises KeyError, TypeError or ValueError if invalid."""
    slot = row.get("slot")
    pid = row.get("pid")
    if any(n is not None and type(n) is not int for n in (slot, pid)):
        raise ValueError("a hardware event's slot and pid must be integers")
    if row["verdict"] not in get_args(Verdict):
        raise ValueError(f"a hardware event's verdict must be in {get_args(Verdict)}")
    return HardwareEvent(str(row["kind"]), str(row["text"]), row["verdict"], slot, pid)
