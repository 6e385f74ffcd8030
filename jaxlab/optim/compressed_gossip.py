"""Gossip at a few bits per parameter or far fewer, with no all-reduce.

Each replica has a target z, which takes the inner updates u and is averaged with its
neighbors in turn. As in CHOCO-SGD (Koloskova et al., arXiv 1902.00340), a pair shares
an estimate e of their targets, and sends quantized differences from it:

    s_i   = q(z_i - e)
    z_i  <- z_i + u_i + (s_j - s_i) / 2
    e    <- e + (s_i + s_j) / 2

One partner adds what the other subtracts, so quantization does not move the mean. The
message does not depend on u_i, so it is sent while the gradient is computed.

The parameters follow the target with a lag, which takes the place of momentum. Most of
a replica's own noise is thus averaged away before it reaches them:

    theta = direct z + (1 - direct) EMA_momentum(z)

At 2 bits, with the replicas stacked along the first axis, the whole method is below.
`partners` has a row for each neighbor, which gives each replica's partner:

    >>> import numpy as np
    >>> from ml_dtypes import bfloat16
    >>> def quantize(x):  # to the nearest of four levels, for up to 256 elements
    ...     rms = np.sqrt(np.mean(x**2, axis=1, keepdims=True))
    ...     spacing = rms.astype(bfloat16).astype(float) + 1e-30
    ...     return spacing * np.clip(np.floor(x / spacing) + 0.5, -1.5, 1.5)
    >>> def gossip(theta, updates, partners, momentum=0.8, direct=0.25):
    ...     z = average = theta
    ...     estimates = [theta for _ in partners]
    ...     for step, u in enumerate(updates):
    ...         row = step % len(partners)
    ...         j = partners[row]
    ...         s = quantize(z - estimates[row])  # the only message
    ...         z = z + u + (s[j] - s) / 2
    ...         estimates[row] = estimates[row] + (s + s[j]) / 2
    ...         average = momentum * average + (1 - momentum) * z
    ...     return direct * z + (1 - direct) * average
    >>> updates = np.zeros((50, 2, 1))
    >>> updates[0] = [[1.0], [3.0]]
    >>> gossip(np.zeros((2, 1)), updates, partners=[[1, 0]]).round(2).tolist()
    [[2.0], [2.0]]

If the inner optimizer has a momentum already, `smoothing` raises `direct` to cancel it.
`steering` lets that optimizer act as in data parallelism: the moves (s_j - s_i) / 2
also correct its gradient, and its steps grow as much as averaging shortens them.

Steered groups of more than four also add a guess of u_i to z_i - e, at 2 bits or more:
0.6 of what the last partner still lacks, which is mainly the last update. The pair's
next exchange corrects a wrong guess, as it does a quantization error.

With local steps, only every H-th step exchanges and advances the average. In the steps
between, s is zero and theta moves by `direct` u. The rest of u follows at later
exchanges, which acts like DiLoCo's outer momentum. What an exchange leaves unsent is
the replica's own noise, as far as the partners disagree. So the parameters hold most of
it back, and at an exchange fall further behind by

    (1 - momentum) hold rho (z_i - e),   rho = |s_i - s_j|^2 / (|s_i|^2 + |s_j|^2) <= 1

That needs no buffer: the average releases it at later exchanges, when it has been sent.

The state holds the distances z - theta and z - e, for which bfloat16 is enough. If
anything else moves theta, z moves along, so that the pair's estimates stay equal.

`compressed_step` computes these equations.

This adaptation of CHOCO-SGD is ours; it is in neither the NoLoCo nor the DiLoCo paper.
"""

import math
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.typing import DTypeLike

from jaxlab.optim import dtypes, low_bit, smoothing, steering, weight_copies
from jaxlab.optim.checks import check_shapes, is_absent
from jaxlab.optim.compressed_step import gossip_step
from jaxlab.optim.gossip_state import (
    UNKNOWN,
    GossipSettings,
    GossipState,
    SteeredGossipState,
    TrackedGossipState,
)
from jaxlab.optim.outer_update import as_update, map_present, mask_params
from jaxlab.optim.pairing import neighbor_table
from jaxlab.optim.settings import Default, check_count, check_static
from jaxlab.system import releases

MAX_BFLOAT16_STEPS = 32
"""The local steps that bfloat16's eight bits can add up without dropping one."""


