"""Prints a study's program and its patches."""

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.research.experimentation.command_lines import format_value
from jaxlab.research.experimentation.written_program import FROZEN_FILES
from jaxlab.research.patching import patches
from jaxlab.research.statistics import attempts, history
from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.state import fold_events
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.writeup import caveats
from jaxlab.research.writeup.markdown.syntax import escape, fence

MAX_DIFF_LINES = 120
"""Length above which a patch is printed only in the supplement."""


def format_arm(arm: str) -> str:
    """Returns an arm's name; a try's number refers to the table of tries."""
    return re.sub(r"^try(?=\d+$)", "try&nbsp;", escape(arm))


def describe_program(workspace: Workspace) -> Iterator[str]:
    """Yields Markdown blocks with the agents' program, or with the user's configs."""
    yield "### The program"
    if workspace.files(patches.WRITTEN):
        yield from _describe_written(workspace)
        return
    plans = history.load_plans(workspace).values()
    files = {Path(arm["config"]).name for plan in plans for arm in plan["arms"]}
    yield escape(f"The runs are configured by {', '.join(sorted(files))}.")
    arms = [arm for plan in plans for arm in plan["resolved"].values()]
    arms = [arm for arm in arms if "program" in arm]
    configs = [arm["config"] for arm in arms]
    if commands := {_format_command(arm, configs) for arm in arms}:
        yield fence("\n".join(sorted(commands)), "txt")


def _format_command(
    arm: Mapping[str, Any], configs: Sequence[Mapping[str, Any]]
) -> str:
    """Returns an arm's command, with the values that all `configs` share filled in."""
    command = " ".join(arm["program"]["words"])
    for name, value in arm["config"].items():
        if name != "seed" and all(other.get(name) == value for other in configs):
            command = command.replace(f"{{{name}}}", format_value(value))
    return command


def _describe_written(workspace: Workspace) -> Iterator[str]:
    events = workspace.read_events()
    versions = [event for event in events if event.kind == "program"]
    if versions:
        yield _credit_author(events, versions)
    else:
        yield (
            "The agents of the earlier study wrote the program, its task and its "
            "scorer, so the measurement is not independent of the authors."
        )
    for name in "train.py", *FROZEN_FILES:
        source = workspace.read_text(f"{patches.WRITTEN}/{name}")
        yield fence(f"# {name}\n{source}", "python")


def _credit_author(events: list[Event], versions: list[Event]) -> str:
    agent = versions[-1].agent
    options = fold_events(events[: versions[-1].i]).options
    model = " or ".join(options["agent_models"][agent])  # a resume may have changed it
    text = (
        f"The study's agent “{agent}” ({model}) wrote the program, its task and its "
        "scorer, so the measurement is not independent of the authors. The task and "
        "the scorer were frozen before any two arms were compared."
    )
    if len(versions) > 1:
        text += f" This is version {len(versions)}; early pilots may have used others."
    return escape(text)


def describe_patches(workspace: Workspace, brief: bool = False) -> Iterator[str]:
    """Yields a section for each patch of a plan that is neither a try nor withdrawn.

    With `brief`, it has only the last such plan's patches, and no long diff.
    """
    omitted = {attempt.plan for attempt in attempts.list_attempts(workspace)}
    omitted.update(caveats.read_retractions(workspace).by_plan)
    plans = [p for n, p in history.load_plans(workspace).items() if n not in omitted]
    changes = {
        resolved["change"]["patch"]: (arm, resolved["change"])
        for plan in (plans[-1:] if brief else plans)
        for arm, resolved in plan["resolved"].items()
        if "change" in resolved
    }
    for patch, (arm, change) in changes.items():
        yield f"### Code of {format_arm(arm)}"
        added = "1 line" if change["added"] == 1 else f"{change['added']} lines"
        text = (
            f"Patch {patch} (“{change['why']}”) adds {added} to "
            f"{', '.join(change['files'])} and removes {change['removed']}."
        )
        tests = ", ".join(change["tests"])
        yield escape(f"{text} It passed {tests}." if tests else text)
        diff = workspace.read_text(f"patches/{patch}.patch")
        diff = re.sub(r"(?ms)(?<=^GIT binary patch\n).*?(?=^diff --git |\Z)", "", diff)
        is_omitted = brief and diff.count("\n") > MAX_DIFF_LINES
        yield "The supplement prints it." if is_omitted else fence(diff, "diff")
