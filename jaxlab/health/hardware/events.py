"""The hardware and kernel events that agents report, and their severities."""

from typing import Literal, NamedTuple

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
