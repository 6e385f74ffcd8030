"""Sends and receives the message of one exchange of `compressed_gossip`.

A message has one fragment, or one for each neighbor. A fragment holds quantized blocks,
and after them a `_Tail`, so that one permute sends them all.

Shape suffixes: f fragments, g blocks, b bytes of a block, s buckets of a sketch, r rows
of the neighbor table, n replicas, a arrays.
"""

import itertools
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxlab.optim import gossip, inner_axes, low_bit, sketch, steering
from jaxlab.optim.gossip_state import GossipSettings
from jaxlab.optim.outer_update import mask_params
from jaxlab.optim.pairing import neighbor_table

SMALL_ARRAY = 2**16
MAX_GATHERED = 2**26
"""Bytes of a message up to which each device of a replica assembles all of it. Sharded,
it takes less memory, but several collectives for each array."""


class Exchange(NamedTuple):
    """The decoded messages of a pair; zeros where the exchange was skipped."""

    sent: list[jax.Array]
    received: list[jax.Array]
    control_changes: list[Any]
    """The steps of `steering`'s controls; None for each without notes."""
    sq_distance: jax.Array
    """Half the squared distance to a partner's parameters; 0 without a partner.
    Unless NaN, it is +inf if the exchange was refused or the counts differ."""
    replies: Any
    """The notes from each fragment's partner."""


class _Tail(NamedTuple):
    """The unquantized part of a message, which every fragment repeats."""

    sketch_s: jax.Array
    """A sketch of the sender's parameters."""
    short_count: jax.Array
    """The low 16 bits of its count of exchanges."""
    notes: steering.Notes | None


def exchange(
    settings: GossipSettings,
    values: list[jax.Array],
    params: list[jax.Array],
    count: jax.Array,
    notes: steering.Notes | None = None,
) -> Exchange:
    """Exchanges quantized `values` with the partner of exchange number `count`."""
    fragments = _count_fragments(settings.axis_size, settings.fan_out)
    groups = inner_axes.group_by_manual_axes(values, settings.axis_name)

    def exchange_group(indices: list[int]) -> Exchange:
        group = [values[i] for i in indices]
        own = jax.tree.map(lambda x: x[np.array(indices)], notes)
        replies = jax.tree.map(lambda x: jnp.stack([x] * fragments), own)
        changes = group if notes else [None] * len(group)
        return inner_axes.call_on_auto_axes(
            partial(_exchange_message, settings),
            group,
            [params[i] for i in indices],
            count,
            own,
            like=Exchange(group, group, changes, jnp.float32(0), replies),
        )

    order = np.argsort(np.concatenate(groups))

    def join(lists: Any) -> list[Any]:
        joined = list(itertools.chain(*lists))
        return [joined[i] for i in order]

    results = map(exchange_group, groups)
    sent, received, changes, sq_distances, replies = zip(*results, strict=True)
    replies = jax.tree.map(lambda *x: jnp.concatenate(x, 1)[:, order], *replies)
    sq_distance = jnp.stack(sq_distances).sum()
    return Exchange(join(sent), join(received), join(changes), sq_distance, replies)


def has_partner(settings: GossipSettings, count: jax.Array) -> jax.Array:
    """Returns whether any fragment of exchange `count` goes to another replica."""
    return _find_partners(settings, count).any()


