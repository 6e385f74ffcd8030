"""Gives a dataclass the released names of its renamed fields.

Each released name is a keyword-only *alias field* that reads and writes the standard
one, so `dataclasses.fields` and `asdict` have both. Aliases take no part in `repr`,
`==` or `hash`.

`replace(run, batch=4)` and `Run(**edited_dict)` then pass both names to the
constructor, which must find the one that was changed. So one more alias field,
`ORIGINALS`, describes the values of the instance that they were copied from. It is a
string, and survives whatever a program does with the dict, such as saving it as JSON.
Without it, the changed value is the one that differs from the default.
"""

import copy
import dataclasses
import functools
import inspect
import json
from collections.abc import Callable, Container, Iterator, Mapping
from typing import Any

from jaxlab._moved.fields import ORIGINALS, find_renames
from jaxlab.config_json import OLD_DEFAULTS
from jaxlab.errors import ConfigError
from jaxlab.system import logs
from jaxlab.system.auto import MARKS, AutoFields, find_auto_defaults, unmark
from jaxlab.system.fields import ALIAS, aliased_classes, list_fields

logger = logs.get_logger(__name__)

_DEFAULTS = "{}"
"""The default of `ORIGINALS`: the values were copied from the class's defaults."""
_RENAME_REMEDY = "if {new} is a setting of your own, give it another name"


def add_alias_fields(cls: Any, renames: Mapping[str, str]) -> None:
    """Adds released field names to a dataclass and to all its subclasses."""
    for old, new in renames.items():
        setattr(cls, old, _Alias(new))
        cls.__annotations__[old] = cls.__dataclass_fields__[new].type
    setattr(cls, ORIGINALS, _Originals())
    cls.__annotations__[ORIGINALS] = str
    aliased_classes.add(cls)
    # Later subclasses inherit the aliases, but those in the same module exist already.
    for kind in _walk_subclasses(cls):
        if "__dataclass_fields__" in vars(kind):
            kind.__dataclass_fields__ = _insert_aliases(kind)
    create = cls.__new__
    set_state = getattr(cls, "__setstate__", lambda x, state: vars(x).update(state))

    # `@dataclass` completes a subclass after `__init_subclass__` has run.
    @functools.wraps(cls.__init__)
    def complete_and_create(kind: Any, /, *args: Any, **kwargs: Any) -> Any:
        instance = create(kind)
        for owner in kind.__mro__:
            if owner is not cls and issubclass(owner, cls):
                # An alias's default or slot would hide the descriptor.
                for name in {*renames, ORIGINALS} & vars(owner).keys():
                    delattr(owner, name)
            init = vars(owner).get("__init__")
            if init and not hasattr(init, "renames") and find_renames(owner):
                owner.__init__ = _accept_aliases(owner)
        return instance

    def adopt_defaults(subclass: Any, **options: Any) -> None:
        super(cls, subclass).__init_subclass__(**options)
        aliased_classes.add(subclass)
        if "__dataclass_fields__" not in vars(subclass):  # `slots=True` copies a class
            for old, new in renames.items():
                _adopt_default(subclass, old, new)

    def unpickle(instance: Any, state: dict[str, Any]) -> None:
        names = find_renames(type(instance))
        state = {names.get(k, k): value for k, value in state.items()}
        _add_later_fields(type(instance), state)
        set_state(instance, state)

    cls.__new__ = staticmethod(complete_and_create)
    cls.__setstate__ = unpickle
    cls.__init_subclass__ = classmethod(adopt_defaults)


def _add_later_fields(cls: type, state: dict[str, Any]) -> None:
    """Completes an earlier release's pickled config in place, as `from_json` would."""
    if not (cls.__module__.startswith("jaxlab.") and dataclasses.is_dataclass(cls)):
        return
    old_defaults = OLD_DEFAULTS.get(cls.__name__, {})
    for field in list_fields(cls):
        if field.name in state:
            value = state[field.name]
            _add_later_fields(type(value), getattr(value, "__dict__", {}))
        else:
            state[field.name] = old_defaults.get(field.name, _get_default(field))


def _adopt_default(subclass: Any, old: str, new: str) -> None:
    """Gives both names the default that a subclass declares under either."""
    scope = vars(subclass)
    hints = subclass.__annotations__
    if old in scope and new in scope:
        if _get_default(scope[old]) != _get_default(scope[new]):
            raise ConfigError(
                f"{subclass.__name__} has different defaults for {old} and {new}, two "
                f"names of one field; {_RENAME_REMEDY.format(new=new)}"
            )
    if old in hints:
        hints[new] = hints.pop(old)
    elif new in hints:
        subclass._redeclared = {new, *getattr(subclass, "_redeclared", ())}
    if old in scope:
        setattr(subclass, new, scope[old])
        delattr(subclass, old)
    default = _get_default(scope.get(new, dataclasses.MISSING))
    if new in hints and default is not dataclasses.MISSING and default.__hash__:
        hints[old] = hints[new]
        setattr(
            subclass, old, _copy_as_alias(dataclasses.field(default=default), old, new)
        )


