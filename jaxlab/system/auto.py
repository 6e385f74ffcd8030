"""Records which values of a config jaxlab may choose, such as to suit the accelerator.

A config holds plain values, and its marks beside them. They take no part in `==`,
`repr` or config.json. A constructor marks a field in three cases:

- Its value comes from `auto`.
- It is omitted, and its default is an `auto_field`.
- Its value is copied from a marked field, as by `dataclasses.replace`.

A copied value must be distinguished from an equal one that the user has set, as in
`replace(model, dtype="float32")`. A copied string is recognized as the same object.
Python shares small integers, so a copy passes the marks of its numbers as `MARKS`.
"""

import copy
import dataclasses
import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any, ClassVar, TypeVar

T = TypeVar("T")

MARKS = "_auto_numbers"
"""The keyword with a copy's marked numbers. It covers only the keywords after it."""

_AUTO = "jaxlab_auto"
_marked_strings: dict[str, str] = {}
"""For each text, the one object that all marked fields hold."""


class _AutoInt(int):
    pass


class _AutoFloat(float):
    pass


class _AutoStr(str):
    pass


def auto(value: int | float | str) -> Any:
    """Marks `grad_accum_steps`, `model.remat` or `model.dtype` as a preference.

    On an accelerator, the trainer replaces it if the device lacks the dtype, or if the
    step does not fit into its memory. The defaults of these fields are marked. The
    config that receives the result holds the plain value.

    Examples:
        >>> from jaxlab import config
        >>> config.Run(grad_accum_steps=config.auto(4)).grad_accum_steps
        4
    """
    if isinstance(value, str):
        return _AutoStr(value)
    return _AutoFloat(value) if isinstance(value, float) else _AutoInt(value)


def auto_field(default: int | float | str) -> Any:
    """Returns a field of an `AutoFields` dataclass that is marked unless it is set."""
    return dataclasses.field(default=_to_held(default), metadata={_AUTO: True})


def is_auto(config: object, name: str) -> bool:
    """Returns whether jaxlab may choose a field's value."""
    value = getattr(config, name)
    return _is_marked(value) or (name, value) in getattr(config, MARKS, {}).items()


def unmark(value: object) -> Any:
    """Returns the plain value of one from `auto`, and any other unchanged."""
    if isinstance(value, _AutoInt):
        return int(value)
    if isinstance(value, _AutoFloat):
        return float(value)
    return str(value) if isinstance(value, _AutoStr) else value


def attach_marks(config: Any) -> Any:
    """Returns a copy with `auto` around each marked value, as a parser's defaults."""
    defaults = copy.copy(config)
    for field in dataclasses.fields(config):
        value: Any = getattr(config, field.name, None)
        if dataclasses.is_dataclass(type(value)):
            object.__setattr__(defaults, field.name, attach_marks(value))
        elif field.name in getattr(config, MARKS, {}) and is_auto(config, field.name):
            object.__setattr__(defaults, field.name, auto(value))
    return defaults


def find_auto_defaults(cls: type) -> dict[str, Any]:
    """Returns the default of each `auto_field` of a dataclass."""
    return {x.name: x.default for x in dataclasses.fields(cls) if _AUTO in x.metadata}


class _InitSignature:
    """The signature of a class's `__init__`, which `__new__` hides in some Pythons."""

    def __get__(self, instance: object, owner: Any) -> inspect.Signature:
        return inspect.signature(owner.__init__.__get__(owner))


@dataclasses.dataclass(frozen=True)
class AutoFields:
    """The base class of the config dataclasses that keep marks."""

    __slots__ = (MARKS,)  # so that `vars` has only the fields
    _auto_numbers: ClassVar[dict[str, int | float]]  # parsers skip a ClassVar
    __signature__ = _InitSignature()

    def __new__(cls: type[T], *args: Any, **kwargs: Any) -> T:
        """Creates an instance, after wrapping each `__init__` to set the marks.

        The wrapping cannot be done when a subclass is defined, because `@dataclass`
        writes `__init__` only after all class hooks have run.
        """
        for owner in cls.__mro__:
            init = vars(owner).get("__init__")
            if init and issubclass(owner, AutoFields) and not hasattr(init, _AUTO):
                owner.__init__ = _keep_marks(init)
        config = object.__new__(cls)
        object.__setattr__(config, MARKS, {})
        return config

    def __getstate__(self) -> dict[str, Any]:
        return {k: auto(v) if is_auto(self, k) else v for k, v in vars(self).items()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        _detach_marks(self)


# `fields` and `asdict` omit a bare field, but `replace` passes it on. As the first
# field, it comes directly after the changes that `replace` was given.
_marks_field: Any = dataclasses.field()
_marks_field.name = MARKS
AutoFields.__dataclass_fields__[MARKS] = _marks_field


def _keep_marks(init: Callable[..., None]) -> Any:
    """Wraps an `__init__`, so that it sets the marks."""
    parameters = list(inspect.signature(init).parameters.values())[1:]

    @functools.wraps(init)
    def wrapper(self: Any, /, *args: Any, **kwargs: Any) -> None:
        defaults = find_auto_defaults(type(self))
        kwargs = _mark_copied_numbers(kwargs, defaults)
        for parameter in parameters[len(args) :]:
            if (parameter.name, parameter.default) in defaults.items():
                kwargs.setdefault(parameter.name, auto(parameter.default))
        init(self, *args, **kwargs)
        _detach_marks(self)

    vars(wrapper)[_AUTO] = True
    return wrapper


def _mark_copied_numbers(
    keywords: dict[str, Any], defaults: dict[str, Any]
) -> dict[str, Any]:
    """Returns a constructor's keywords with `auto` around the copies of marked numbers.

    The keyword `MARKS`, which is removed, has the marked numbers of the config that is
    being copied. A number after it in `keywords` is marked if it equals its entry
    there. If `MARKS` is absent and a keyword has a marked string, a parser is passing
    on its flags' defaults, and the numbers that equal their `defaults` are marked.
    """
    # A marked string shows that a parser passes on the defaults of its flags.
    has_defaults = any(_is_held(keywords.get(name)) for name in defaults)
    marks = defaults if has_defaults and MARKS not in keywords else {}
    marked = {}
    for name, value in keywords.items():
        if name == MARKS:
            marks = value
        elif isinstance(value, int | float) and marks.get(name) == value:
            marked[name] = auto(value)
        else:
            marked[name] = value
    return marked


def _detach_marks(config: Any) -> None:
    """Replaces each value from `auto` by the plain one, and records its mark."""
    numbers = dict(getattr(config, MARKS, {}))
    for field in dataclasses.fields(config):
        value = getattr(config, field.name, None)
        if _is_marked(value):
            object.__setattr__(config, field.name, _to_held(value))
            if not isinstance(value, str):
                numbers[field.name] = unmark(value)
    object.__setattr__(config, MARKS, numbers)


def _to_held(value: object) -> Any:
    """Returns the plain value that a marked field holds."""
    if not isinstance(value, str):
        return unmark(value)
    # Literals are the interned object, so none of them can be the new one.
    return _marked_strings.setdefault(sys.intern(str(value)), value.encode().decode())


def _is_held(value: object) -> bool:
    return isinstance(value, str) and _marked_strings.get(value) is value


def _is_marked(value: object) -> bool:
    return isinstance(value, _AutoInt | _AutoFloat | _AutoStr) or _is_held(value)
