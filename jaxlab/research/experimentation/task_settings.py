"""The settings that change a program's task, such as its noise, and not its method.

The agents declare them with their code. An arm with another task is a control: a plan
may test it, but its score says nothing about which method wins.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from jaxlab.research.storage.journal import Event
from jaxlab.research.tool import Context
from jaxlab.research.types import ToolError


def check_names(names: Sequence[str] | None, settings: Collection[str]) -> None:
    """Raises `ToolError` unless each name is one of the settings."""
    if unknown := sorted({*(names or ())} - {*settings}):
        raise ToolError(f"task_settings names {unknown[0]}, which is not in settings")


def declare(context: Context, names: Sequence[str] | None) -> None:
    """Records that settings change the task, for this study and all later ones."""
    if names is not None:
        context.record("task_settings", names=list(names))


def read_names(events: Sequence[Event]) -> list[str] | None:
    """Returns the settings that change the task; None if none were ever declared."""
    past = events[0].data["options"].get("past", ())
    declared = [study.get("task_settings") for study in past]
    declared += [e.data["names"] for e in events if e.kind == "task_settings"]
    if all(names is None for names in declared):
        return None
    return sorted({name for names in declared for name in names or ()})


def read_task(
    names: Sequence[str], resolved: Mapping[str, Any], defaults: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns the task settings in which a resolved arm differs from the defaults."""
    defaults = {**resolved.get("change", {}).get("settings", {}), **defaults}
    config = resolved["config"]
    return {n: config[n] for n in names if n in config and config[n] != defaults.get(n)}


def check_same_task(
    context: Context, new: Mapping[str, Any], old: Mapping[str, Any]
) -> None:
    """Raises `ToolError` if a resolved try has another task than its parent."""
    names = read_names(context.events()) or ()
    for name in read_task(names, new, old["config"]):
        raise ToolError(
            f"{name} changes the task, so a try cannot gain by it; test such a control "
            "with propose_plan"
        )