def message_bytes(
    params: optax.Params,
    axis_size: int,
    bits: int,
    fan_out: bool | None = None,
    *,
    steer: bool = True,
    inner_steps: int = 1,
) -> int:
    """Returns the bytes that one replica sends at a time; arrays may be abstract."""
    neighbors = len(neighbor_table(axis_size))
    leaves = jax.tree.leaves(mask_params(params, None))
    blocks = sum(low_bit.count_blocks(x.shape) for x in leaves)
    blocks += -blocks % neighbors
    tail_bytes = sketch.BYTES + 2
    tail_bytes += steer * steering.count_note_bytes(len(leaves), inner_steps)
    tail_blocks = -(-tail_bytes // low_bit.block_bytes(bits))
    blocks += _count_fragments(axis_size, fan_out) * tail_blocks
    return blocks * low_bit.block_bytes(bits) * (axis_size > 1)


def _exchange_message(
    settings: GossipSettings,
    values: list[jax.Array],
    params: list[jax.Array],
    count: jax.Array,
    notes: steering.Notes | None,
) -> Exchange:
    """Exchanges arrays in one message."""
    table_rn = neighbor_table(settings.axis_size)
    bits = settings.bits
    parts = [low_bit.pack(*low_bit.encode(_replicate_small(x), bits)) for x in values]
    is_small = sum(x.size for x in parts) <= MAX_GATHERED

    def gather(x: jax.Array) -> jax.Array:
        return _replicate(x) if is_small else x

    parts = list(map(gather, parts))
    bounds = list(itertools.pairwise(np.cumsum([0, *map(len, parts)]).tolist()))
    padding = (0, -bounds[-1][1] % len(table_rn)), (0, 0)
    blocks_gb = jnp.pad(jnp.concatenate(parts), padding)
    fragments = _count_fragments(settings.axis_size, settings.fan_out)
    blocks_fgb = blocks_gb.reshape(fragments, -1, blocks_gb.shape[1])
    # XLA would fuse the sketch with the update, which reads the same parameters. The
    # message would then wait for the gradient.
    sketch_s = sketch.sketch_arrays(jax.lax.optimization_barrier(params), _replicate)

    tail = _Tail(sketch_s, count.astype(jnp.int16), notes)
    message_fgb = _append_tail(blocks_fgb, tail)
    message_fgb = _shard_blocks(gather(message_fgb))
    row = count % len(table_rn)
    reply_fgb = _shard_blocks(_permute(message_fgb, row, table_rn, settings.axis_name))
    reply_fgb, tail_fgb = jnp.split(gather(reply_fgb), [blocks_fgb.shape[1]], axis=1)
    sketch_fs, short_count_f, replies = _read_tails(tail_fgb, like=tail)
    steps_ahead_f = short_count_f - tail.short_count  # wraps, as the short counts do

    own_codes_fgb, own_scale_fg = low_bit.unpack(blocks_fgb)
    reply_codes_fgb, reply_scale_fg = low_bit.unpack(reply_fgb)
    is_valid_f = jax.vmap(gossip.norms_plausible)([own_scale_fg], [reply_scale_fg])
    # A partner at another row of the table has sent another neighbor's difference.
    is_valid_f &= steps_ahead_f % len(table_rn) == 0
    is_valid_f = inner_axes.holds_on_all_shards(is_valid_f, settings.axis_name)

    def decode(codes_fgb: jax.Array, scale_fg: jax.Array) -> list[jax.Array]:
        scale_g = jnp.where(is_valid_f[:, None], scale_fg, 0).ravel()
        codes_gb = codes_fgb.reshape(len(scale_g), codes_fgb.shape[-1])
        decoded = [
            low_bit.decode(codes_gb[start:stop], scale_g[start:stop], bits, x.shape)
            for x, (start, stop) in zip(values, bounds, strict=True)
        ]
        return list(map(_replicate_small, decoded))

    is_paired_f = _find_partners(settings, count)
    partners = jnp.maximum(is_paired_f.astype(jnp.float32).sum(), 1)
    sq_distance = gossip.sum_of_squares(sketch_fs - sketch_s[None]) / (2 * partners)
    is_faulty = jnp.any(is_paired_f & (~is_valid_f | (steps_ahead_f != 0)))
    sq_distance += jnp.where(is_faulty, jnp.inf, 0)  # NaN stays NaN
    sent = decode(own_codes_fgb, own_scale_fg)
    received = decode(reply_codes_fgb, reply_scale_fg)
    if notes is None:
        return Exchange(sent, received, [None] * len(sent), sq_distance, None)

    # A replica without a partner would otherwise find that it agrees with itself.
    signs_fas = jnp.where(is_paired_f[:, None, None], replies.signs_as, 0)
    replies = replies._replace(signs_as=signs_fas)
    compute = partial(steering.compute_rates, notes, settings=settings)
    rate_fa = jnp.where(is_valid_f[:, None], jax.vmap(compute)(replies), 0)
    changes = []
    for array, (start, stop) in enumerate(bounds):
        fragment_g = jnp.arange(start, stop) // blocks_fgb.shape[1]
        rate_g = rate_fa[fragment_g, array]
        rate = _replicate_small(low_bit.spread(rate_g, values[array].shape))
        changes.append(rate * (received[array] - sent[array]) / 2)
    return Exchange(sent, received, changes, sq_distance, replies)


def _find_partners(settings: GossipSettings, count: jax.Array) -> jax.Array:
    """Returns for each fragment whether it goes to another replica."""
    fragments = _count_fragments(settings.axis_size, settings.fan_out)
    if settings.axis_size == 1:
        return jnp.zeros(fragments, bool)
    table_rn = neighbor_table(settings.axis_size)
    is_paired_rn = jnp.asarray(table_rn != np.arange(settings.axis_size))
    is_paired_r = is_paired_rn[:, jax.lax.axis_index(settings.axis_name)]
    return jnp.roll(is_paired_r, -(count % len(table_rn)))[:fragments]


def _append_tail(blocks_fgb: jax.Array, tail: _Tail) -> jax.Array:
    """Appends the bytes of the tail to each fragment."""
    fragments, _, width = blocks_fgb.shape
    fields = jax.tree.leaves(tail)
    data = jnp.concatenate(
        [jax.lax.bitcast_convert_type(x, jnp.uint8).ravel() for x in fields]
    )
    tail_gb = jnp.pad(data, (0, -len(data) % width)).reshape(-1, width)
    tail_fgb = jnp.broadcast_to(tail_gb, (fragments, *tail_gb.shape))
    return jnp.concatenate([blocks_fgb, _replicate(tail_fgb)], axis=1)


def _read_tails(tail_fgb: jax.Array, like: _Tail) -> Any:
    """Returns a `_Tail` whose arrays have a leading axis for the fragments."""
    data = _replicate(tail_fgb).reshape(len(tail_fgb), -1)
    fields, treedef = jax.tree.flatten(like)
    ends = np.cumsum([x.size * x.dtype.itemsize for x in fields])

    def read(field: jax.Array, part: jax.Array) -> jax.Array:
        part = part.reshape(len(data), field.size, field.dtype.itemsize)
        values = jax.lax.bitcast_convert_type(part, field.dtype)
        return values.reshape(len(data), *field.shape)

    return treedef.unflatten(
        map(read, fields, jnp.split(data, ends, axis=1), strict=False)
    )


def _permute(
    message_fgb: jax.Array, row: jax.Array, table_rn: np.ndarray, axis_name: str
) -> jax.Array:
    """Exchanges fragment f between the partners of row `row + f`."""
    if len(message_fgb) == 1:
        return gossip.permute(message_fgb, row, table_rn, axis_name)
    # The fragments rotate, so that each permute has fixed partners.
    replies = [
        gossip.permute(fragment, 0, partner_n[None], axis_name)
        for fragment, partner_n in zip(
            jnp.roll(message_fgb, row, 0), table_rn, strict=True
        )
    ]
    return jnp.roll(jnp.stack(replies), -row, 0)


def _count_fragments(axis_size: int, fan_out: bool | None) -> int:
    if fan_out is None:
        device: Any = jax.sharding.get_abstract_mesh().abstract_device
        platform = jax.default_backend() if device is None else device.platform
        fan_out = platform != "cpu"
    return len(neighbor_table(axis_size)) if fan_out else 1


def _shard_blocks(message_fgb: jax.Array) -> jax.Array:
    """Divides a message among a replica's devices, so that each byte is sent once."""
    mesh = jax.sharding.get_abstract_mesh()
    axes = tuple(axis for axis in mesh.auto_axes if mesh.shape[axis] > 1)
    return _constrain(message_fgb, jax.P(None, axes))


def _replicate_small(x: jax.Array) -> jax.Array:
    """Unshards a small array, whose blocks would straddle its shards."""
    return _replicate(x) if x.size <= SMALL_ARRAY else x


def _replicate(x: jax.Array) -> jax.Array:
    return _constrain(x, jax.P())


def _constrain(x: jax.Array, spec: jax.P) -> jax.Array:
    """Shards an array within a replica, if that has several devices."""
    mesh = jax.sharding.get_abstract_mesh()
    if not (mesh.manual_axes and any(mesh.shape[axis] > 1 for axis in mesh.auto_axes)):
        return x
    return jax.lax.with_sharding_constraint(x, spec)
