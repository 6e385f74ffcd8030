"""Calls the user's function for a task, which returns a problem with its checks."""

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from jaxlab.errors import ConfigError, suggest_name
from jaxlab.rl.envs.web.app import WebProblem, check_problem

_BOOLEANS = {"true": True, "false": False}
_PARSERS: dict[str, Callable[[str], Any]] = {
    "int": int,
    "float": float,
    "bool": lambda text: _BOOLEANS[text.casefold()],
}


def find_task(
    name: str, tasks: Sequence[str], namespace: Mapping[str, Any]
) -> Callable[..., Any] | None:
    """Returns the function of a run's task; None if `name` is no such task."""
    function = namespace.get(name.replace("-", "_"))
    return function if name in tasks and callable(function) else None


def describe_unknown_task(name: str, tasks: Sequence[str], code: object) -> str:
    """Explains why `find_task` has found no function."""
    if name not in tasks:
        hint = suggest_name(name, tasks) or f"; it has {', '.join(tasks)}"
        return f"the run has no task {name!r}{hint}"
    remedy = f"define it in {code}" if code else "name its file with --code"
    return (
        f"there is no function {name.replace('-', '_')} for the task {name}; {remedy}"
    )


def call_task(
    name: str, function: Callable[..., Any], arguments: Mapping[str, Any]
) -> WebProblem:
    """Returns a task's problem, or raises `ConfigError` for unsuitable arguments.

    A text becomes a number or a boolean, as its parameter's annotation or default asks.
    """
    signature = inspect.signature(function)
    try:
        signature.bind(**arguments)
    except TypeError as error:
        takes = ", ".join(signature.parameters) or "no arguments"
        unknown = [x for x in arguments if x not in signature.parameters]
        cause = f"it has no argument {unknown[0]!r}" if unknown else error
        raise ConfigError(f"the task {name} takes {takes}, but {cause}") from None
    values = {
        key: _convert_argument(value, signature.parameters.get(key))
        for key, value in arguments.items()
    }
    problem = function(**values)
    check_problem(problem, name, source=name)
    return problem


def _convert_argument(value: Any, parameter: inspect.Parameter | None) -> Any:
    if parameter is None or not isinstance(value, str):
        return value
    kind = parameter.annotation
    if kind is parameter.empty:
        kind = type(parameter.default)
    # An annotation may be a string, and may admit None.
    kind_name = str(getattr(kind, "__name__", kind)).removesuffix(" | None")
    try:
        return _PARSERS.get(kind_name, str)(value)
    except ValueError, KeyError:
        raise ConfigError(
            f"{parameter.name} is {value!r}, but must be of type {kind_name}"
        ) from None
