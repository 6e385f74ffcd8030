"""Shards a batch over hosts: each loads its own examples into global arrays."""

import functools
import math

import jax
import numpy as np
from jax.sharding import NamedSharding

from jaxlab.parallel.mesh import RULES, partition_spec


def batch_sharding(mesh: jax.sharding.Mesh) -> NamedSharding:
    """Returns the sharding of batch arrays [micro-batch, batch, sequence]."""
    return NamedSharding(mesh, partition_spec((None, "batch", None)))


def count_batch_shards(mesh: jax.sharding.Mesh) -> int:
    """Returns the parts into which a mesh divides the examples of a micro-batch."""
    return math.prod(mesh.shape[axis] for axis in RULES["batch"])


def local_rows(mesh: jax.sharding.Mesh, rows: int) -> np.ndarray:
    """Returns the indices, among `rows` examples, that this process must load."""
    indices = batch_sharding(mesh).addressable_devices_indices_map((1, rows, 1))
    local = [np.arange(rows)[index[1]] for index in indices.values() if index]
    return np.unique(np.concatenate(local))


def put_batch[Tree](
    mesh: jax.sharding.Mesh, batch: Tree, rows: int, local: np.ndarray
) -> Tree:
    """Builds global arrays [micro-batch, batch, sequence] from this process's shard.

    Args:
        mesh: the job's mesh.
        batch: a pytree of NumPy arrays [micro-batch, len(local), sequence].
        rows: examples in a micro-batch, over all processes.
        local: the indices of the examples in `batch` (`local_rows`).

    Examples:
        >>> import numpy as np
        >>> from jaxlab import config, parallel
        >>> mesh = parallel.make_mesh(config.MeshShape(data=-1))
        >>> local = parallel.local_rows(mesh, 8)
        >>> parallel.put_batch(mesh, np.ones((1, len(local), 4)), 8, local).shape
        (1, 8, 4)
    """
    sharding = batch_sharding(mesh)
    offsets = {int(row): i for i, row in enumerate(local)}

    def put(x):
        def get_shard(index):
            start, stop, _ = index[1].indices(rows)
            return x[:, offsets[start] : offsets[start] + stop - start]

        return jax.make_array_from_callback(
            (x.shape[0], rows, x.shape[2]), sharding, get_shard
        )

    return jax.tree.map(put, batch)


def put_local_batch[Tree](mesh: jax.sharding.Mesh, batch: Tree) -> Tree:
    """Calls `put_batch` for the `local_rows` of a batch of any size."""
    rows, local = _find_rows(mesh, jax.tree.leaves(batch)[0].shape[1])
    return put_batch(mesh, batch, rows, local)


@functools.lru_cache(maxsize=16)
def _find_rows(mesh: jax.sharding.Mesh, local_count: int) -> tuple[int, np.ndarray]:
    """Returns the examples of a micro-batch, and the indices of this process's."""
    shards = count_batch_shards(mesh)
    rows = local_count * shards // len(local_rows(mesh, shards))
    return rows, local_rows(mesh, rows)


def to_host(metrics: dict[str, jax.Array]) -> dict[str, np.ndarray]:
    """Copies metrics to NumPy, for the replicas that this process can address.

    Gathering the other processes' values would make all replicas wait for the slowest.
    """

    def fetch(x: jax.Array) -> np.ndarray:
        if x.is_fully_addressable or x.is_fully_replicated:
            return np.asarray(x)
        shards = {s.index[0].start: np.asarray(s.data) for s in x.addressable_shards}
        return np.concatenate([shards[start] for start in sorted(shards)])

    return {name: fetch(x) for name, x in metrics.items()}
