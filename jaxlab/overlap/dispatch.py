"""Finds the program for a call of a jitted function, without tracing the call.

Tracing costs tens of microseconds for each array, even if the jit's own trace is
cached. So calls are looked up by what `jax.jit` itself distinguishes: the static
arguments, the tree, types and shardings of the others, and JAX's configuration.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxlab.overlap import _compat

MAX_COMPILED = 2048
"""The number of programs that one result of `overlap` keeps, as JAX's caches do."""

FlatProgram = Callable[[Sequence[Any]], Any]
"""Maps the leaves of a call's arguments to its result."""


class StaticArgs(NamedTuple):
    """The static arguments of a call, by position or name, with their types."""

    positional: tuple[tuple[int, type, Any], ...]
    named: tuple[tuple[str, type, Any], ...]

    def bind(self, fn: Callable[..., Any]) -> Callable[..., Any]:
        """Returns `fn` as a function of its other arguments."""

        def bound(*args: Any, **kwargs: Any) -> Any:
            merged = list(args)
            for position, _, value in self.positional:  # in ascending order
                merged.insert(position, value)
            return fn(*merged, **kwargs, **{name: x for name, _, x in self.named})

        return bound


def split_static(
    jitted: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[StaticArgs, list[Any], dict[str, Any]] | None:
    """Returns a call's static and other arguments; None if they cannot form a key."""
    all_names = _compat.read_static_argnames(jitted)
    if all_names is None:
        return None
    positions, _ = _compat.read_argnums(jitted, len(args))
    names = [name for name in all_names if name in kwargs]
    static = StaticArgs(
        positional=tuple((i, type(args[i]), args[i]) for i in positions),
        named=tuple((name, type(kwargs[name]), kwargs[name]) for name in names),
    )
    try:
        hash(static)
    except TypeError:  # the jit raises its own error
        return None
    other_args = [x for i, x in enumerate(args) if i not in positions]
    other_kwargs = {name: x for name, x in kwargs.items() if name not in names}
    return static, other_args, other_kwargs


class ProgramCache:
    """The programs of one jitted function, by the signature of its calls."""

    def __init__(self) -> None:
        self._programs: dict[Hashable, FlatProgram] = {}
        self._latest: tuple[Hashable, FlatProgram] | None = None

    def find(
        self, signature: Hashable, compile_program: Callable[[], FlatProgram | None]
    ) -> FlatProgram | None:
        """Returns a signature's program, and compiles it if there is none yet."""
        # A loop passes the very same type and sharding objects in each step, so a
        # comparison is several times faster than a hash.
        latest = self._latest
        if latest is not None and latest[0] == signature:
            self._latest = signature, latest[1]
            return latest[1]
        program = self._programs.get(signature)
        if program is None:
            program = compile_program()
            if program is None:
                return None
            store_program(self._programs, signature, program)
        self._latest = signature, program
        return program


def store_program(programs: dict[Hashable, Any], key: Hashable, program: Any) -> None:
    """Adds a program to a cache, and drops the oldest one if the cache is full."""
    if len(programs) >= MAX_COMPILED:
        del programs[next(iter(programs))]  # a dict keeps its insertion order
    programs[key] = program


@jax.jit
def _do_nothing() -> None:
    """Is traced again whenever a change of configuration retraces every jit."""


def compute_signature(static: StaticArgs, tree: Any, leaves: list[Any]) -> Hashable:
    """Returns a key that is equal for calls that a jit runs with the same program."""
    configuration = _do_nothing.trace().jaxpr, jax.sharding.get_mesh()
    kinds = tuple(map(type, leaves))
    # `isinstance` with `jax.Array` is slow, so it is called once for each type.
    is_array = {k: isinstance(leaves[kinds.index(k)], jax.Array) for k in set(kinds)}
    arrays = [x for x in leaves if is_array[type(x)]]
    host_values = [x for x in leaves if not is_array[type(x)]]
    return (
        configuration,
        static,
        tree,
        kinds,
        tuple([x.aval for x in arrays]),
        tuple([x.sharding for x in arrays]),
        tuple(map(_describe_host_value, host_values)),
    )


def _describe_host_value(leaf: object) -> Hashable:
    if isinstance(leaf, np.ndarray):
        return leaf.shape, leaf.dtype
    if isinstance(leaf, int | float | complex | np.generic):
        return None  # its class determines its dtype
    try:
        return jax.typeof(leaf)
    except TypeError:  # the jit raises its own error
        return None
