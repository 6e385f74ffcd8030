"""Applies the tables of old names to a module, its classes and its functions."""

import functools
import importlib
import importlib.util
from collections.abc import Callable, Mapping
from types import FunctionType, ModuleType
from typing import Any

from jaxlab._moved.adapters import ADAPTERS, DECORATORS, load
from jaxlab._moved.arguments import ARGUMENTS
from jaxlab._moved.fields import FIELDS, STORED_MODULES, find_tables
from jaxlab._moved.members import MEMBERS
from jaxlab._moved.modules import MODULES
from jaxlab._moved.names import NAMES

_TABLES = NAMES, FIELDS, STORED_MODULES, MEMBERS, ARGUMENTS, ADAPTERS, DECORATORS
_METHODS = FunctionType, classmethod, staticmethod


def needs_aliases(module: str) -> bool:
    """Returns whether any table has entries for a module."""
    return any(module in table for table in _TABLES)


def add_aliases(module: ModuleType) -> None:
    """Makes a module that has just run answer to its released names."""
    module.__class__ = _Module
    scope = vars(module)
    for name, renames in find_tables(module.__name__).items():
        if isinstance(scope[name], type):
            _alias_fields(scope[name], renames)
        else:
            scope[name] = _accept_keywords(scope[name], renames)
    for name, renames in MEMBERS.get(module.__name__, {}).items():
        _alias_members(scope[name], renames)
    for name, converter in ADAPTERS.get(module.__name__, {}).items():
        scope[name].__getattr__ = functools.partialmethod(_get_adapted, converter)
    for name, decorate in DECORATORS.get(module.__name__, {}).items():
        scope[name] = decorate(scope[name])
    for path, renames in ARGUMENTS.get(module.__name__, {}).items():
        name, _, method = path.partition(".")
        if method:
            _alias_method_arguments(scope[name], method, renames)
        elif name in scope:  # a renamed function is wrapped under its old name only
            scope[name] = _alias_arguments(scope[name], renames)


class _Module(ModuleType):
    """A module that forwards reads and writes of old names to their current homes."""

    def __getattr__(self, name: str) -> Any:
        if name in NAMES.get(self.__name__, ()):
            value = getattr(*_locate(self.__name__, name))
            if name in ARGUMENTS.get(self.__name__, ()):
                return _released_function(self.__name__, name, value)
            return value
        path = f"{self.__name__}.{name}"
        # The submodule has moved, or the released `__init__` imported it eagerly.
        if "__path__" in vars(self) and name.isidentifier() and name[0] != "_":
            if path in MODULES or importlib.util.find_spec(path):
                return importlib.import_module(path)
        raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")

    def __setattr__(self, name: str, value: Any) -> None:
        if name in NAMES.get(self.__name__, ()):
            setattr(*_locate(self.__name__, name), value)
        else:
            super().__setattr__(name, value)

    def __delattr__(self, name: str) -> None:
        if name in NAMES.get(self.__name__, ()):
            delattr(*_locate(self.__name__, name))
        else:
            super().__delattr__(name)

    def __reduce__(self) -> tuple[Any, ...]:
        # cloudpickle stores modules by name only if their type is exactly `ModuleType`.
        return importlib.import_module, (self.__name__,)

    @property
    def __all__(self) -> list[str]:  # pyright: ignore[reportUnsupportedDunderAll]
        scope = vars(self)
        public = [name for name in scope if not name.startswith("_")]
        declared = scope.get("__all__", public)
        others = [name for name in public if not isinstance(scope[name], ModuleType)]
        return _Exports(declared, [*others, *NAMES.get(self.__name__, ())])

    @__all__.setter
    def __all__(self, names: list[str]) -> None:
        vars(self)["__all__"] = names


class _Exports(list[str]):
    """An `__all__` that lists the declared names, while `import *` gets old ones too.

    A star import indexes `__all__` until it raises `IndexError`; iteration, `len` and
    `in` see the list itself.
    """

    def __init__(self, declared: list[str], undeclared: list[str]) -> None:
        super().__init__(declared)
        self._undeclared = undeclared

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, int) and index >= len(self):
            return self._undeclared[index - len(self)]
        return super().__getitem__(index)


@functools.cache
def _released_function(
    module: str, name: str, function: Callable[..., Any]
) -> Callable[..., Any]:
    """Returns a renamed function under its old name, by which it is also pickled."""
    wrapper = _alias_arguments(function, ARGUMENTS[module][name])
    wrapper.__module__ = module
    wrapper.__name__ = name
    wrapper.__qualname__ = name
    return wrapper


