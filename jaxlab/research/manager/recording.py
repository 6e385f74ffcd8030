"""The inputs that a replay takes from a recorded study, besides responses and runs.

These are the user's interventions, and the tool results that depend on timing or on
files which a replay lacks. All other results are computed again.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.research.storage.journal import Event, read_journal
from jaxlab.research.storage.state import Study
from jaxlab.research.storage.workspace import Workspace

_STEPS = ("agent_start", "agent_end", "reply", "tool_end", "remark")
"""Events that a replay repeats one for one, so that their count is a position."""
_READERS = ("list_files", "read", "read_code", "describe_config")


class Recording:
    """The study that `options` replay; empty without one, and before protocol 3."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        self.initial_options: dict[str, Any] = {}
        """The options that a resumption may have changed, as they were at first."""
        self.windows: dict[tuple[str, int], list[int]] = {}
        """Context and output limits of each answered request, by session and turn."""
        self.outcomes: dict[str, dict[str, Any]] = {}
        """The `tool_end` data that replaces a call's own outcome, by call ID."""
        self.rejected: set[str] = set()
        """Calls that failed without any effect, and are not repeated."""
        self.runs: dict[str, set[str]] = {}
        """For each call in `outcomes`, the runs that had started when it returned."""
        self._interventions: list[tuple[int, Event]] = []
        if "recorded" in options and options.get("protocol", 1) >= 3:
            self.workspace = Workspace(Path(options["recorded"]))
            self._load(read_journal(self.workspace.root / "journal.jsonl"))

    def _load(self, events: Sequence[Event]) -> None:
        study = Study()
        position = 0
        self.initial_options["settings"] = events[0].data["options"]["settings"]
        for event in events[:-1] if events[-1].kind == "finish" else events:
            study.apply(event)
            position += event.kind in _STEPS
            data = event.data
            if event.kind in ("human", "finish", "resume"):
                self._interventions.append((position, event))
            elif event.kind == "request":
                self.windows[data["session"], data["turn"]] = data["window"]
            elif event.kind == "tool_end" and data["tool"] not in (
                "delegate",
                "finish",
            ):
                call = data["call"]
                status = data["status"]
                if status != "ok" and study.started.get(call) == event.i - 1:
                    self.rejected.add(call)
                in_flight = {"running", "cancelled"} & {*study.runs.values()}
                if in_flight or status != "ok" or data["tool"] in _READERS:
                    self.outcomes[call] = data
                    self.runs[call] = set(study.runs)

    def next_intervention(self, events: Sequence[Event]) -> Event | None:
        """Returns the recorded event that is due after the replay's `events`."""
        if not self._interventions:
            return None
        position = sum(event.kind in _STEPS for event in events)
        pending = self._interventions[sum("replayed" in e.data for e in events) :]
        return pending[0][1] if pending and pending[0][0] <= position else None