def _get_default(declaration: Any) -> Any:
    """Returns the default of a `Field`, or any other class attribute unchanged."""
    if not isinstance(declaration, dataclasses.Field):
        return declaration
    factory = declaration.default_factory
    return declaration.default if factory is dataclasses.MISSING else factory()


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
            return _DEFAULTS
        renames = find_renames(owner)
        originals: dict[str, Any] = {
            x: _describe(getattr(instance, x)) for x in renames
        }
        if marks := getattr(instance, MARKS, None):
            originals[MARKS] = marks
        return json.dumps(originals)

    def __set__(self, instance: Any, value: str) -> None:
        """Ignores the assignment in a subclass's generated `__init__`."""


def _describe(value: object) -> list[str]:
    """Returns a value's `repr` and the name of its type."""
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
    for name, field in cls.__dataclass_fields__.items():
        if ALIAS in field.metadata:
            continue
        # The alias comes first: a subclass's generated `__init__` assigns in this
        # order, so the standard field's value is the one that stays.
        if old := released_names.get(name):
            fields[old] = _copy_as_alias(field, old, name)
        fields[name] = field
    originals = _copy_as_alias(list_fields(cls)[0], ORIGINALS, None)
    originals.type = str
    originals.default = _DEFAULTS
    originals.default_factory = dataclasses.MISSING
    return fields | {ORIGINALS: originals}


def _copy_as_alias(field: dataclasses.Field, name: str, target: str | None) -> Any:
    alias: Any = copy.copy(field)
    alias.name = name
    alias.kw_only = True
    alias.repr = False
    alias.compare = False
    alias.metadata = {ALIAS: target}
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
        kwargs = _merge_aliases(type(self), kwargs, parameters)
        for old, new in renames.items():
            # Nothing would overwrite the alias's default in a field with `init=False`.
            if is_generated_with_aliases and new not in parameters:
                kwargs.setdefault(old, getattr(cls, new, None))
        init(self, *args, **kwargs)

    vars(wrapper)["renames"] = renames
    return wrapper


def _merge_aliases(
    cls: Any, keywords: dict[str, Any], parameters: Container[str]
) -> dict[str, Any]:
    """Returns one keyword for each field, by the name in `parameters` if it has one."""
    text = keywords.pop(ORIGINALS, None)
    # argparse strips the dashes of a flag that is made by `name.replace("_", "-")`.
    if (stripped := ORIGINALS.lstrip("_")) not in parameters:
        text = keywords.pop(stripped, text)
    originals = json.loads(text or _DEFAULTS)
    if text and issubclass(cls, AutoFields) and MARKS not in keywords:
        marks = originals.get(MARKS, {}) if originals else find_auto_defaults(cls)
        keywords = {MARKS: marks} | keywords

    names = {}
    for old, new in find_renames(cls).items():
        if old in keywords and new in keywords:
            values = {k: v for k, v in keywords.items() if k in (old, new)}
            default = _get_default(cls.__dataclass_fields__[new])
            value = _choose(values, originals.get(old), default)
            keywords |= {old: value, new: value}
            name = old if old in parameters and new not in parameters else new
            names |= {old: name, new: name}
        elif old in keywords and new in parameters:
            names[old] = new
            # Up to 0.3, a subclass's field of that name was another one.
            if new in getattr(cls, "_redeclared", ()):
                logger.warning(
                    f"warning: {old}={keywords[old]!r} also sets {cls.__name__}.{new}, "
                    f"which is the same field; {_RENAME_REMEDY.format(new=new)}"
                )
    # The order stays, because `MARKS` depends on it.
    return {names.get(name, name): value for name, value in keywords.items()}


def _choose(values: dict[str, Any], original: list[str] | None, default: Any) -> Any:
    """Returns the changed one of a field's two values; ConfigError if both are."""
    first, second = values.values()
    first_repr, _ = _describe(first)
    second_repr, _ = _describe(second)
    if first_repr == second_repr or first == second:
        return second if unmark(second) is not second else first  # `auto` is a change
    for unchanged_repr, _ in filter(None, (original, _describe(default))):
        if first_repr == unchanged_repr:
            return second
        if second_repr == unchanged_repr:
            return first
    settings = " and ".join(f"{name}={value!r}" for name, value in values.items())
    raise ConfigError(f"{settings} are two names of one field; pass only one of them")
