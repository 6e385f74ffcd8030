"""The equations of the outer step of NoLoCo and DiLoCo.

See `jaxlab.optim.noloco` for the notation. Equation numbers are those of the NoLoCo
paper, arXiv 2506.10911.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp
import optax
from jax.typing import ArrayLike, DTypeLike

from jaxlab.optim import dtypes
from jaxlab.optim.checks import is_absent
from jaxlab.optim.settings import OuterSettings, resolve_gamma

MIN_RATE = 1e-12
"""The floor of a rate that is used as a divisor, since a schedule may reach 0."""


class OuterHParams(NamedTuple):
    """One round's beta, alpha and gamma."""

    outer_lr: ArrayLike
    momentum: ArrayLike
    gamma: ArrayLike


def hparams_at(settings: OuterSettings, outer_round: chex.Numeric) -> OuterHParams:
    """Evaluates the hyperparameters, which may be schedules, at a round."""
    values = settings.outer_lr, settings.momentum, resolve_gamma(settings)
    return OuterHParams(*(x(outer_round) if callable(x) else x for x in values))


def outer_message(
    hparams: OuterHParams, fast: optax.Params, slow: optax.Params
) -> tuple[optax.Updates, optax.Updates, chex.ArrayTree]:
    """Returns the outer gradient Delta, beta Delta, and beta Delta + gamma phi."""
    delta = jax.tree.map(lambda p, s: p.astype(s.dtype) - s, fast, slow)
    scaled = jax.tree.map(lambda d: _mul_no_fma(hparams.outer_lr, d), delta)
    # The fused payload is ours. Equation 2 is linear in Delta and phi, so a partner
    # needs only this sum, which halves the bytes.
    payload = jax.tree.map(partial(_scale_and_add, hparams.gamma), slow, scaled)
    return delta, scaled, payload


def _mul_no_fma(rate: ArrayLike, x: jax.Array) -> jax.Array:
    """Multiplies, and prevents fusion with a following add.

    XLA emits a fused multiply-add in some programs and not in others, which changes the
    last bit. The `minimum` that prevents it affects only infinities.
    """
    product = dtypes.multiply(rate, x)
    if jnp.iscomplexobj(product):
        return product
    return jnp.minimum(product, jnp.finfo(product.dtype).max)


def _scale_and_add(rate: ArrayLike, x: jax.Array, y: jax.Array) -> jax.Array:
    """Returns `rate * x + y`, without a fused multiply-add."""
    return dtypes.add(_mul_no_fma(rate, x), y)


def apply_outer_update(
    settings: OuterSettings,
    alphas: chex.ArrayTree,
    theta: optax.Params,
    slow: optax.Params,
    momentum: optax.Updates,
    update: optax.Updates,
) -> tuple[optax.Params, optax.Params, optax.Updates]:
    """Applies the outer update u, and returns the new theta, phi and m.

    `alphas` has the outer momentum for each array of `slow`. Leaves of `theta` that are
    masked in `slow` are unchanged.
    """
    # This is equation 2, with the sign that beta has in equation 32.
    wide = jax.tree.map(_scale_and_add, alphas, momentum, update)
    momentum = jax.tree.map(lambda x, m: x.astype(m.dtype), wide, momentum)
    step = momentum
    if settings.nesterov or settings.bits:
        # This is the original DiLoCo's step. The NoLoCo paper calls its momentum
        # Nesterov too, but adds m itself, which is the heavy-ball form.
        step = jax.tree.map(_scale_and_add, alphas, momentum, update)
    slow = jax.tree.map(lambda s, d: dtypes.add(s, d).astype(s.dtype), slow, step)
    theta = jax.tree.map(
        lambda p, s: p if isinstance(s, optax.MaskedNode) else s.astype(p.dtype),
        theta,
        slow,
    )
    return theta, slow, momentum


def mask_params(tree: optax.Params, mask: Any) -> optax.Params:
    """Replaces masked and integer leaves by `optax.MaskedNode`."""

    def keep(selected: bool, x: Any) -> chex.ArrayTree:
        inexact = jnp.issubdtype(jnp.result_type(x), jnp.inexact)
        return x if selected and inexact else optax.MaskedNode()

    def keep_subtree(selected: bool, subtree: optax.Params) -> chex.ArrayTree:
        return jax.tree.map(partial(keep, selected), subtree)

    # `optax.tree.map_params` passes a placeholder without leaves, which fits no mask.
    if mask is None or not jax.tree.leaves(tree):
        return keep_subtree(True, tree)
    return jax.tree.map(keep_subtree, mask(tree) if callable(mask) else mask, tree)


def map_present(function: Callable[..., Any], tree: Any, *others: Any) -> Any:
    """Maps over the leaves of `tree`, where either it or `others` may have None."""
    return jax.tree.map(
        lambda x, *ys: None if x is None else function(x, *ys),
        tree,
        *others,
        is_leaf=lambda x: x is None or isinstance(x, optax.MaskedNode),
    )


def select_exchanged(lag: optax.Updates, tree: optax.Params) -> list[Any]:
    """Returns for each array of `lag` the leaf of `tree`, which may be None."""
    leaves = []

    def select(lag_leaf: Any, x: Any) -> None:
        if not is_absent(lag_leaf):
            leaves.append(None if x is None else jnp.asarray(x))

    map_present(select, lag, tree)
    return leaves


def slow_dtype_for(x: Any, slow_dtype: DTypeLike) -> DTypeLike:
    """Returns `slow_dtype`, promoted if parameter `x` is float64 or complex."""
    dtype = jnp.result_type(x)
    wide = dtype == jnp.float64 or jnp.issubdtype(dtype, jnp.complexfloating)
    return dtypes.common_dtype(dtype, slow_dtype) if wide else slow_dtype


def as_update(new: jax.Array, old: jax.Array, update: jax.Array) -> jax.Array:
    """Returns the update that takes `old` to `new`, in the dtype of `update`."""
    wide = dtypes.common_dtype(old.dtype, update.dtype)
    return (new.astype(wide) - old.astype(wide)).astype(update.dtype)
