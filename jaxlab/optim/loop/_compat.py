"""Holds what `replicate_step` needs that differs between versions of JAX.

The options of a jitted function have no public interface. They are in its private
`_jit_info`. Without that, `replicate_step` warns, and nothing is static or donated.
"""

import warnings
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.extend.core

ClosedJaxpr = jax.extend.core.ClosedJaxpr  # pyright: ignore[reportPrivateImportUsage]
"""Since jax 0.12, this is another name of `Jaxpr`."""
_OPTIONS_ATTRIBUTE = "_jit_info"
ORDERS_PARTLY_MANUAL_CALLBACKS = jax.__version_info__ >= (0, 12, 1)
"""Whether an ordered callback compiles in a `shard_map` over only some mesh axes. With
0.10.2, XLA aborts the process. The versions in between are untested."""


class JitOptions(NamedTuple):
    """The options of a `jit` that an enclosing `jit` must repeat."""

    function: Callable[..., Any]
    """The function, in a form that may be called inside another `jit`."""
    static: tuple[int | str, ...] = ()
    donated: tuple[int | str, ...] = ()
    compiler_options: dict[str, Any] | None = None


def is_jitted(function: Callable[..., Any]) -> bool:
    """Returns whether a function is under `jax.jit` or `nnx.jit`."""
    return isinstance(getattr(function, "jitted_fn", function), jax.stages.Wrapped)


def read_jit_options(function: Callable[..., Any]) -> JitOptions:
    """Returns the options of a function under `jax.jit` or `nnx.jit`, if it is one."""
    jitted: Any = getattr(function, "jitted_fn", function)  # NNX's wraps that of JAX
    try:
        info = getattr(jitted, _OPTIONS_ATTRIBUTE)
        static = *info.static_argnums, *info.static_argnames
        donated = *info.donate_argnums, *info.donate_argnames
        if not info.compiler_options_kvs:
            return JitOptions(function, static, donated)
        nestable = _drop_compiler_options(jitted, info)
        return JitOptions(nestable, static, donated, dict(info.compiler_options_kvs))
    except AttributeError:
        if is_jitted(function):
            warnings.warn(
                f"jax {jax.__version__} does not reveal the options of the step's jit, "
                "so no argument is donated or static: bind static ones with "
                "functools.partial, or upgrade jaxlab",
                stacklevel=1,
            )
        return JitOptions(function)


def _drop_compiler_options(jitted: Any, info: Any) -> Callable[..., Any]:
    """Jits the function again; JAX rejects compiler options on a nested `jit`."""
    shardings = {
        "out_shardings": info.out_shardings_treedef.unflatten(info.out_shardings_leaves)
    }
    if info.user_specified_in_shardings:
        leaves = info.in_shardings_leaves
        shardings["in_shardings"] = info.in_shardings_treedef.unflatten(leaves)
    return jax.jit(
        jitted.__wrapped__,
        static_argnums=info.static_argnums,
        static_argnames=info.static_argnames,
        **shardings,
    )