def compressed_gossip(
    inner: optax.GradientTransformation,
    *,
    axis_size: int,
    bits: int = 2,
    inner_steps: int | None = None,
    momentum: optax.ScalarOrSchedule = Default(0.8),  # noqa: B008
    direct: optax.ScalarOrSchedule = Default(0.25),  # noqa: B008
    overlap: bool = True,
    fan_out: bool | None = None,
    axis_name: str = "replica",
    state_dtype: DTypeLike | None = None,
    mask: Any = None,
    track_params: bool = True,
    steer: bool = True,
) -> optax.GradientTransformationExtraArgs:
    """Wraps an optimizer in gossip of compressed differences.

    A replica sends `(bits + 1/16) / inner_steps` bits per parameter and step. Choose
    these two arguments from the speed of the links; the others follow from them.

    Call `update(grads, state, params)` per replica, as for `noloco`. Keep the optimizer
    and the learning rate of data parallelism, also if each replica has its own data.
    Arrays that start with different values are averaged in the first exchanges. A pair
    skips an exchange if either message is non-finite or 10,000 times the other's size.

    Unless `momentum` or `direct` is given, both are chosen for each array so that they
    make up for the inner optimizer's momentum. That is measured on tiny arrays when
    `update` is first traced. They then also follow the number of replicas, and with
    local steps the parameters hold back part of what is not yet sent.

    Args:
        inner: any optimizer, such as `optax.adamw(lr)`; gets `update`'s
            keyword arguments.
        axis_size: number of replicas.
        bits: bits per parameter in a message: 1, 2, 4 or 8.
        inner_steps: local steps for each exchange. None is 1; a number as the default
            would become an array under `optax.inject_hyperparams`.
        momentum: decay, at each exchange, of the moving average through which updates
            reach the parameters; a scalar or a schedule over steps.
        direct: the fraction of an update that bypasses that average. Above 1, the
            parameters lead: 2.5 makes up for an inner momentum of 0.9, which suits
            up to four replicas.
        overlap: send while the gradient is computed. Otherwise the message includes
            this step's update, which lowers the loss per step, but the step waits.
            With local steps it always does, since XLA overlaps no conditional.
        fan_out: send a fragment of the message to each neighbor, instead of all of it
            to one. The permutes then need no conditional, across which accelerators do
            not overlap. None: except on CPU, where permutes run one after another.
        axis_name: mesh or vmap axis of the replicas.
        state_dtype: dtype of the state, which has up to five values per parameter.
            None: bfloat16, or float32 with more than 32 local steps.
        mask: a tree of bools that is a prefix of the parameters, or a function that
            returns one. False and integer leaves have no state, are not sent, and are
            updated by the inner optimizer only.
        track_params: also exchange changes that are made outside the optimizer, such as
            a renormalization. This keeps a copy of the parameters. False saves that
            memory, but replicas then drift apart if anything else changes them.
        steer: correct for the replicas' own data and initial weights, and lengthen the
            steps to those of data parallelism. This keeps 4 bytes per parameter. False
            suits a learning rate that was raised for gossip, on shuffled data.

    Returns:
        An optax transformation. Its state has the fields of `GossipState`, and more.

    Raises:
        ValueError: for invalid hyperparameters, or complex parameters; at trace time,
            for a missing or mismatched axis, arrays of other shapes than at `init`, or
            an optimizer that would undo the exchanges.

    Examples:
        >>> import jax.numpy as jnp, optax
        >>> from jaxlab import optim
        >>> tx = optim.compressed_gossip(optax.sgd(0.1), axis_size=2, bits=1)
        >>> def step(w, state, x):
        ...     updates, state = tx.update(w - x[0], state, w)
        ...     return w + updates, state
        >>> w, state = optim.replicate_state((0.0, tx.init(0.0)), 2)
        >>> step = optim.replicate_step(step, 2)
        >>> for _ in range(200):
        ...     w, state = step(w, state, jnp.array([1.0, 3.0]))
        >>> jnp.round(w).tolist()  # both minimize the mean of their losses
        [2.0, 2.0]
    """
    check_static(axis_size=axis_size, bits=bits, inner_steps=inner_steps)
    is_given = not (isinstance(momentum, Default) and isinstance(direct, Default))
    settings = resolve_settings(
        axis_size=axis_size,
        bits=bits,
        inner_steps=1 if inner_steps is None else inner_steps,
        momentum=None if isinstance(momentum, Default) else momentum,
        direct=None if isinstance(direct, Default) else direct,
        overlap=overlap,
        fan_out=fan_out,
        axis_name=axis_name,
    )
    if state_dtype is None:
        is_short = settings.inner_steps <= MAX_BFLOAT16_STEPS
        state_dtype = "bfloat16" if is_short else "float32"
    inner = optax.with_extra_args_support(inner)
    group = smoothing.Group(axis_size, settings.inner_steps)
    measure = smoothing.cache_measurement(inner, group, is_given)

    def init(params: optax.Params) -> Any:
        exchanged = mask_params(params, mask)
        if any(map(jnp.iscomplexobj, jax.tree.leaves(exchanged))):
            raise ValueError("compressed_gossip needs real parameters; use noloco")
        neighbors = neighbor_table(axis_size)
        state = GossipState(
            count=jnp.zeros((), jnp.int32),
            inner=inner.init(params),
            lag=optax.tree.zeros_like(exchanged, state_dtype),
            unsent=tuple(
                optax.tree.zeros_like(exchanged, state_dtype) for _ in neighbors
            ),
            replica_std=jnp.zeros((), jnp.float32),
        )
        # Not the parameters themselves: weights may be loaded before the first step.
        expected = mark_unknown(exchanged) if track_params else None
        if steer:
            return SteeredGossipState(
                *state, expected, steering.init_steering(exchanged)
            )
        return state if expected is None else TrackedGossipState(*state, expected)

    def update(
        updates: optax.Updates,
        state: Any,
        params: optax.Params | None = None,
        **extra: Any,
    ) -> tuple[optax.Updates, Any]:
        if params is None:
            raise ValueError(
                "compressed_gossip needs the parameters: tx.update(grads, s, params)"
            )
        if absent := {"alive", "weight"} & {*extra}:
            raise ValueError(f"{absent.pop()} is an argument of noloco's update only")
        check_shapes("parameters", params, state.lag)
        grads = updates
        smoothings, has_gain = measure(grads, extra)
        updates, stepped = steering.take_inner_step(
            inner, settings, grads, state, params, has_gain, extra
        )
        if track_params:
            state = _add_outside_changes(state, params)
        new, state = gossip_step(settings, params, updates, state, smoothings)
        if track_params:
            expected = map_present(_cast_like, state.expected_params, new)
            state = state._replace(expected_params=expected)

        def to_update(update: Any, new: Any, old: Any) -> Any:
            return update if is_absent(new) else as_update(new, old, update)

        applied = map_present(to_update, updates, new, params)
        state = steering.adopt_inner_step(state, stepped)
        inner_state = weight_copies.move_copies(state.inner, updates, applied)
        return applied, state._replace(inner=inner_state)

    return optax.GradientTransformationExtraArgs(init, update)


