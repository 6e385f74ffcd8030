"""Gives a dataclass the released names of its renamed fields.

Each released name is a keyword-only *alias field* that reads and writes the standard
one, so `dataclasses.fields` and `asdict` have both. Aliases take no part in `repr`,
`==` or `hash`.

`replace(run, batch=4)` and `Run(**edited_dict)` then pass both names to the
constructor, which must find the one that was changed. So one more alias field,
`ORIGINALS`, describes the values of the instance that they were copied from. It is a
string, and survives whatever a program does with the dict, such as saving it as JSON.
"""

import contextlib
import copy
import dataclasses
import functools
import inspect
import json
from collections.abc import Callable, Container, Iterator, Mapping
from typing import Any, ClassVar

from jaxlab._moved.fields import ALIAS, ORIGINALS, find_renames, list_fields

_aliased_classes: list[type] = []


@contextlib.contextmanager
def hide_aliases() -> Iterator[None]:
    """Annotates the aliases as `ClassVar` for a time, so that tyro skips them."""
    aliases = [
        (cls.__annotations__, field)
        for cls in _aliased_classes
        for field in dataclasses.fields(cls)
        if ALIAS in field.metadata
    ]
    for annotations, field in aliases:
        annotations[field.name] = ClassVar
    try:
        yield
    finally:
        for annotations, field in aliases:
            annotations[field.name] = field.type


def add_alias_fields(cls: Any, renames: Mapping[str, str]) -> None:
    """Adds released field names to a dataclass and to all its subclasses."""
    for old, new in renames.items():
        setattr(cls, old, _Alias(new))
        cls.__annotations__[old] = cls.__dataclass_fields__[new].type
    setattr(cls, ORIGINALS, _Originals())
    cls.__annotations__[ORIGINALS] = str
    _aliased_classes.append(cls)
    # Later subclasses inherit the aliases, but those in the same module exist already.
    for kind in _walk_subclasses(cls):
        if "__dataclass_fields__" in vars(kind):
            kind.__dataclass_fields__ = _insert_aliases(kind)

    # `@dataclass` writes a subclass's `__init__` after `__init_subclass__` has run.
    @functools.wraps(cls.__init__)
    def wrap_init(kind: Any, /, *args: Any, **kwargs: Any) -> Any:
        for owner in kind.__mro__:
            init = vars(owner).get("__init__")
            if init and not hasattr(init, "renames") and find_renames(owner):
                owner.__init__ = _accept_aliases(owner)
        return object.__new__(kind)

    def adopt_defaults(subclass: Any, **options: Any) -> None:
        super(cls, subclass).__init_subclass__(**options)
        # `slots=True` gives every field a slot, which would hide the descriptor.
        slots = vars(subclass).get("__slots__", ())
        for name in {*renames, ORIGINALS} & {*slots} & vars(subclass).keys():
            delattr(subclass, name)
        hints = subclass.__annotations__
        for old in renames.keys() & hints.keys():
            hints[renames[old]] = hints.pop(old)
        for old in renames.keys() & vars(subclass).keys():
            setattr(subclass, renames[old], vars(subclass)[old])
            delattr(subclass, old)

    def unpickle(instance: Any, state: dict[str, Any]) -> None:
        names = find_renames(type(instance))
        vars(instance).update({names.get(k, k): value for k, value in state.items()})

    cls.__new__ = staticmethod(wrap_init)
    cls.__setstate__ = unpickle
    cls.__init_subclass__ = classmethod(adopt_defaults)


class _Alias:
    """A descriptor that reads and writes another field, even of a frozen dataclass."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: Any, owner: type) -> Any:
        return getattr(owner if instance is None else instance, self._name)

    def __set__(self, instance: Any, value: Any) -> None:
        object.__setattr__(instance, self._name, value)


class _Originals:
    """The descriptor of `ORIGINALS`, which is computed and never stored."""

    def __get__(self, instance: Any, owner: Any) -> str:
        if instance is None:
            return owner.__dataclass_fields__[ORIGINALS].default
        renames = find_renames(owner)
        return json.dumps({old: _describe(getattr(instance, old)) for old in renames})

    def __set__(self, instance: Any, value: str) -> None:
        """Ignores the assignment in a subclass's generated `__init__`."""


