"""Detects silent data corruption by comparing replicated arrays bit for bit.

Faulty memory or arithmetic can change a weight without raising an error. In
data-parallel training other devices hold the same weights, so each device hashes its
replica and the hashes are compared. Hashing runs under `shard_map`, because XLA's
partitioner assumes that replicas are equal and may read any one of them.
"""

import functools
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxlab.health.types import format_list

INDEX_MULTIPLIER = np.uint32(0x9E3779B1)
"""Odd, so that multiplying by it maps 2^32 element indices to distinct values."""

MAX_ARRAYS_PER_PROGRAM = 64
"""Most arrays to hash in one XLA program, which compiles in 0.02 s per array. Larger
trees use one program per shape, at 0.2 ms of dispatch per array."""


def fingerprint(tree: chex.ArrayTree) -> jax.Array:
    """Returns a uint32 scalar hash of all bits in a pytree; works inside `jax.jit`.

    Changing one element always changes the hash, even by one bit, the sign of a zero or
    a NaN's payload. Other changes collide with probability 2^-32. The hash is a sum
    over elements, so it does not depend on the sharding.

    Examples:
        >>> import jax.numpy as jnp
        >>> from jaxlab.health import fingerprint
        >>> bool(fingerprint(jnp.zeros(3)) == fingerprint(-jnp.zeros(3)))
        False
    """
    hashes = [_hash_array(x) for x in jax.tree.leaves(tree)]
    if len(hashes) == 1:
        return hashes[0]
    return _hash_array(jnp.stack(hashes) if hashes else jnp.zeros(0, jnp.uint32))


def _hash_array(x: jax.typing.ArrayLike) -> jax.Array:
    words = _to_uint32(jnp.asarray(x))
    # Each word is salted with its index, or the sum would miss swapped elements.
    salt = jnp.zeros(words.shape, jnp.uint32)
    stride = 1
    for axis in reversed(range(words.ndim)):
        # Avoids a reshape, which would all-gather a sharded array.
        step = np.uint32(stride * int(INDEX_MULTIPLIER) % 2**32)
        salt += lax.broadcasted_iota(jnp.uint32, words.shape, axis) * step
        stride *= words.shape[axis]
    return jnp.sum(_mix(words ^ salt), dtype=jnp.uint32)


def _mix(h: jax.Array) -> jax.Array:
    """Applies MurmurHash3's finalizer (Appleby), a bijection that mixes all bits."""
    h = (h ^ (h >> 16)) * np.uint32(0x85EBCA6B)
    h = (h ^ (h >> 13)) * np.uint32(0xC2B2AE35)
    return h ^ (h >> 16)


def _to_uint32(x: jax.Array) -> jax.Array:
    """Bitcasts each element to one uint32, or to several along a new last axis."""
    if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
        return _to_uint32(jax.random.key_data(x))
    if jnp.issubdtype(x.dtype, jnp.complexfloating):
        return jnp.stack([_to_uint32(x.real), _to_uint32(x.imag)], axis=-1)
    if x.dtype == bool:
        return x.astype(jnp.uint32)
    is_float = jnp.issubdtype(x.dtype, jnp.floating)
    bits = jnp.finfo(x.dtype).bits if is_float else jnp.iinfo(x.dtype).bits
    unsigned = jnp.dtype(f"uint{min(bits, 32)}")
    return lax.bitcast_convert_type(x, unsigned).astype(jnp.uint32)


class ReplicaMismatch(NamedTuple):
    """Describes replicas that differ."""

    devices: tuple[Any, ...]
    """Devices that disagree with the majority; all holders if there is no majority."""
    known: bool
    """Whether there is a majority, so that `devices` are the faulty ones."""
    arrays: tuple[str, ...]
    """Paths of the arrays that differ."""
    share: float
    """The fraction of the replicated arrays that differ."""

    @property
    def processes(self) -> tuple[int, ...]:
        """Indices of the processes that own `devices`."""
        return tuple(sorted({device.process_index for device in self.devices}))

    def __str__(self) -> str:
        devices = "devices " if len(self.devices) > 1 else "device "
        devices += format_list([device.id for device in self.devices])
        arrays = format_list(self.arrays, 2)
        if self.known:
            return f"{devices}: {arrays} differs from the other replicas"
        return f"{devices}: the replicas of {arrays} differ, and there is no majority"


class ReplicaComparator(NamedTuple):
    """Functions that compare the replicas of trees with a fixed sharding."""

    hash_shards: Callable[[chex.ArrayTree], jax.Array]
    """Hashes each device's shards of a tree, giving uint32[device, array]."""
    find_mismatch: Callable[[jax.typing.ArrayLike], ReplicaMismatch | None]
    """Returns the mismatch that these hashes show, or None."""


