"""NoLoCo: data-parallel training by local steps and gossip, with no all-reduce.

Each of N replicas takes H steps of an inner optimizer on its own data. It then averages
within a small group g, which changes every round. With slow weights phi (after the last
exchange), fast weights theta (current) and the outer gradient Delta = theta - phi:

    u      = beta mean_g(Delta) - gamma (phi - mean_g(phi))
    m     <- alpha m + u
    phi   <- phi + m                              (nesterov: phi + alpha m + u)
    theta <- phi

where alpha is the momentum, beta the outer learning rate and gamma the gossip strength
(Kolehmainen et al., arXiv 2506.10911, equations 1 to 3, with the sign of their appendix
and code: the printed "- beta" would ascend). For any grouping, the mean over replicas
moves as in DiLoCo (arXiv 2311.08105). With a single global group this is DiLoCo.

For one pair of replicas, stacked along the first axis, the whole outer step is:

    >>> import numpy as np
    >>> def exchange(theta, phi, m, alpha=0.5, beta=0.7, gamma=0.7):
    ...     u = beta * (theta - phi).mean(0) - gamma * (phi - phi.mean(0))
    ...     m = alpha * m + u
    ...     return phi + m, m
    >>> phi, m = exchange(theta=np.array([1.0, 3.0]), phi=np.zeros(2), m=np.zeros(2))
    >>> phi.tolist()
    [1.4, 1.4]

`noloco` wraps that step around an optax optimizer, and `_take_outer_step` computes it
with collectives.

The paper sends Delta and phi; we send one tensor. With the quantizer q and the payload
s = beta Delta + gamma phi, replicas i and j compute

    m_i <- alpha m_i + beta Delta_i + (q(s_j) - q(s_i)) / 2

The last term is antisymmetric, so the mean over replicas is exact for any quantizer.
"""

from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.typing import ArrayLike, DTypeLike

from jaxlab.optim import (
    all_reduce,
    compression,
    dtypes,
    gossip,
    inner_axes,
    inner_state,
    one_bit,
    outer_update,
)
from jaxlab.optim.checks import check_membership, check_shapes
from jaxlab.optim.inner_axes import cast_varying
from jaxlab.optim.outer_update import (
    as_update,
    map_present,
    mask_params,
    slow_dtype_for,
)
from jaxlab.optim.pairing import key_data, row_index
from jaxlab.optim.settings import (
    Default,
    OuterSettings,
    build_table,
    check_axis,
    check_settings,
    uses_all_reduce,
)


class NoLoCoState(NamedTuple):
    """State of `noloco`.

    `count` and `key` determine when and with whom to exchange. They must be identical
    on all replicas, or the exchange deadlocks.
    """

    count: jax.Array
    """int32[]: number of inner steps taken."""
    key: jax.Array
    """uint32[2]: PRNG key data for sampling rows of the pairing table."""
    inner: optax.OptState
    """The inner optimizer's state. Never reset; see `exchange_inner`."""
    slow: optax.Params
    """Slow weights phi, in `slow_dtype`: the master copy after an exchange."""
    momentum: optax.Updates
    """Outer momentum m, like `slow`."""
    residual: chex.ArrayTree
    """Accumulated quantization error of the payload; () without error feedback."""
    replica_std: jax.Array
    """float32[]: standard deviation across replicas, as an RMS over parameters,
    estimated from the last exchange. NaN before the first one and after a bye."""