def _describe(value: object) -> list[str]:
    """Returns a value's `repr`, and the type that tells `auto(1)` from 1."""
    # A round trip through JSON turns tuples into lists.
    value = list(value) if isinstance(value, tuple) else value
    return [repr(value), type(value).__name__]


def _walk_subclasses(cls: type) -> Iterator[type]:
    yield cls
    for subclass in cls.__subclasses__():
        yield from _walk_subclasses(subclass)


def _insert_aliases(cls: Any) -> dict[str, dataclasses.Field]:
    """Returns a class's table of fields, with an alias for each renamed one."""
    released_names = {new: old for old, new in find_renames(cls).items()}
    fields = {}
    defaults = {}
    for name, field in cls.__dataclass_fields__.items():
        if ALIAS in field.metadata:
            continue
        # The alias comes first: a subclass's generated `__init__` assigns in this
        # order, so the standard field's value is the one that stays.
        if old := released_names.get(name):
            fields[old] = _copy_as_alias(field, old)
            defaults[old] = _describe(field.default)
        fields[name] = field
    originals = _copy_as_alias(list_fields(cls)[0], ORIGINALS)
    originals.type = str
    originals.default = json.dumps(defaults)
    originals.default_factory = dataclasses.MISSING
    return fields | {ORIGINALS: originals}


def _copy_as_alias(field: dataclasses.Field, name: str) -> Any:
    alias: Any = copy.copy(field)
    alias.name = name
    alias.kw_only = True
    alias.repr = False
    alias.compare = False
    alias.metadata = {ALIAS: True}
    return alias


def _accept_aliases(cls: Any) -> Callable[..., None]:
    """Wraps the `__init__` of a class, so that it gets one name for each field."""
    init = cls.__init__
    parameters = inspect.signature(init).parameters  # it may be handwritten
    renames = find_renames(cls)
    field_names = [field.name for field in dataclasses.fields(cls)]
    is_generated_with_aliases = ORIGINALS in parameters

    @functools.wraps(init)
    def wrapper(self: Any, /, *args: Any, **kwargs: Any) -> None:
        if len(args) == len(field_names) and not kwargs:  # from `astuple`
            kwargs = dict(zip(field_names, args, strict=True))
            args = ()
        _merge_aliases(kwargs, renames, parameters)
        for old, new in renames.items():
            # Nothing would overwrite the alias's default in a field with `init=False`.
            if is_generated_with_aliases and new not in parameters:
                kwargs.setdefault(old, getattr(cls, new, None))
        init(self, *args, **kwargs)

    vars(wrapper)["renames"] = renames
    return wrapper


def _merge_aliases(
    keywords: dict[str, Any], renames: Mapping[str, str], parameters: Container[str]
) -> None:
    """Leaves one keyword for each field, by the name in `parameters` if it has one."""
    originals = json.loads(keywords.pop(ORIGINALS, "{}"))
    for old, new in renames.items():
        if old in keywords and new in keywords:
            released_value = keywords.pop(old)
            standard_value = keywords.pop(new)
            name = old if old in parameters and new not in parameters else new
            keywords[name] = _choose(released_value, standard_value, originals.get(old))
        elif old in keywords and new in parameters:
            keywords[new] = keywords.pop(old)


def _choose(
    released_value: Any, standard_value: Any, original: list[str] | None
) -> Any:
    """Returns the value that was changed; the released name's if both or unknown."""
    if original is None:
        return released_value
    original_repr, original_type = original
    released_repr, released_type = _describe(released_value)
    standard_repr, _ = _describe(standard_value)
    if released_repr != original_repr:
        return released_value
    if standard_repr != original_repr:
        return standard_value
    # The values are equal, but one may have gained or lost the mark of `auto`.
    return released_value if released_type != original_type else standard_value