def make_replica_comparator(like: chex.ArrayTree) -> ReplicaComparator | None:
    """Builds a comparator for trees sharded like `like`; None if nothing is replicated.

    `like` holds arrays or `jax.ShapeDtypeStruct`s with shardings. Shards are compared
    along the mesh axes that they are replicated over. Fully sharded arrays and those
    without a `NamedSharding` are skipped.

    Raises:
        ValueError: the arrays are on different meshes.
    """
    leaf_indices = []
    names = []
    specs = []
    first_holders = []
    mesh: Any = None
    for index, (path, x) in enumerate(jax.tree.leaves_with_path(like)):
        sharding = getattr(x, "sharding", None)
        if not isinstance(sharding, NamedSharding):
            continue
        first = _first_holder(sharding)
        if (first == np.arange(len(first))).all():
            continue
        if mesh not in (None, sharding.mesh):
            raise ValueError("the arrays are on different meshes; pass one at a time")
        mesh = sharding.mesh
        leaf_indices.append(index)
        names.append(jax.tree_util.keystr(path, simple=True, separator="/"))
        specs.append(sharding.spec)
        first_holders.append(first)
    if mesh is None:
        return None

    def hash_shard(x: jax.Array) -> jax.Array:
        return fingerprint(x)[None]

    out = PartitionSpec(mesh.axis_names)
    hash_fns = {
        spec: jax.jit(
            jax.shard_map(hash_shard, mesh=mesh, in_specs=spec, out_specs=out)
        )
        for spec in set(specs)
    }

    def hash_arrays(arrays: list[jax.Array]) -> list[jax.Array]:
        return [hash_fns[spec](x) for spec, x in zip(specs, arrays, strict=True)]

    if len(leaf_indices) <= MAX_ARRAYS_PER_PROGRAM:
        hash_arrays = jax.jit(hash_arrays)
    # A separate program, whose inputs are sharded rather than replicated.
    replicated = NamedSharding(mesh, PartitionSpec())
    gather = jax.jit(lambda hashes: jnp.stack(hashes, axis=1), out_shardings=replicated)

    def hash_shards(tree: chex.ArrayTree) -> jax.Array:
        leaves = jax.tree.leaves(tree)
        return gather(hash_arrays([leaves[i] for i in leaf_indices]))

    vote = functools.partial(vote_on_hashes, np.stack(first_holders, 1), names, mesh)
    return ReplicaComparator(hash_shards, vote)


def _first_holder(sharding: NamedSharding) -> np.ndarray:
    """Returns int[device]: the first device in the mesh that holds the same shard."""
    mesh = sharding.mesh
    sharded = {axis for axes in sharding.spec if axes for axis in np.atleast_1d(axes)}
    indices = np.arange(mesh.size).reshape(mesh.axis_sizes)
    first = tuple(slice(None if axis in sharded else 1) for axis in mesh.axis_names)
    return np.broadcast_to(indices[first], indices.shape).ravel()


def vote_on_hashes(
    first_holder: np.ndarray, names: list[str], mesh: Mesh, hashes: jax.typing.ArrayLike
) -> ReplicaMismatch | None:
    """Finds mismatched replicas by majority vote; None if all agree.

    `hashes` is uint32[device, array], and `first_holder` int[device, array], the first
    device with the same shard, in `mesh.devices.flat` order. `names` are array paths.
    """
    hashes = np.asarray(hashes)
    differs = hashes != np.take_along_axis(hashes, first_holder, axis=0)
    if not differs.any():
        return None
    minority: set[int] = set()
    undecided: set[int] = set()
    for array in np.flatnonzero(differs.any(axis=0)):
        for holder in np.unique(first_holder[differs[:, array], array]):
            replicas = np.flatnonzero(first_holder[:, array] == holder)
            votes = hashes[replicas, array]
            ((winner, count),) = Counter(votes.tolist()).most_common(1)
            if 2 * count > len(replicas):
                minority.update(replicas[votes != winner].tolist())
            else:
                undecided.update(replicas.tolist())
    devices = tuple(mesh.devices.flat[i] for i in sorted(minority or undecided))
    arrays = tuple(names[i] for i in np.flatnonzero(differs.any(axis=0)))
    return ReplicaMismatch(devices, bool(minority), arrays, len(arrays) / len(names))


def find_replica_mismatch(tree: chex.ArrayTree) -> ReplicaMismatch | None:
    """Compares the replicas of a tree's arrays; returns None if they are identical.

    All processes must call this together. For repeated checks, reuse the result of
    `make_replica_comparator`.

    Examples:
        >>> import jax
        >>> from jaxlab.health import find_replica_mismatch
        >>> mesh = jax.sharding.Mesh(jax.devices(), "data")
        >>> params = jax.device_put(jax.numpy.ones(4), jax.NamedSharding(mesh, jax.P()))
        >>> print(find_replica_mismatch(params))
        None
    """
    comparator = make_replica_comparator(tree)
    return comparator and comparator.find_mismatch(comparator.hash_shards(tree))