def _locate(module: str, name: str) -> tuple[ModuleType, str]:
    """Returns the module that an old name is in now, and its name there."""
    home, _, new = NAMES[module][name].rpartition(":")
    return importlib.import_module(home or module), new


def _get_adapted(instance: object, converter: str, name: str) -> Any:
    """Reads an attribute from the released form of an instance."""
    if name.startswith("__") or not vars(instance):  # as while it is unpickled
        raise AttributeError(name)
    return getattr(load(converter)(instance), name)


class _Forward:
    """A descriptor that reads and writes another attribute."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: Any, owner: type) -> Any:
        return getattr(owner if instance is None else instance, self._name)

    def __set__(self, instance: Any, value: Any) -> None:
        setattr(instance, self._name, value)


def _alias_fields(cls: Any, renames: Mapping[str, str]) -> None:
    """Adds old field names to a NamedTuple, or to a dataclass and its subclasses."""
    if not hasattr(cls, "_asdict"):
        # Its imports are too slow for every `import jaxlab`.
        from jaxlab._moved.dataclass_aliases import add_alias_fields

        add_alias_fields(cls, renames)
        return

    class FieldDict(dict[str, Any]):
        """The result of `_asdict`, in which old names can be looked up as well."""

        def __missing__(self, name: str) -> Any:
            return self[renames[name]]

        def __reduce__(self) -> tuple[Any, ...]:
            return dict, (dict(self),)

    for old, new in renames.items():
        setattr(cls, old, _Forward(new))
    for name in ("__new__", "_replace"):
        setattr(cls, name, _accept_keywords(getattr(cls, name), renames))
    cls._asdict = lambda self: FieldDict(zip(self._fields, self, strict=True))


def _accept_keywords(
    function: Callable[..., Any], renames: Mapping[str, str]
) -> Callable[..., Any]:
    """Wraps a function so that it accepts old keywords as well as new ones."""

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        # The old keyword wins: `**fields._asdict()` passes the new one as well.
        for old in renames.keys() & kwargs.keys():
            kwargs[renames[old]] = kwargs.pop(old)
        return function(*args, **kwargs)

    vars(wrapper)["renames"] = renames
    return wrapper


def _alias_members(cls: Any, renames: Mapping[str, str]) -> None:
    """Adds old member names to a class; subclasses may override either name."""
    for old, new in renames.items():
        member = vars(cls).get(new)
        # Bound to this class's version, so `super().old()` does not recurse.
        is_bound = isinstance(member, (*_METHODS, property))
        setattr(cls, old, member if is_bound else _Forward(new))

    # A class that also has renamed fields has a hook already, which must still run.
    own_hook = vars(cls).get("__init_subclass__")

    def adopt_overrides(subclass: Any, **options: Any) -> None:
        if own_hook is None:
            super(cls, subclass).__init_subclass__(**options)
        else:
            own_hook.__func__(subclass, **options)
        for old, new in renames.items():
            if old in vars(subclass) and new not in vars(subclass):
                setattr(subclass, new, vars(subclass)[old])

    cls.__init_subclass__ = classmethod(adopt_overrides)


def _alias_method_arguments(cls: Any, name: str, renames: Mapping[str, str]) -> None:
    """Makes a method or constructor accept its old keywords."""
    method = vars(cls)[name]
    if isinstance(method, classmethod | staticmethod):
        setattr(cls, name, type(method)(_alias_arguments(method.__func__, renames)))
    else:
        setattr(cls, name, _alias_arguments(method, renames))
    if name == "__new__":  # of a NamedTuple
        cls._replace = _alias_arguments(cls._replace, renames)


def _alias_arguments(
    function: Callable[..., Any], renames: Mapping[str, str]
) -> Callable[..., Any]:
    """Wraps a function as `_accept_keywords` does, and reports the released signature.

    `jax.jit(static_argnames=...)` and other callers that inspect it were written
    against that one.
    """
    import inspect  # too slow for every `import jaxlab`

    wrapper = _accept_keywords(function, renames)
    del vars(wrapper)["renames"]  # the signature has them
    signature = inspect.signature(function)
    old_names = {v: k for k, v in renames.items()}
    parameters = [
        parameter.replace(name=old_names.get(name, name))
        for name, parameter in signature.parameters.items()
    ]
    vars(wrapper)["__signature__"] = signature.replace(parameters=parameters)
    return wrapper