def noloco(
    inner: optax.GradientTransformation,
    *,
    inner_steps: int | None = 50,
    outer_lr: optax.ScalarOrSchedule = 0.7,
    momentum: optax.ScalarOrSchedule = 0.5,
    gamma: optax.ScalarOrSchedule | None = None,
    nesterov: bool = False,
    axis_name: str = "replica",
    axis_size: int,
    pairing: str | np.ndarray = "round_robin",
    group_size: int = 2,
    seed: int = 0,
    exchange: str = "fused",
    wire_dtype: DTypeLike | None = None,
    error_feedback: bool = False,
    slow_dtype: DTypeLike = "float32",
    mask: Any = None,
    check: bool = True,
    exchange_inner: Collection[str] = (),
    adopt_loaded: bool = True,
    bits: int | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Wraps an optimizer in NoLoCo: local steps, then averaging with a partner.

    Call `update(grads, state, params, *, alive=None, weight=None)` per replica: in a
    step under `replicate_step`, or under `jax.shard_map` (on one device, `jax.vmap`)
    with axis `axis_name`. It communicates only every `inner_steps` calls. Gradients,
    parameters and state are per replica, except `count` and `key` (see
    `replica_specs`). Two optional arrays must be the same on all replicas:

    - `alive`, bool[axis_size]: dead replicas and their partners skip this exchange.
    - `weight`, float[axis_size]: weights the averages, and the mean that is preserved.

    A pair also skips an exchange if either has non-finite parameters, or if their norms
    differ by more than a factor of 10,000.

    Because optax updates are differences, the parameters may differ from `state.slow`
    in the last bit after an exchange. This does not accumulate; `outer_step` avoids it.

    The defaults of `inner_steps`, `outer_lr` and `momentum` are the paper's.

    Args:
        inner: optimizer for the local steps; gets `update`'s other keyword arguments.
        inner_steps: local steps per round (H). None: exchange only in `outer_step`.
        outer_lr: outer learning rate (beta); a scalar or a schedule over rounds.
        momentum: outer momentum (alpha); a scalar or a schedule.
        gamma: gossip strength; a scalar or a schedule. None: `outer_lr`, as in the
            authors' code.
        nesterov: use Nesterov momentum instead of the paper's heavy-ball momentum.
        axis_name: mesh or vmap axis of the replicas.
        axis_size: number of replicas.
        pairing: "round_robin", "random", a table of partners (see `partners`), or "all"
            for a global all-reduce.
        group_size: replicas per group, a power of 2. Each doubling sends the payload
            once more.
        seed: seed of the pairing; the same on all replicas.
        exchange: "fused" sends one tensor per parameter. "pair" sends Delta and phi, as
            in the paper, quantized separately: the same update for twice the bytes.
        wire_dtype: communication dtype: None (`slow_dtype`), "bfloat16" or "int8". int8
            has a float32 scale per row, or per 64 elements for large arrays with short
            rows and for `pairing="all"`. In gossip its error follows the size of the
            updates, so it also suits fine-tuning; bfloat16's follows the weights.
        error_feedback: add the accumulated quantization error to the next payload.
        slow_dtype: dtype of phi and m; promoted for float64 and complex parameters.
        mask: a tree of bools that is a prefix of the parameters, or a function that
            returns one. False and integer leaves are updated by the inner optimizer
            only.
        check: reject a gamma that makes replicas diverge, and an `axis_size` of 1 for
            several replicas; warn if gamma barely contracts, or if the exchange would
            gather all replicas.
        exchange_inner: fields of the inner state to average too, such as ("mu", "nu")
            for Adam's moments.
        adopt_loaded: start from the parameters of the first `update`, in case weights
            were loaded after `init`. False saves a pass over them in every step.
        bits: for `diloco`, which explains it.

    Returns:
        An optax transformation whose state is a `NoLoCoState`.

    Raises:
        ValueError: for invalid hyperparameters or pairing; at trace time, for a missing
            or mismatched axis, a `count` that varies across replicas, or arrays of
            other shapes than at `init`.

    Examples:
        >>> import jax, jax.numpy as jnp, optax
        >>> from jaxlab.optim import noloco, replica_axes, replicate
        >>> tx = noloco(optax.sgd(1.0), axis_size=2, inner_steps=1, outer_lr=1.0)
        >>> state = replicate(tx.init(jnp.zeros(())), 2)
        >>> axes = replica_axes(state)
        >>> update = jax.vmap(tx.update, (0, axes, 0), (0, axes), axis_name="replica")
        >>> updates, state = update(jnp.array([1.0, 3.0]), state, jnp.zeros(2))
        >>> updates.tolist()  # both replicas move by the mean of their steps
        [-2.0, -2.0]
    """
    settings = OuterSettings(
        axis_size=axis_size,
        outer_lr=outer_lr,
        momentum=momentum,
        gamma=gamma,
        nesterov=nesterov,
        axis_name=axis_name,
        pairing=pairing,
        group_size=group_size,
        seed=seed,
        exchange=exchange,
        wire_dtype=wire_dtype,
        error_feedback=error_feedback,
        mask=mask,
        check=check,
        exchange_inner=tuple(exchange_inner),
        bits=bits,
    )
    check_settings(settings, inner_steps)
    inner = optax.with_extra_args_support(inner)

    def init(params: optax.Params) -> NoLoCoState:
        # Copy: a buffer shared with the parameters could not be donated with them.
        slow = jax.tree.map(
            lambda p: jnp.array(p, slow_dtype_for(p, slow_dtype)),
            mask_params(params, mask),
        )

        def zeros():
            return jax.tree.map(jnp.zeros_like, slow)

        residual = one_bit.init_residual(slow) if bits else ()
        if error_feedback:
            num_tensors = 1 if exchange == "fused" else 2
            residual = tuple(zeros() for _ in range(num_tensors))
        return NoLoCoState(
            count=jnp.zeros((), jnp.int32),
            key=key_data(seed),
            inner=inner.init(params),
            slow=slow,
            momentum=zeros(),
            residual=residual,
            replica_std=jnp.full((), jnp.nan, jnp.float32),
        )

    def update(updates, state, params=None, *, alive=None, weight=None, **extra):
        if params is None:
            raise ValueError("noloco needs the parameters: tx.update(grads, s, params)")
        check_shapes("parameters", params, state.slow)
        updates, inner_state = inner.update(updates, state.inner, params, **extra)
        check_shapes("updates", updates, state.slow)
        if adopt_loaded:
            adopt = partial(_adopt_loaded, jnp.all(state.count == 0))
            state = state._replace(slow=map_present(adopt, state.slow, params))
        state = state._replace(
            count=optax.safe_increment(state.count), inner=inner_state
        )
        if inner_steps is None:
            return updates, state

        period = inner_steps
        # Equinox has None for what is not trained, but not in the same leaves of the
        # parameters given to `init`, those given here and the gradients.
        params = map_present(lambda _, p: p, state.slow, params)

        def exchange_now(carry):
            theta = map_present(_apply_update, params, updates)
            new, carry = _exchange(settings, theta, carry, state, period, alive, weight)
            return map_present(_replace_update, updates, new, params), carry

        return _exchange_if_due(settings, state, period, exchange_now, updates)

    return optax.GradientTransformationExtraArgs(init, update)


def diloco(
    inner: optax.GradientTransformation,
    *,
    axis_size: int,
    inner_steps: int | None = 100,
    outer_lr: optax.ScalarOrSchedule = Default(0.7),  # noqa: B008
    momentum: optax.ScalarOrSchedule = Default(0.3),  # noqa: B008
    gamma: optax.ScalarOrSchedule = 0.0,
    bits: int | None = None,
    **others: Any,
) -> optax.GradientTransformationExtraArgs:
    """Wraps an optimizer in DiLoCo (arXiv 2311.08105): `noloco` with an all-reduce.

    The defaults are those of the NoLoCo paper's baseline. The original DiLoCo uses
    `momentum=0.9, nesterov=True`. With `gamma=0`, replicas that start equal are bitwise
    equal after every exchange.

    With `bits=1`, a replica sends about 2 bits per parameter in a round, for any number
    of replicas. The outer rate and momentum then follow the replicas' agreement, so
    pass only `inner_steps`, and if needed `axis_name` and `mask`. See `noloco` for all
    other arguments.

    Examples:
        >>> import optax
        >>> from jaxlab.optim import diloco
        >>> tx = diloco(optax.adamw(3e-4), axis_size=8, momentum=0.9, nesterov=True)
    """
    # `optax.inject_hyperparams` passes variadic arguments as a dict, under their name.
    others |= others.pop("others", {})
    return noloco(
        inner,
        axis_size=axis_size,
        inner_steps=inner_steps,
        outer_lr=outer_lr,
        momentum=momentum,
        gamma=gamma,
        pairing="all",
        bits=bits,
        **others,
    )


def outer_step(
    theta: optax.Params,
    state: NoLoCoState,
    *,
    inner_steps: int = 50,
    row: Sequence[int] | np.ndarray | None = None,
    alive: jax.Array | None = None,
    weight: jax.Array | None = None,
    **outer: Any,
) -> tuple[optax.Params, NoLoCoState]:
    """Runs the exchange separately from `update`, setting theta to phi exactly.

    Use it with `noloco(..., inner_steps=None)`, after applying the inner updates. It is
    a no-op unless `state.count` is a positive multiple of `inner_steps`.

    Args:
        theta: this replica's parameters after its inner step.
        state: this replica's state, from a `noloco` with the same arguments.
        inner_steps: local steps per round (H).
        row: static int[axis_size] or int[stages, axis_size], from `partners`. If given,
            the call exchanges unconditionally between these partners, and compiles to
            one permute per parameter for any number of replicas.
        alive: see `noloco`.
        weight: see `noloco`.
        **outer: `axis_size` and the other keyword arguments of `noloco`.

    Returns:
        The new parameters and state.

    Raises:
        ValueError: as for `noloco`.

    Examples:
        >>> import jax.numpy as jnp, optax
        >>> from jaxlab.optim import noloco, outer_step
        >>> tx, w = noloco(optax.sgd(1.0), axis_size=1, inner_steps=None), jnp.ones(())
        >>> updates, state = tx.update(jnp.ones(()), tx.init(w), w)
        >>> w, state = outer_step(w + updates, state, axis_size=1, inner_steps=1)
        >>> round(float(w), 3)  # 1 - outer_lr
        0.3
    """
    outer.pop("slow_dtype", None)  # implied by the state
    outer.pop("adopt_loaded", None)
    settings = OuterSettings(**outer)
    check_settings(settings, inner_steps)
    if row is not None and not uses_all_reduce(settings):
        settings = settings._replace(pairing=np.atleast_2d(row)[None])

    def exchange_now(carry):
        return _exchange(settings, theta, carry, state, inner_steps, alive, weight)

    if row is not None:
        theta, carry = exchange_now(_extract_carry(settings, state))
        return theta, _merge_carry(settings, state, carry)
    return _exchange_if_due(settings, state, inner_steps, exchange_now, theta)


def exchange_bytes(
    params: optax.Params,
    *,
    axis_size: int,
    slow_dtype: DTypeLike = jnp.float32,
    inner: optax.GradientTransformation | None = None,
    state: NoLoCoState | None = None,
    **outer: Any,
) -> int:
    """Returns the bytes that one replica sends in one exchange of `noloco`.

    For `pairing="all"` this is an all-reduce's lower bound, 2 (N - 1) / N of the
    payload. The exchanged inner state is read from one replica's `state`, or derived
    from `inner`; without either, each field of `exchange_inner` counts as a copy of the
    parameters. Arrays may be abstract. The other arguments are those of `noloco`.

    Examples:
        >>> import jax.numpy as jnp
        >>> from jaxlab.optim import exchange_bytes
        >>> exchange_bytes(jnp.zeros(1000), axis_size=8, wire_dtype="bfloat16")
        2000
    """
    outer.pop("inner_steps", None)
    outer.pop("adopt_loaded", None)
    settings = OuterSettings(axis_size, **outer)
    wire_dtype = compression.canonical_wire_dtype(settings.wire_dtype)
    num_tensors = 2 if settings.exchange == "pair" else 1
    weights = jax.tree.leaves(mask_params(params, settings.mask))
    if settings.bits:
        return sum(one_bit.count_bytes(x.size, axis_size) for x in weights)
    sent = [
        (x.shape, wire_dtype, slow_dtype_for(x, slow_dtype)) for x in weights
    ] * num_tensors
    fields = settings.exchange_inner
    if state is not None:
        extras = inner_state.extract(state.inner, fields)
    elif inner is not None:
        extras = inner_state.extract(jax.eval_shape(inner.init, params), fields)
    else:
        extras = [params] * len(fields)
    # The inner state spans too many orders of magnitude for int8.
    sent += [
        (x.shape, wire_dtype and "bfloat16", x.dtype) for x in jax.tree.leaves(extras)
    ]
    if uses_all_reduce(settings) and wire_dtype and axis_size > 1:
        return sum(all_reduce.sent_bytes(*x, axis_size) for x in sent)
    payload = sum(compression.message_bytes(*x) for x in sent)
    if uses_all_reduce(settings):
        return 2 * (axis_size - 1) * payload // axis_size
    return payload * build_table(settings).shape[1]


def _adopt_loaded(is_first: jax.Array, slow: Any, param: Any) -> Any:
    """Starts the slow weights from parameters that were replaced after `init`."""
    if param is None or isinstance(slow, optax.MaskedNode):
        return slow
    # Comparing in the parameter's dtype keeps the extra precision of an unchanged phi.
    is_replaced = is_first & (slow.astype(jnp.result_type(param)) != param)
    return jnp.where(is_replaced, *dtypes.promote(param, slow)).astype(slow.dtype)


def _apply_update(param: Any, update: Any) -> Any:
    if update is None:
        return param
    return dtypes.add(param, update).astype(jnp.result_type(param))


def _replace_update(update: Any, new: Any, old: Any) -> Any:
    return update if old is None else jax.tree.map(as_update, new, old, update)


def _exchange_if_due(
    settings: OuterSettings,
    state: NoLoCoState,
    inner_steps: int,
    exchange_now: Callable[[dict[str, Any]], tuple[optax.Params, dict[str, Any]]],
    otherwise: optax.Params,
) -> tuple[optax.Params, NoLoCoState]:
    """Takes the outer step if `state.count` is a positive multiple of `inner_steps`.

    Args:
        settings: the settings of the exchange.
        state: this replica's state.
        inner_steps: local steps per round (H).
        exchange_now: maps the result of `_extract_carry` to a tree like the parameters,
            and the new carry.
        otherwise: the tree to return if no exchange is due.

    Returns:
        The tree from `exchange_now`, or else `otherwise`; and the new state.
    """
    carry = _extract_carry(settings, state)
    result, carry = jax.lax.cond(
        (state.count % inner_steps == 0) & (state.count > 0),
        lambda carry: cast_varying(exchange_now(carry), settings.axis_name),
        lambda carry: (cast_varying(otherwise, settings.axis_name), carry),
        carry,
    )
    return result, _merge_carry(settings, state, carry)


def _merge_carry(
    settings: OuterSettings, state: NoLoCoState, carry: dict[str, Any]
) -> NoLoCoState:
    inner = inner_state.insert(
        state.inner, settings.exchange_inner, carry.pop("extras")
    )
    return state._replace(**carry, inner=inner)


def _extract_carry(settings: OuterSettings, state: NoLoCoState) -> dict[str, Any]:
    """Returns the state that an exchange changes; only this enters the `lax.cond`."""
    check_axis(settings, state)
    names = ("slow", "momentum", "residual", "replica_std")
    carry = {name: getattr(state, name) for name in names}
    carry["extras"] = inner_state.extract(state.inner, settings.exchange_inner)
    return cast_varying(carry, settings.axis_name)


def _exchange(
    settings: OuterSettings,
    theta: optax.Params,
    carry: dict[str, Any],
    state: NoLoCoState,
    inner_steps: int,
    alive: jax.Array | None,
    weight: jax.Array | None,
) -> tuple[optax.Params, dict[str, Any]]:
    """Takes one outer step, and returns the new theta and carry."""
    check_membership(alive, weight, settings.axis_size)
    if settings.bits and (alive is not None or weight is not None):
        raise ValueError("bits=1 needs all replicas: omit alive and weight")
    # `count` already includes this step, and rounds are numbered from 0.
    outer_round = state.count // inner_steps - 1
    hparams = outer_update.hparams_at(settings, outer_round)
    current = _Round(outer_round, state.key, hparams, alive, weight)
    take_step = partial(_take_outer_step, settings, inner_steps)
    return inner_axes.call_on_auto_axes(
        take_step, current, theta, carry, like=(theta, carry)
    )


class _Round(NamedTuple):
    """The inputs of an outer step that are the same on all replicas."""

    number: jax.Array
    key: jax.Array
    hparams: outer_update.OuterHParams
    alive: jax.Array | None
    weight: jax.Array | None


def _take_outer_step(
    settings: OuterSettings,
    inner_steps: int,
    current: _Round,
    theta: optax.Params,
    carry: dict[str, Any],
) -> tuple[optax.Params, dict[str, Any]]:
    """Applies the module's equations to one replica; `update` is their u."""
    outer_round, key, hparams, alive, weight = current
    beta, alpha, gamma = hparams
    slow = carry["slow"]
    residual = carry["residual"]
    delta, scaled, payload = outer_update.outer_message(
        hparams, mask_params(theta, settings.mask), slow
    )
    extras = inner_state.to_offsets(carry["extras"], theta)
    wire_dtype = compression.canonical_wire_dtype(settings.wire_dtype)
    alphas = jax.tree.map(lambda _: alpha, slow)
    if settings.bits:
        update, alphas, residual, sq_distance = one_bit.compute_update(
            settings, inner_steps, delta, residual
        )
    elif uses_all_reduce(settings):
        (mean,), residual, sq_distance, extras = all_reduce.average_all(
            (payload,),
            residual,
            wire_dtype,
            settings.axis_name,
            settings.axis_size,
            alive,
            weight,
            extras,
        )
        # The mean payload is beta mean(Delta) + gamma mean(phi), so this is u.
        update = jax.tree.map(
            lambda x, s: dtypes.subtract(x, dtypes.multiply(gamma, s)), mean, slow
        )
        sq_distance = _unscale_distance(sq_distance, beta)
    else:
        pair = settings.exchange == "pair"
        tensors = (delta, slow) if pair else (payload,)
        table = build_table(settings)
        change, residual, sq_distance, extras_change = gossip.average_groups(
            tensors,
            residual,
            table,
            row_index(key, outer_round, len(table)),
            settings.axis_name,
            wire_dtype,
            alive,
            weight,
            extras,
            # With "pair", the list is repeated: once for Delta and once for phi.
            gossip.measure_updates(delta, carry["replica_std"]) * len(tensors),
        )
        extras = jax.tree.map(jnp.add, extras, extras_change)
        if pair:
            # The changes are c = mean_g(Delta) - Delta and e = mean_g(phi) - phi.
            update = jax.tree.map(
                lambda d, c, e: dtypes.add(
                    dtypes.multiply(beta, d + c), dtypes.multiply(gamma, e)
                ),
                delta,
                *change,
            )
        else:
            # Here u = beta Delta + (mean_g(s) - s). Only the second term is quantized,
            # and it sums to zero over the group.
            update = jax.tree.map(dtypes.add, scaled, *change)
            sq_distance = _unscale_distance(sq_distance, beta)

    theta, slow, momentum = outer_update.apply_outer_update(
        settings, alphas, theta, slow, carry["momentum"], update
    )
    sq_distance = inner_axes.mean_over_shards(sq_distance, settings.axis_name)
    return theta, {
        "slow": slow,
        "momentum": momentum,
        "residual": residual,
        "replica_std": gossip.root_mean_square(sq_distance, slow),
        "extras": inner_state.from_offsets(extras, theta),
    }


def _unscale_distance(sq_distance: jax.Array, beta: ArrayLike) -> jax.Array:
    """Converts a squared distance between payloads to one between parameters.

    Payloads differ by beta (theta_j - theta_i) if gamma = beta, or if the slow weights
    are equal, as in DiLoCo. Otherwise the result is approximate.
    """
    return dtypes.divide(sq_distance, jnp.maximum(beta, outer_update.MIN_RATE) ** 2)
