"""Describes pages, episodes and recordings, for the recording page and the terminal."""

import secrets
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from jaxlab.rl.envs import elements
from jaxlab.rl.envs.api import ARGUMENTS, KEYS, MAX_FIELDS, extract_fields
from jaxlab.rl.envs.marks import BLANK_SHAPE
from jaxlab.rl.recording.archive import Archive
from jaxlab.rl.recording.encoding import Encoder
from jaxlab.rl.recording.manual import describe_step, parse_manual_action


@dataclass
class Attempt:
    """One try of a problem."""

    task: str
    seed: int
    max_steps: int
    first_step: int = 0
    """The number of actions that the policy took before the user."""
    observations: list[dict[str, Any]] = field(default_factory=list)
    actions: list[dict[str, Any]] = field(default_factory=list)
    outcome: str = ""
    """solved, failed, crashed or deleted; empty while it runs"""
    message: str = ""
    """The outcome, in words."""
    saved_as: str = ""
    """The name of its recording, if it has one."""
    id: str = field(default_factory=lambda: secrets.token_hex(8))

    @property
    def revision(self) -> str:
        """A text that changes with the screen, so that a late click is not applied."""
        return f"{self.id}.{len(self.observations)}.{len(self.actions)}.{self.outcome}"

    @property
    def awaits_action(self) -> bool:
        """Whether it is the user's turn."""
        return not self.outcome and len(self.observations) > len(self.actions)


def describe_steps(
    texts: Sequence[str], actions: Sequence[Mapping[str, Any]]
) -> list[dict[str, Any]]:
    """Returns each action's `description`, and its `points` on the screenshot."""
    steps = []
    for text, fields in zip(texts, actions, strict=False):
        # A typed word is its own vocabulary, so that no environment is needed.
        words = ("", "", str(fields.get("text", "")))
        try:
            action = parse_manual_action(fields, text, words)
            steps.append(describe_step(action, text, words))
        except ValueError as error:
            steps.append({"description": f"invalid: {error}", "points": ()})
    return steps


def list_recordings(archive: Archive) -> list[dict[str, Any]]:
    """Returns a row for each file; `text` is its instruction, or else its error."""
    recordings, errors = archive.read_all()
    rows = [
        {
            "name": x.name,
            "outcome": "solved" if x.success else "failed",
            "steps": len(x.actions),
            "text": x.instruction,
        }
        for x in recordings
    ]
    for name, error in errors.items():
        rows.append({"name": name, "outcome": "unreadable", "steps": 0, "text": error})
    return rows


def describe_problem(
    attempt: Attempt | None, encoder: Encoder
) -> dict[str, Any] | None:
    """Returns an episode so far, and the actions that its current step offers."""
    if attempt is None:
        return None
    texts = [observation["text"] for observation in attempt.observations]
    problem = {
        "task": attempt.task,
        "seed": attempt.seed,
        "max_steps": attempt.max_steps,
        "first_step": attempt.first_step,
        "is_waiting": not attempt.outcome and not attempt.awaits_action,
        "can_decline": bool(encoder.envs.decline),
        "outcome": attempt.outcome,
        "message": attempt.message,
        "steps": describe_steps(texts, attempt.actions),
        "has_screen": bool(texts) and _has_picture(attempt.observations[-1]),
        "instruction": elements.extract_instruction(texts[-1]) if texts else "",
    }
    if not attempt.outcome:
        if page := elements.decode_page(texts[-1]):
            problem["page"] = _describe_page(page)
        else:
            problem["pixels"] = _describe_pixel_actions(texts[-1], encoder)
    return problem


def _has_picture(observation: Mapping[str, Any]) -> bool:
    has_screenshot = observation["image"].shape != BLANK_SHAPE
    return has_screenshot or elements.decode_page(observation["text"]) is not None


def _describe_page(page: elements.Page) -> dict[str, Any]:
    kinds: dict[int, dict[str, None]] = defaultdict(dict)
    for action in elements.list_actions(page):
        kinds[action.element][action.kind] = None
    rows = []
    for element in page.elements:
        if "editable" in element.state:  # also if the instruction has no listed value
            kinds[element.id]["type"] = None
        # The box of a key would cover that of its field.
        has_box = "offscreen" not in element.state and element.role != "key"
        rows.append(
            {
                "id": element.id,
                "label": elements.format_element(element),
                "context": element.context,
                "box": element.box if has_box else None,
                "kinds": list(kinds[element.id]),
                "options": element.options,
            }
        )
    return {
        "elements": rows,
        "keys": [(x.name, x.id) for x in page.elements if x.role == "key"],
        "scrolls": page.scrolls,
        "values": page.values,
        "text": page.text,
    }


def _describe_pixel_actions(text: str, encoder: Encoder) -> dict[str, Any]:
    return {
        "mouse": [k.name.lower() for k, names in ARGUMENTS.items() if "xy" in names],
        "keys": KEYS,
        "fields": extract_fields(text)[:MAX_FIELDS],
        "words": [word for word in encoder.vocabulary[2:] if word.strip()],
    }
