"""Settings of the outer step, and their validation."""

import numbers
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from jax.core import Tracer
from jax.typing import DTypeLike

from jaxlab.optim import compression
from jaxlab.optim.pairing import pairing_table
from jaxlab.optim.stability import contraction, gamma_max

CHECKED_ROUNDS = (0, *(2**k for k in range(17)))
"""The rounds at which schedules are checked; the run's length is unknown here."""
SLOW_CONTRACTION = 0.95
"""Above this factor, halving the replicas' variance takes over 13 rounds."""


class Default(float):
    """A default value, which its type distinguishes from an equal argument.

    None would do that too, but `optax.inject_hyperparams` stores numeric defaults.
    """


class OuterSettings(NamedTuple):
    """The arguments of `noloco` that configure an exchange."""

    axis_size: int
    outer_lr: optax.ScalarOrSchedule = 0.7
    momentum: optax.ScalarOrSchedule = 0.5
    gamma: optax.ScalarOrSchedule | None = None
    nesterov: bool = False
    axis_name: str = "replica"
    pairing: str | np.ndarray = "round_robin"
    group_size: int = 2
    seed: int = 0
    exchange: str = "fused"
    wire_dtype: DTypeLike | None = None
    error_feedback: bool = False
    mask: Any = None
    check: bool = True
    exchange_inner: tuple[str, ...] = ()
    bits: int | None = None


def uses_all_reduce(settings: OuterSettings) -> bool:
    """Returns whether all replicas form one group, averaged by an all-reduce."""
    return isinstance(settings.pairing, str) and settings.pairing == "all"


def resolve_gamma(settings: OuterSettings) -> optax.ScalarOrSchedule:
    """Returns the gossip strength: `gamma`, which defaults to `outer_lr`."""
    return settings.outer_lr if settings.gamma is None else settings.gamma


def build_table(settings: OuterSettings) -> np.ndarray:
    """Returns the pairing table, int32[rows, stages, replicas]."""
    return pairing_table(
        settings.pairing, settings.axis_size, settings.seed, settings.group_size
    )


def check_settings(settings: OuterSettings, inner_steps: int | None) -> None:
    """Raises ValueError for invalid settings that can be detected before tracing."""
    check_static(
        axis_size=settings.axis_size,
        inner_steps=inner_steps,
        group_size=settings.group_size,
        seed=settings.seed,
    )
    if inner_steps is not None and (inner_steps < 1 or inner_steps is True):
        raise ValueError(
            f"inner_steps is {inner_steps}; it must be at least 1, as a number"
        )
    if settings.axis_size < 1:
        raise ValueError(f"axis_size is {settings.axis_size}; it must be at least 1")
    if settings.exchange not in ("fused", "pair"):
        raise ValueError(f"exchange is {settings.exchange!r}; choose fused or pair")
    quantized = compression.canonical_wire_dtype(settings.wire_dtype) is not None
    if settings.error_feedback and not quantized:
        raise ValueError("error_feedback requires wire_dtype bfloat16 or int8")
    if uses_all_reduce(settings) and settings.exchange == "pair":
        raise ValueError(
            "exchange='pair' is for gossip; use exchange='fused' with pairing='all'"
        )
    if settings.bits is not None:
        _check_one_bit(settings)
    stages = 1 if uses_all_reduce(settings) else build_table(settings).shape[1]
    if settings.error_feedback and stages > 1:
        raise ValueError("error_feedback needs group_size 2")
    if not settings.check or settings.axis_size == 1:
        return
    if any(isinstance(x, Tracer) for x in (settings.momentum, resolve_gamma(settings))):
        return  # `optax.inject_hyperparams` has checked their initial values
    size = settings.axis_size
    group_size = size if uses_all_reduce(settings) else 2**stages
    scheduled = callable(settings.momentum) or callable(resolve_gamma(settings))
    for outer_round in CHECKED_ROUNDS if scheduled else CHECKED_ROUNDS[:1]:
        alpha, gamma = (
            np.asarray(x(outer_round) if callable(x) else x).item()
            for x in (settings.momentum, resolve_gamma(settings))
        )
        _check_stability(alpha, gamma, size, group_size, settings.nesterov)


def _check_one_bit(settings: OuterSettings) -> None:
    if settings.bits != 1 or not uses_all_reduce(settings):
        raise ValueError(f"bits is {settings.bits}; only diloco takes it, and only 1")
    rates = "outer_lr", "momentum"
    given = [x for x in rates if not isinstance(getattr(settings, x), Default)]
    options = "gamma", "nesterov", "wire_dtype", "exchange_inner"
    given += [x for x in options if getattr(settings, x)]
    if given:
        raise ValueError(f"bits=1 chooses the outer step itself: omit {given[0]}")


def check_static(**values: object) -> None:
    """Raises ValueError for settings that shape the program but are arrays."""
    arrays = tuple(name for name, x in values.items() if isinstance(x, jax.Array))
    if "axis_size" in arrays or any(isinstance(x, Tracer) for x in values.values()):
        raise ValueError(
            f"{', '.join(arrays)} must be Python integers: with "
            f"optax.inject_hyperparams, pass static_args={arrays}"
        )


def check_count(name: str, value: Any) -> None:
    """Raises ValueError unless a value is an integer of at least 1; True is none."""
    is_integer = isinstance(value, numbers.Integral) and not isinstance(value, bool)
    if not is_integer or value < 1:
        raise ValueError(f"{name} is {value!r}; it must be an integer of at least 1")


