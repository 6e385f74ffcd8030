"""Gossip in every step, at a few bits per parameter and with no all-reduce.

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

The state holds only the distances z - theta and z - e, for which bfloat16 is enough.

Shape suffixes: f fragments of a message, g blocks, r rows of the table, n replicas.
"""

import itertools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.typing import DTypeLike

from jaxlab.optim import gossip, low_bit
from jaxlab.optim.outer_update import as_update, map_present, mask_params
from jaxlab.optim.pairing import neighbor_table
from jaxlab.optim.settings import OuterSettings, check_axis


class GossipState(NamedTuple):
    """State of `compressed_gossip`; `count` must be identical on all replicas."""

    count: jax.Array
    """int32[]: number of steps taken, which selects the partner."""
    inner: optax.OptState
    lag: optax.Updates
    """The target minus the parameters."""
    unsent: tuple[optax.Updates, ...]
    """For each neighbor, the next one first: the target minus the pair's estimate."""
    replica_std: jax.Array
    """float32[]: the targets' standard deviation across replicas, as an RMS over
    parameters, estimated from the last messages."""


class GossipSettings(NamedTuple):
    """The arguments of `compressed_gossip` that configure a step."""

    axis_size: int
    bits: int
    momentum: Any
    direct: Any
    overlap: bool
    fan_out: bool | None
    axis_name: str = "replica"


