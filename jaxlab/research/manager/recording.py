"""The inputs that a replay takes from a recorded study, besides responses and runs.

These are the user's interventions, and the tool results that depend on timing or on
files which a replay lacks. All other results are computed again; see `divergence`.
"""

import collections
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.research.experimentation import runner
from jaxlab.research.experimentation.fingerprint import CHECKOUT
from jaxlab.research.llm import images
from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.state import Study, is_blob, read_result
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.types import PLAN_TOOLS, StoppedByUser

_STEPS = ("agent_start", "agent_end", "reply", "tool_end", "remark")
"""Events that a replay repeats one for one, so that their count is a position."""
_REGISTRATIONS = ("plan", "amendment")
_CHANGEABLE = ("settings", "agent_models")
_READERS = ("list_files", "read", "read_code", "describe_config", "look")
_QUESTION_PARSERS = ("read_question", "follow_up")
"""Tools that load the user's configs, which a study that was moved may lack."""


class Recording:
    """The study that `options` replay; empty without one."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        self.initial_options: dict[str, Any] = {}
        """The options that a resumption may have changed, as they were at first."""
        self.outcomes: dict[str, dict[str, Any]] = {}
        """The `tool_end` data that replaces a call's own outcome, by call ID."""
        self.rejected: set[str] = set()
        """Calls that failed without any effect, and are not repeated."""
        self.runs: dict[str, set[str]] = {}
        """For each call in `outcomes`, the runs that had started when it returned."""
        self.skipped: dict[str, list[Event]] = {}
        """Calls that the user cut short or that need missing configs, with the events
        that a replay copies instead."""
        self.settled: set[str] = set()
        """Calls whose approval and timing the recording has settled."""
        self.unstarted: set[str] = set()
        """The settled calls that were denied, held or invalid."""
        self._stop: tuple[int, str] | None = None
        self._effects_before_stop: list[Event] = []
        self._starts: collections.Counter[str] = collections.Counter()
        self._results: dict[str, Any] = {}
        self._interventions: list[tuple[int, Event]] = []
        if "recorded" in options:
            self.workspace = Workspace(Path(options["recorded"]))
            self._load(self.workspace.read_events())

    def _load(self, events: Sequence[Event]) -> None:
        study = Study()
        position = 0
        options = events[0].data["options"]
        self.initial_options = {k: options[k] for k in _CHANGEABLE if k in options}
        configs = options.get("configs", ())
        has_configs = all((CHECKOUT / path).exists() for path in configs)
        effects: dict[str, list[Event]] = {}
        call = ""
        for event in events[:-1] if events[-1].kind == "finish" else events:
            study.apply(event)
            position += event.kind in _STEPS
            data = event.data
            is_late_end = (event.agent, event.kind) == ("driver", "run_end")
            if event.kind in ("human", "finish", "resume") or is_late_end:
                self._interventions.append((position, event))
            elif event.kind == "tool_start":
                call = data["call"]
                self._starts[call] += 1
                if data["tool"] == "delegate":  # even if the study ended during it
                    self.settled.add(call)
            elif event.kind == "tool_end":
                self._load_call(
                    study, event, effects.get(data["call"], []), has_configs
                )
            elif event.agent != "driver":
                effects.setdefault(call, []).append(event)
        ending = events[-1].data if events[-1].kind == "finish" else {}
        if ending.get("status") == "stopped":
            self._stop = position, ending["why"]
            if call and call not in self.settled:
                self._effects_before_stop = effects.get(call, [])

    def _load_call(
        self, study: Study, end: Event, effects: list[Event], has_configs: bool
    ) -> None:
        """Decides how to replay one recorded call, and stores that decision.

        Args:
            study: the recorded study's state at the end of the call.
            end: the call's `tool_end` event.
            effects: the events that the call journaled before `end`.
            has_configs: whether the user's configs are available to the replay.
        """
        data = end.data
        call = data["call"]
        tool = data["tool"]
        status = data["status"]
        self.settled.add(call)
        if call not in study.started and (tool != "finish" or status == "held"):
            self.unstarted.add(call)
        elif tool in ("delegate", "finish") and status == "ok":
            return
        self._results[call] = data["result"]
        if status != "ok" and study.started.get(call) == end.i - 1:
            self.rejected.add(call)
        if tool in _QUESTION_PARSERS and not has_configs:
            self.skipped[call] = [e for e in effects if e.kind in _REGISTRATIONS]
        is_cut_short = tool in PLAN_TOOLS and self._is_cut_short(call, status, effects)
        if is_cut_short:
            # Recorded runs end at once, so the call would get further than it did.
            self.skipped[call] = list(effects)
            self.rejected.discard(call)
        in_flight = {"running", "cancelled"} & {*study.runs.values()}
        is_input = tool in _READERS or call in self.skipped
        # After a crash, a call finds part of its work done, and may report less.
        is_timed = in_flight or is_cut_short or self._starts[call] > 1
        if is_timed or status != "ok" or is_input:
            self.outcomes[call] = data
            self.runs[call] = set(study.runs)

    def _is_cut_short(self, call: str, status: str, effects: list[Event]) -> bool:
        ends = [event.data["status"] for event in effects if event.kind == "run_end"]
        if status == "error" and "cancelled" in ends:  # its snapshot was revised
            return True
        result = read_result(self.workspace, self._results[call])
        is_waiting = isinstance(result, dict) and "waiting" in result
        return is_waiting or status in ("refused", "interrupted")

    def copy_effects(
        self, effects: Sequence[Event], target: Workspace, append: Callable[..., Event]
    ) -> None:
        """Copies the recorded events of a call, with their plans and runs."""
        executor = runner.ReplayExecutor(str(self.workspace.root))
        for event in effects:
            if event.kind in _REGISTRATIONS:
                path = f"plans/{event.data['n']}.json"
                target.write_bytes(path, self.workspace.read_bytes(path))
            elif event.kind == "run_start":
                executor.copy_attempt(target, event.data["run"])
            append(event.agent, event.kind, **event.data)

    def check_stop(
        self, events: Sequence[Event], target: Workspace, append: Callable[..., Event]
    ) -> None:
        """Raises `StoppedByUser` where the user stopped the recorded study for good.

        `events` are the replay's events so far. The events of a call that the stop cut
        short are first copied to the workspace `target`, with `append`. Nothing is
        raised if the replay has already ended once and was resumed.
        """
        if self._stop is None:
            return
        position, why = self._stop
        has_ended = any(e.kind == "finish" and "replayed" not in e.data for e in events)
        if not has_ended and sum(e.kind in _STEPS for e in events) >= position:
            self.copy_effects(self._effects_before_stop, target, append)
            raise StoppedByUser(why)

    def copy_blobs(self, outcome: Mapping[str, Any], target: Workspace) -> None:
        """Copies the long text or the image that a recorded outcome refers to."""
        result = outcome["result"]
        if is_blob(result):
            target.put_blob(self.workspace.read_text(f"blobs/{result['blob']}"))
        elif images.is_image(result):
            target.put_blob(self.workspace.read_text(f"blobs/{result['image']}"))

    def next_intervention(self, events: Sequence[Event]) -> Event | None:
        """Returns the user's next recorded intervention, if the replay has reached it.

        `events` are the replay's events so far. Returns None if no intervention is due.
        """
        if not self._interventions:
            return None
        position = sum(event.kind in _STEPS for event in events)
        pending = self._interventions[sum("replayed" in e.data for e in events) :]
        return pending[0][1] if pending and pending[0][0] <= position else None


def rebind_refs(
    refs: Sequence[dict[str, Any]], target: Workspace
) -> list[dict[str, Any]]:
    """Returns recorded references with the hashes of the replay's own files.

    Generated files change with jaxlab's wording. Those that the replay lacks, such as
    the blob of a reworded result, are omitted.
    """
    rebound = []
    for ref in refs:
        path = ref.get("id")
        if ref.get("kind", "file") != "file" or not isinstance(path, str):
            rebound.append(ref)
        elif target.exists(path):
            sha = {"sha256": target.ref(path).sha256} if ref.get("sha256") else {}
            rebound.append(ref | sha)
    return rebound
