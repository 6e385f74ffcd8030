"""Lists the fields of a dataclass, some of which may be aliases of others."""

import contextlib
import dataclasses
import weakref
from collections.abc import Iterator
from typing import Any, ClassVar

ALIAS = "jaxlab_alias"
"""The metadata key of a field that is no setting of its own. Its value is the name of
the field that it stands for, or None."""

aliased_classes: weakref.WeakSet[type] = weakref.WeakSet()
"""The classes whose annotations include aliases."""


def list_fields(config: Any) -> list[Any]:
    """Returns `dataclasses.fields(config)` without the aliases."""
    return [x for x in dataclasses.fields(config) if ALIAS not in x.metadata]


def find_aliases(cls: type) -> dict[str, str]:
    """Returns the field that each alias of a class stands for."""
    fields = getattr(cls, "__dataclass_fields__", {}).values()
    return {x.name: x.metadata[ALIAS] for x in fields if x.metadata.get(ALIAS)}


@contextlib.contextmanager
def hide_aliases() -> Iterator[None]:
    """Annotates the aliases as `ClassVar` for a time, so that tyro skips them."""
    aliases = [
        (cls.__annotations__, field.name, cls.__annotations__[field.name])
        for cls in aliased_classes
        for field in dataclasses.fields(cls)
        if ALIAS in field.metadata and field.name in cls.__annotations__
    ]
    for annotations, name, _ in aliases:
        annotations[name] = ClassVar
    try:
        yield
    finally:
        for annotations, name, hint in aliases:
            annotations[name] = hint
