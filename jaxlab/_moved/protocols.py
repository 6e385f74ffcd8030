"""Routes the papers of released versions, which are plain text, to `_legacy.papers`."""

import functools
import importlib
import json
from collections.abc import Callable
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


def uses_markdown(workspace: Any) -> bool:
    """Returns whether a study is of protocol 2 or later, whose papers are Markdown.

    Earlier studies keep their facts, wording and layout, so that they replay.
    """
    if not workspace.exists("journal.jsonl"):
        return False
    with (workspace.root / "journal.jsonl").open("rb") as journal:
        first = json.loads(journal.readline() or "{}")
    return first.get("data", {}).get("options", {}).get("protocol", 1) >= 2


def by_protocol(function: Callable[P, T]) -> Callable[P, T]:
    """Makes a function of a `workspace` call its namesake for a plain-text paper."""

    @functools.wraps(function)
    def route(*args: P.args, **kwargs: P.kwargs) -> T:
        if uses_markdown(args[0] if args else kwargs["workspace"]):
            return function(*args, **kwargs)
        papers = importlib.import_module("jaxlab._legacy.papers")
        return getattr(papers, function.__name__)(*args, **kwargs)

    return route