def compressed_gossip(
    inner: optax.GradientTransformation,
    *,
    axis_size: int,
    bits: int = 2,
    momentum: optax.ScalarOrSchedule = 0.8,
    direct: optax.ScalarOrSchedule = 0.25,
    overlap: bool = True,
    fan_out: bool | None = None,
    axis_name: str = "replica",
    state_dtype: DTypeLike = jnp.bfloat16,
) -> optax.GradientTransformationExtraArgs:
    """Wraps an optimizer in gossip of compressed differences, in every step.

    Call `update(grads, state, params)` per replica, as for `noloco`. Replicas must
    start from equal parameters, since only their changes are sent. A pair skips an
    exchange if either message is non-finite or 10,000 times as large as the other.

    Args:
        inner: optimizer without momentum, such as `optax.adamw(lr, b1=0)`; gets
            `update`'s keyword arguments.
        axis_size: number of replicas.
        bits: bits per parameter in a message: 1, 2, 4 or 8.
        momentum: decay of the moving average through which updates reach the
            parameters; a scalar or a schedule over steps.
        direct: the fraction of an update that bypasses that average.
        overlap: send while the gradient is computed. Otherwise the message includes
            this step's update, which lowers the loss per step, but the step waits.
        fan_out: send a fragment of the message to each neighbor, instead of all of it
            to one. The permutes then need no conditional, across which accelerators do
            not overlap. None: except on CPU, where permutes run one after another.
        axis_name: mesh or vmap axis of the replicas.
        state_dtype: dtype of the state, which has up to five values per parameter.

    Returns:
        An optax transformation whose state is a `GossipState`.

    Raises:
        ValueError: for invalid hyperparameters, or complex parameters; at trace time,
            for a missing or mismatched axis.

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
    settings = GossipSettings(
        axis_size, bits, momentum, direct, overlap, fan_out, axis_name
    )
    _check_settings(settings)
    inner = optax.with_extra_args_support(inner)

    def init(params: optax.Params) -> GossipState:
        if any(map(jnp.iscomplexobj, jax.tree.leaves(params))):
            raise ValueError("compressed_gossip needs real parameters; use noloco")
        lag, *unsent = (
            optax.tree.zeros_like(mask_params(params, None), state_dtype)
            for _ in range(1 + len(neighbor_table(axis_size)))
        )
        count = jnp.zeros((), jnp.int32)
        std = jnp.zeros((), jnp.float32)
        return GossipState(count, inner.init(params), lag, tuple(unsent), std)

    def update(
        updates: optax.Updates, state: Any, params: Any = None, **extra: Any
    ) -> tuple[optax.Updates, GossipState]:
        if params is None:
            raise ValueError(
                "compressed_gossip needs the parameters: tx.update(grads, s, params)"
            )
        if absent := {"alive", "weight"} & {*extra}:
            raise ValueError(f"{absent.pop()} is an argument of noloco's update only")
        updates, inner_state = inner.update(updates, state.inner, params, **extra)
        new, state = gossip_step(settings, params, updates, state)

        def to_update(update: Any, new: Any, old: Any) -> Any:
            return as_update(new, old, update) if _is_exchanged(new) else update

        updates = map_present(to_update, updates, new, params)
        return updates, state._replace(inner=inner_state)

    return optax.GradientTransformationExtraArgs(init, update)


def gossip_step(
    settings: GossipSettings,
    params: optax.Params,
    updates: optax.Updates,
    state: GossipState,
) -> tuple[optax.Params, GossipState]:
    """Exchanges, and applies the inner optimizer's `updates` to the target.

    Returns the new parameters, shaped like `state.lag`, and the new state.
    """
    check_axis(OuterSettings(settings.axis_size, axis_name=settings.axis_name), state)
    lags, treedef = jax.tree.flatten(state.lag)
    own_updates = _select_exchanged(state.lag, updates)
    unsent_by_neighbor = [jax.tree.leaves(tree) for tree in state.unsent]

    # The queue rotates in every step, so its head belongs to this step's partner.
    outgoing = [_widen(x) for x in unsent_by_neighbor[0]]
    if not settings.overlap:
        outgoing = [x + u for x, u in zip(outgoing, own_updates, strict=True)]
    sent, received = _exchange(settings, outgoing, state.count)

    momentum = _evaluate_schedule(settings.momentum, state.count)
    direct = _evaluate_schedule(settings.direct, state.count)
    new_leaves = []
    for i, theta in enumerate(_select_exchanged(state.lag, params)):
        unsent = [leaves[i] for leaves in unsent_by_neighbor]
        new_leaf = _advance_leaf(
            _LeafState(theta, lags[i], unsent),
            update=own_updates[i],
            sent=sent[i],
            received=received[i],
            momentum=momentum,
            direct=direct,
        )
        new_leaves.append(new_leaf)
    thetas, new_lags, queues = zip(*new_leaves, strict=True)
    new_unsent = [treedef.unflatten(leaves) for leaves in zip(*queues, strict=True)]

    # Both messages are differences from one estimate, so they differ as the targets do.
    differences = jax.tree.map(jnp.subtract, received, sent)
    sq_distance = gossip.sum_of_squares(differences) / 2
    new_state = state._replace(
        count=optax.safe_increment(state.count),
        lag=treedef.unflatten(new_lags),
        unsent=tuple(new_unsent),
        replica_std=gossip.root_mean_square(sq_distance, lags),
    )
    return treedef.unflatten(thetas), new_state


class _LeafState(NamedTuple):
    """One array of the parameters, with its arrays of `GossipState`."""

    theta: jax.Array
    lag: jax.Array
    unsent: list[jax.Array]


def _advance_leaf(
    leaf: _LeafState,
    *,
    update: jax.Array,
    sent: jax.Array,
    received: jax.Array,
    momentum: Any,
    direct: Any,
) -> _LeafState:
    """Moves one array's target, and lets the parameters follow it."""
    theta, lag, unsent = leaf
    target_move = update + (received - sent) / 2
    distance = _widen(lag) + target_move  # from the old parameters to the new target
    # What rounding takes from the lag goes to the parameters, and the reverse.
    new_lag = _round(momentum * (distance - direct * target_move), like=lag)
    new_theta = _round(theta + (distance - new_lag), like=theta)
    new_lag = distance - (new_theta - theta)

    # The estimates shared with the other neighbors stay, while the target moves.
    queue = [x + target_move for x in unsent[1:]]
    # This partner's estimate moves by (sent + received) / 2, and it goes to the back.
    queue.append(unsent[0] - sent + update)

    new_lag = new_lag.astype(lag.dtype)
    queue = [x.astype(lag.dtype) for x in queue]
    return _LeafState(new_theta.astype(theta.dtype), new_lag, queue)


def _select_exchanged(lag: optax.Updates, tree: Any) -> list[jax.Array]:
    """Returns the leaves of `tree` that have a lag; zeros for those that are None."""

    def select(lag_leaf: Any, x: Any) -> jax.Array | None:
        if not _is_exchanged(lag_leaf):
            return None
        if x is None:
            return jnp.zeros_like(lag_leaf)
        return jnp.asarray(x)

    return jax.tree.leaves(map_present(select, lag, tree))


def _evaluate_schedule(value: Any, count: jax.Array) -> Any:
    return value(count) if callable(value) else value