def _check_stability(
    alpha: float, gamma: float, axis_size: int, group_size: int, nesterov: bool
) -> None:
    if not 0 <= alpha < 1:
        raise ValueError(f"momentum is {alpha}; it must be at least 0 and below 1")
    kind = "Nesterov momentum" if nesterov else "momentum"
    # The bound is ours, since the paper's (equation 74) admits values that diverge.
    bound = gamma_max(alpha, axis_size, group_size, nesterov=nesterov)
    if not 0 <= gamma < bound:
        raise ValueError(
            f"gamma {gamma:.4g} is unstable: with {kind} {alpha:.4g}, {axis_size} "
            f"replicas and groups of {group_size} it must be below {bound:.4f} "
            "(jaxlab.optim.gamma_max)"
        )
    factor = contraction(alpha, gamma, axis_size, group_size, nesterov=nesterov)
    # In a single group, replicas that start equal stay equal without any contraction.
    if factor > SLOW_CONTRACTION and group_size < axis_size:
        warnings.warn(
            f"gamma {gamma:.4g} with momentum {alpha:.4g} barely keeps {axis_size} "
            f"replicas together: their variance contracts by {factor:.3f} per round",
            stacklevel=4,
        )


def check_axis(settings: OuterSettings, state: Any) -> None:
    """Raises ValueError at trace time for a missing axis or unshared count and key."""
    if state.count.shape:
        raise ValueError(
            f"state.count has shape {state.count.shape} instead of (): all replicas "
            "share count and key (see replica_specs and replica_axes)"
        )
    try:
        size = jax.lax.axis_size(settings.axis_name)
    except NameError:
        if settings.axis_size == 1:
            return
        raise ValueError(
            f"axis {settings.axis_name!r} is not bound: wrap the step in "
            "jaxlab.optim.replicate_step, or call update inside jax.shard_map"
        ) from None
    if settings.axis_size == 1 and (size == 1 or not settings.check):
        return
    if size != settings.axis_size:
        raise ValueError(
            f"axis_size is {settings.axis_size}, "
            f"but axis {settings.axis_name!r} has size {size}: pass axis_size={size}"
        )
    for name in ("count", "key"):
        if name in state._fields:
            reject = partial(_reject_varying, name, settings.axis_name)
            _call_if_varying(getattr(state, name), settings.axis_name, reject)
    if settings.check and not uses_all_reduce(settings):
        _warn_if_gathered(settings, state)


def _reject_varying(field: str, axis_name: str) -> None:
    raise ValueError(
        f"noloco: state.{field} varies over {axis_name!r}, so replicas could disagree "
        "on when to exchange and deadlock: give it the spec P() (see replica_specs and "
        "replica_axes). Wrappers that skip a step on some replicas belong inside: "
        "noloco(optax.apply_if_finite(inner, 3), ...)"
    )


def _warn_if_gathered(settings: OuterSettings, state: Any) -> None:
    """Warns if the replicas are a `vmap` axis that may be sharded over devices.

    `vmap` turns a permute into indexing, which the compiler partitions by collecting
    all replicas' weights. Tracing cannot tell whether an Auto axis shards the replicas.
    """
    context = jax.sharding.get_abstract_mesh()
    if settings.axis_name in context.manual_axes:
        return
    meshes = {context, *(jax.typeof(x).sharding.mesh for x in jax.tree.leaves(state))}
    if any(
        name not in mesh.manual_axes and size > 1 and settings.axis_size % size == 0
        for mesh in meshes
        for name, size in mesh.shape.items()
    ):
        warnings.warn(
            f"noloco runs under vmap on a mesh: if {settings.axis_name!r} is sharded, "
            "each exchange collects the weights of all replicas instead of a "
            "partner's. Use jaxlab.optim.replicate_step or jax.shard_map (check=False "
            "silences this)",
            stacklevel=2,
        )


def varies_over(x: jax.Array, axis_name: str) -> bool:
    """Returns whether `x` varies over a bound axis of `shard_map` or `vmap`.

    It returns False in a `jit`, `scan` or `cond` inside the `vmap`, since those are
    batched only after they have been traced.
    """
    calls: list[bool] = []
    _call_if_varying(x, axis_name, lambda: calls.append(True))
    return any(calls)


def _call_if_varying(x: jax.Array, axis_name: str, action: Callable[[], None]) -> None:
    """Calls `action` at trace time if `x` varies over an axis of `shard_map` or `vmap`.

    A `jit`, `scan` or `cond` inside the `vmap` is traced first and batched later, so
    `action` is then called later too. It is called only if that inner function closes
    over `x`, as the `cond` of `optax.apply_if_finite` does. If `x` is an argument of
    the inner function, `action` is not called, because a program may pass a value that
    is batched but equal on all replicas.
    """
    if axis_name in jax.sharding.get_abstract_mesh().manual_axes:
        if axis_name in jax.typeof(x).manual_axis_type.varying:
            action()
        return
    if not isinstance(x, Tracer):
        return
    is_active = True

    @jax.custom_batching.custom_vmap
    def probe(x: jax.Array, index: jax.Array) -> tuple[()]:
        return ()

    @probe.def_vmap
    def rule(_: Any, in_batched: list[bool], x: Any, index: Any) -> tuple[Any, Any]:
        # Of nested vmaps, only the one with this axis batches the index.
        if not in_batched[1]:
            probe(x, index)
        elif in_batched[0] and is_active:
            action()
        return (), ()

    index = jax.lax.axis_index(axis_name)
    probe(x, index)
    # The index is of the innermost trace, so another kind of tracer is closed over.
    is_active = type(x) is not type(index)