def resolve_settings(
    *,
    axis_size: int,
    bits: int,
    inner_steps: int,
    momentum: optax.ScalarOrSchedule | None,
    direct: optax.ScalarOrSchedule | None,
    overlap: bool,
    fan_out: bool | None,
    axis_name: str = "replica",
    release: str = releases.CURRENT,
) -> GossipSettings:
    """Checks the arguments of `compressed_gossip`, and derives those that are None.

    A run keeps the defaults of the `release` that began it.
    """
    _check_sizes(axis_size, bits, inner_steps)
    _check_smoothing(momentum, direct)
    group = smoothing.Group(axis_size, inner_steps, release)
    default = smoothing.choose_smoothing(0.0, group=group)
    is_unset = momentum is None and direct is None
    return GossipSettings(
        axis_size=axis_size,
        bits=bits,
        momentum=default.momentum if momentum is None else momentum,
        direct=default.direct if direct is None else direct,
        overlap=overlap and inner_steps == 1,
        fan_out=fan_out,
        axis_name=axis_name,
        inner_steps=inner_steps,
        hold=default.hold if is_unset else 0.0,
    )


def mark_unknown(params: optax.Params) -> optax.Params:
    """Returns a value for `expected_params` that is `UNKNOWN` in every element.

    The next update then assumes that nothing has changed the parameters from outside.
    """
    return jax.tree.map(lambda x: jnp.full_like(x, UNKNOWN, jnp.result_type(x)), params)


def _add_outside_changes(state: Any, params: optax.Params) -> Any:
    """Adds outside changes of the parameters to each neighbor's unsent difference."""

    def add_change(unsent: Any, expected: Any, theta: Any) -> Any:
        if is_absent(unsent) or theta is None:
            return unsent
        change = dtypes.subtract(
            dtypes.widen(jnp.asarray(theta)), dtypes.widen(expected)
        )
        change = jnp.where(expected == UNKNOWN, 0, change)
        return dtypes.add(unsent, change).astype(unsent.dtype)

    unsent = [
        map_present(add_change, tree, state.expected_params, params)
        for tree in state.unsent
    ]
    return state._replace(unsent=tuple(unsent))


def _cast_like(old: Any, new: Any) -> Any:
    return old if is_absent(new) else new.astype(old.dtype)


def _check_sizes(axis_size: int, bits: int, inner_steps: int) -> None:
    if axis_size < 1:
        raise ValueError(f"axis_size is {axis_size}; it must be at least 1")
    if bits not in low_bit.BITS:
        raise ValueError(f"bits is {bits}; choose 1, 2, 4 or 8")
    check_count("inner_steps", inner_steps)


def _check_smoothing(momentum: Any, direct: Any) -> None:
    if isinstance(momentum, int | float) and not 0 <= momentum < 1:
        raise ValueError(f"momentum is {momentum}; it must be at least 0 and below 1")
    if isinstance(direct, int | float) and not 0 <= direct < math.inf:
        raise ValueError(f"direct is {direct}; it must be at least 0")