def message_bytes(params: optax.Params, axis_size: int, bits: int) -> int:
    """Returns the bytes that one replica sends in a step; arrays may be abstract."""
    leaves = jax.tree.leaves(mask_params(params, None))
    blocks = sum(low_bit.count_blocks(x.shape) for x in leaves)
    blocks += -blocks % len(neighbor_table(axis_size))
    return blocks * low_bit.block_bytes(bits) * (axis_size > 1)


def _exchange(
    settings: GossipSettings, values: list[jax.Array], count: jax.Array
) -> tuple[list[jax.Array], list[jax.Array]]:
    """Returns this replica's and its partner's decoded values; zeros if skipped."""
    table_rn = neighbor_table(settings.axis_size)
    bits = settings.bits
    parts = [low_bit.pack(*low_bit.encode(x, bits)) for x in values]
    bounds = list(itertools.pairwise(np.cumsum([0, *map(len, parts)]).tolist()))
    padding = (0, -bounds[-1][1] % len(table_rn)), (0, 0)
    fragments = len(table_rn) if _fans_out(settings) else 1
    message = jnp.pad(jnp.concatenate(parts), padding)
    message_fg = _shard_blocks(message.reshape(fragments, -1, message.shape[1]))
    reply_fg = _permute(message_fg, count % len(table_rn), table_rn, settings.axis_name)
    both = [low_bit.unpack(x) for x in (message_fg, _shard_blocks(reply_fg))]
    is_valid_f = jax.vmap(gossip.norms_plausible)(*([scale] for _, scale in both))

    def decode(codes_fg: jax.Array, scale_fg: jax.Array) -> list[jax.Array]:
        scale_g = jnp.where(is_valid_f[:, None], scale_fg, 0).ravel()
        codes_g = codes_fg.reshape(len(scale_g), -1)
        return [
            low_bit.decode(codes_g[start:stop], scale_g[start:stop], bits, x.shape)
            for x, (start, stop) in zip(values, bounds, strict=True)
        ]

    return decode(*both[0]), decode(*both[1])


def _permute(
    message_fg: jax.Array, row: jax.Array, table_rn: np.ndarray, axis_name: str
) -> jax.Array:
    """Exchanges fragment f between the partners of row `row + f`."""
    if len(message_fg) == 1:
        return gossip.permute(message_fg, row, table_rn, axis_name)
    # The fragments rotate, so that each permute has fixed partners.
    replies = [
        gossip.permute(fragment, 0, partner_n[None], axis_name)
        for fragment, partner_n in zip(
            jnp.roll(message_fg, row, 0), table_rn, strict=True
        )
    ]
    return jnp.roll(jnp.stack(replies), -row, 0)


def _fans_out(settings: GossipSettings) -> bool:
    if settings.fan_out is not None:
        return settings.fan_out
    device: Any = jax.sharding.get_abstract_mesh().abstract_device
    return (jax.default_backend() if device is None else device.platform) != "cpu"


def _shard_blocks(message_fg: jax.Array) -> jax.Array:
    """Divides a message among a replica's devices, so that each byte is sent once."""
    mesh = jax.sharding.get_abstract_mesh()
    axes = tuple(axis for axis in mesh.auto_axes if mesh.shape[axis] > 1)
    if not (axes and mesh.manual_axes):
        return message_fg
    return jax.lax.with_sharding_constraint(message_fg, jax.P(None, axes))


def _is_exchanged(leaf: object) -> bool:
    return leaf is not None and not isinstance(leaf, optax.MaskedNode)


def _widen(x: jax.Array) -> jax.Array:
    return x.astype(jnp.promote_types(x.dtype, jnp.float32))


def _round(x: jax.Array, like: jax.Array) -> jax.Array:
    """Rounds to another array's precision; XLA may skip a pair of casts."""
    info = jnp.finfo(like.dtype)
    return jax.lax.reduce_precision(x, info.nexp, info.nmant)


def _check_settings(settings: GossipSettings) -> None:
    if settings.axis_size < 1:
        raise ValueError(f"axis_size is {settings.axis_size}; it must be at least 1")
    if settings.bits not in low_bit.BITS:
        raise ValueError(f"bits is {settings.bits}; choose 1, 2, 4 or 8")
    for name in ("momentum", "direct"):
        value = getattr(settings, name)
        if isinstance(value, int | float) and not 0 <= value < 1:
            raise ValueError(f"{name} is {value}; it must be at least 0 and below 1")
