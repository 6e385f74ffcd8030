"""Finds the breaking changes between two API surfaces (see `surface.py`)."""

import inspect
import re
from collections.abc import Iterator
from typing import Any


def broken(old: dict[str, Any], new: dict[str, Any]) -> list[str]:
    """Returns one line for each change that would break a user of the old surface."""
    lines = []
    for title, released in old.items():
        current = new.get(title, {})
        if title == "modules":
            lines += _modules(released, current)
        elif title == "flags":
            lines += _command_lines(released, current)
        elif title != "examples":  # those are run
            gone = [x for x in released if x not in current]
            lines += [f"{title}: {x} is gone" for x in gone]
    return lines


def _modules(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    for module, names in old.items():
        if module not in new:
            yield f"{module} cannot be imported"
            continue
        for name, released in names.items():
            where, actual = f"{module}.{name}", new[module].get(name)
            if isinstance(released, list):  # a `Literal` parameter's choices
                removed = [
                    x for x in released if actual is not None and x not in actual
                ]
                yield from (f"{where} no longer takes {x!r}" for x in removed)
            elif actual is None:
                if name.split(".")[0] in new[module] or "." not in name:
                    yield f"{where} is gone"
            elif "(" in released and "(" in actual:
                yield from (f"{where}: {x}" for x in _parameters(released, actual))
            elif released != actual and released != "value":
                yield f"{where} was {released}, and is {actual}"


def _signature(text: str) -> dict[str, inspect.Parameter]:
    inside = text[text.index("(") + 1 : text.rindex(")")]
    function = eval(f"lambda {inside}: 0", {"__builtins__": {}})  # noqa: S307 (our file)
    return dict(inspect.signature(function).parameters)


def _parameters(released: str, actual: str) -> Iterator[str]:
    """Yields the changes to a signature that break existing calls."""
    old, new = _signature(released), _signature(actual)
    kinds = {p.kind for p in new.values()}
    ordered, var_positional = list(new.values()), inspect.Parameter.VAR_POSITIONAL
    positional = (
        inspect.Parameter.POSITIONAL_ONLY,
        inspect.Parameter.POSITIONAL_OR_KEYWORD,
    )
    for position, (name, old_param) in enumerate(old.items()):
        new_param = new.get(name)
        if new_param is None:
            if inspect.Parameter.VAR_KEYWORD not in kinds:
                yield f"the argument {name!r} is gone"
        elif (
            old_param.default is not old_param.empty
            and new_param.default is new_param.empty
        ):
            yield f"the argument {name!r} has no default any more"
        elif old_param.kind in positional and var_positional not in kinds:
            same = position < len(ordered) and ordered[position].name == name
            if not same or ordered[position].kind not in positional:
                yield f"the argument {name!r} is not number {position + 1} any more"
    for name, new_param in new.items():
        variadic = new_param.kind in (var_positional, inspect.Parameter.VAR_KEYWORD)
        if name not in old and new_param.default is new_param.empty and not variadic:
            yield f"the argument {name!r} is new, and required"


def _command_lines(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    for command, flags in old.items():
        current = new.get(command, {})
        if not current:
            yield f"{command}: --help gives no flags any more"
            continue
        for flag, takes in flags.items():
            if flag not in current:
                yield f"{command}: {flag} is gone"
            else:
                for value in sorted(_dropped_values(takes, current[flag])):
                    yield f"{command}: {flag} no longer takes {value}"
                if "(required)" in current[flag] and "(required)" not in takes:
                    yield f"{command}: {flag} is required now"
        for flag in current.keys() - flags.keys():
            if "(required)" in current[flag]:
                yield f"{command}: {flag} is new, and required"


def _dropped_values(old: str, new: str) -> set[str]:
    """Returns values that a flag no longer accepts, given types like `{None}|INT`."""
    old_values, takes = (
        set(re.findall(r"[\w.-]+", text.removesuffix("(required)")))
        for text in (old, new)
    )
    if any(re.fullmatch("[A-Z]+", value) for value in takes - {"INT", "FLOAT"}):
        return set()  # any text
    return old_values - takes - ({"INT"} if "FLOAT" in takes else set())
