"""`--check-types` checks every call within jaxlab against its annotations.

That makes tests about half as fast, so it is off in `make test`.
"""

import annotationlib
import contextlib
import dataclasses
import functools
import importlib
import inspect
import random
import sys
import typing
from unittest import mock

import pytest


def make_checker():
    """Returns beartype's decorator, configured for pytrees."""
    import chex

    # Beartype samples which element of a list to check. With the global `random` it
    # would do so in any thread, while Hypothesis watches that state in another.
    with mock.patch("random.getrandbits", random.Random(0).getrandbits):
        beartype = importlib.import_module("beartype")

    # Any registered class can be a pytree, which the recursive part of `chex.ArrayTree`
    # and of optax's aliases cannot express; so it accepts everything.
    nodes = [x for x in typing.get_args(chex.ArrayTree) if typing.get_origin(x)]
    nodes += [typing.Iterable[object], typing.Mapping[typing.Any, object]]  # noqa: UP006
    settings = beartype.BeartypeConf(
        violation_type=TypeError,  # as for a wrong call; input parsers catch it
        hint_overrides=beartype.FrozenDict(dict.fromkeys(nodes, object)),
    )
    return beartype.beartype(conf=settings)


def add_checks(target, *, check_types, check_shapes):
    """Wraps a function, or the constructor of a dataclass, in checks.

    jaxtyping's decorator also compares shapes, which makes a call 20 times slower. It
    is used only in modules that annotate shapes, and for functions that name a type
    imported under `TYPE_CHECKING`, which beartype alone cannot skip.
    """
    if dataclasses.is_dataclass(target):
        target.__init__ = add_checks(
            target.__init__, check_types=check_types, check_shapes=check_shapes
        )
    if inspect.isclass(target):
        return target
    try:
        annotationlib.get_annotations(target)
    except NameError:  # a later definition, which jaxtyping accepts only as a string
        as_strings = annotationlib.Format.STRING
        target.__annotations__ = annotationlib.get_annotations(
            target, format=as_strings
        )
    names = target.__globals__.values()
    has_shapes = any(getattr(x, "__module__", None) == "jaxtyping" for x in names)
    with contextlib.suppress(NameError):
        typing.get_type_hints(target, localns={"ArrayTree": object})
        if not has_shapes:
            return check_types(target)
    return check_shapes(target, typechecker=check_types)


def pytest_addoption(parser):
    parser.addoption(
        "--check-types",
        action="store_true",
        help="check every call within jaxlab against its annotations",
    )


def pytest_configure(config):
    if not config.getoption("check_types"):
        return
    if "jaxlab" in sys.modules:
        raise pytest.UsageError("--check-types: a conftest or plugin imported jaxlab")
    import jaxtyping

    decorator = functools.partial(
        add_checks, check_types=make_checker(), check_shapes=jaxtyping.jaxtyped
    )
    # The import hook puts `jaxtyping.jaxtyped(typechecker=...)` on every definition.
    jaxtyping.jaxtyped = lambda *, typechecker: decorator
    jaxtyping.install_import_hook("jaxlab", "beartype.beartype")
