"""Replicates snapshots on host-local disks, so that they survive the loss of a host.

Processes that see the same folder form a failure domain. Domains are detected with
marker files, since host names do not reveal what is mounted where. Every shard is
stored in two domains. If devices in two domains already hold it, both write it.
Otherwise it is sent to another domain by one `ppermute` over the training interconnect,
so no server is needed. Before a restore, each folder receives the files of the latest
snapshot that it lacks.

`detect_domains`, `sync_files` and the function from `make_peer_permute` are collective:
every process must call them.
"""

import contextlib
import functools
import json
import math
import os
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
from jax.experimental import multihost_utils
from jax.sharding import Mesh

from jaxlab.checkpoint.shards import Range, to_range
from jaxlab.parallel.multihost import all_gather_text, broadcast_bytes

CHUNK_BYTES = 2**26
"""Bytes of a file that are broadcast at a time."""


class WritePlan(NamedTuple):
    """The shards of a state that one process writes.

    Each entry is (leaf index, range in the global array, addressable shard index).
    """

    own: tuple[tuple[int, Range, int], ...]
    """Entries among the process's own shards."""
    received: tuple[tuple[int, Range, int], ...]
    """Entries among the shards that it receives from a peer."""
    sent_leaves: tuple[int, ...]
    """Indices of the leaves that are sent to peers; the same on every process."""
    num_unreplicated: int
    """Number of leaves with a shard that, for lack of a peer, is in one domain only."""


def write_marker(folder: Path, token: str) -> None:
    """Creates this process's marker file; raises OSError on failure."""
    (folder / f"{token}-{jax.process_index()}.here").touch()


def detect_domains(folder: Path, token: str) -> tuple[int, ...]:
    """Returns each process's failure domain: the first process that shares its folder.

    `folder` has the same path on every host. Every process must first have called
    `write_marker` with the same fresh `token`.
    """
    visible = [
        int(path.stem.rpartition("-")[2]) for path in folder.glob(f"{token}-*.here")
    ]
    process_domains = tuple(int(text) for text in all_gather_text(str(min(visible))))
    (folder / f"{token}-{jax.process_index()}.here").unlink()
    return process_domains


def peer_permutation(device_domains: Sequence[int]) -> list[tuple[int, int]] | None:
    """Returns (source, destination) pairs that send each device to another domain.

    Returns None if one failure domain has more than half of the devices.
    """
    order = sorted(range(len(device_domains)), key=lambda i: (device_domains[i], i))
    shift = max(Counter(device_domains).values())
    if 2 * shift > len(order):
        return None
    return [(i, order[(k + shift) % len(order)]) for k, i in enumerate(order)]


def plan_writes(
    leaves: Sequence[jax.Array], process: int, domains: Sequence[int]
) -> WritePlan:
    """Assigns each shard to one writer, or to one in each of two failure domains.

    Among the processes that hold a shard, the one with the fewest bytes so far writes
    it. The result depends only on the shardings, so all processes agree. `domains`
    gives each process's failure domain; with only one, nothing is replicated.
    """
    load = Counter[int]()
    replicate = len(set(domains)) > 1
    mesh = _find_mesh(leaves)
    peer_of = {}
    if replicate and mesh is not None:
        devices = list(mesh.devices.flat)
        pairs = peer_permutation([domains[d.process_index] for d in devices])
        peer_of = {devices[i]: devices[j] for i, j in pairs or ()}
    own = []
    received = []
    sent = set()
    unreplicated = set()

    def assign(processes: Iterable[int], size: int) -> int:
        writer = min(processes, key=lambda p: (load[p], p))
        load[writer] += size
        return writer

    for leaf, x in enumerate(leaves):
        shard_index = {shard.device: i for i, shard in enumerate(x.addressable_shards)}
        on_mesh = getattr(x.sharding, "mesh", None) == mesh
        for bounds, holders in _shard_holders(x.sharding, x.shape).items():
            size = math.prod(b - a for a, b in bounds) * x.dtype.itemsize
            first = assign(holders, size)
            writers = [first]
            if replicate:
                remote = [p for p in holders if domains[p] != domains[first]]
                peer = peer_of.get(holders[first]) if on_mesh else None
                if remote:
                    writers.append(assign(remote, size))
                elif peer is None:
                    unreplicated.add(leaf)
                else:
                    sent.add(leaf)
                    if assign([peer.process_index], size) == process:
                        received.append((leaf, bounds, shard_index[peer]))
            own += [
                (leaf, bounds, shard_index[holders[p]]) for p in writers if p == process
            ]
    return WritePlan(
        tuple(own), tuple(received), tuple(sorted(sent)), len(unreplicated)
    )


@functools.lru_cache(maxsize=256)
def _shard_holders(
    sharding: Any, shape: tuple[int, ...]
) -> dict[Range, dict[int, Any]]:
    """Maps each shard's range to {process index: a device that holds it}."""
    holders: dict[Range, dict[int, Any]] = {}
    for device, index in sharding.devices_indices_map(shape).items():
        bounds = to_range(index, shape)
        holders.setdefault(bounds, {}).setdefault(device.process_index, device)
    return dict(sorted(holders.items()))


def _find_mesh(leaves: Sequence[jax.Array]) -> Any:
    for x in leaves:
        if isinstance(x.sharding, jax.sharding.NamedSharding):
            return x.sharding.mesh
    return None


def make_peer_permute(
    leaves: Sequence[jax.Array], domains: Sequence[int]
) -> Callable[..., list[jax.Array]]:
    """Returns a jitted function that sends each device's shards to its peer.

    Its outputs have the shardings of its inputs, but only their addressable shards are
    meaningful: see `WritePlan.received`.
    """
    mesh: Mesh = leaves[0].sharding.mesh  # pyright: ignore[reportAttributeAccessIssue]
    pairs = peer_permutation([domains[d.process_index] for d in mesh.devices.flat])
    specs = [x.sharding.spec for x in leaves]  # pyright: ignore[reportAttributeAccessIssue]

    def shift(*shards: jax.Array) -> list[jax.Array]:
        return [jax.lax.ppermute(x, mesh.axis_names, pairs) for x in shards]

    return jax.jit(
        jax.shard_map(
            shift, mesh=mesh, in_specs=tuple(specs), out_specs=specs, check_vma=False
        )
    )


def sync_files(folder: Path, names: Sequence[str], domains: Sequence[int]) -> None:
    """Copies the named files to every failure domain whose `folder` lacks them.

    `names` must be the same on every process. Files that cannot be read or written are
    skipped; the restore detects them.
    """
    process = jax.process_index()
    local_sizes = [_file_size(folder / name) for name in names]
    all_sizes = [json.loads(text) for text in all_gather_text(json.dumps(local_sizes))]
    for i, name in enumerate(names):
        sizes = [row[i] for row in all_sizes]
        if min(sizes) < 0 <= max(sizes):
            receives = local_sizes[i] < 0 and process == domains[process]
            size = max(sizes)
            _broadcast_file(folder / name, size, sizes.index(size), receives)
    multihost_utils.sync_global_devices("snapshots are brought")


def _broadcast_file(path: Path, size: int, source: int, receives: bool) -> None:
    """Broadcasts a file from process `source` to the processes that receive it.

    Every process must finish the collective even if its disk fails, so unreadable data
    is left out. Such a copy is dropped, as it would pass for a corrupt file.
    """
    num_written = 0
    tmp_path = path.with_suffix(".part")
    with contextlib.ExitStack() as stack:
        reader = writer = None
        with contextlib.suppress(OSError):
            if jax.process_index() == source:
                reader = stack.enter_context(open(path, "rb"))
            if receives:
                writer = stack.enter_context(open(tmp_path, "wb"))
        for _ in range(0, size, CHUNK_BYTES):
            data = b""
            if reader is not None:
                with contextlib.suppress(OSError):
                    data = reader.read(CHUNK_BYTES)
            data = broadcast_bytes(data, source)
            if writer is not None:
                with contextlib.suppress(OSError):  # as on a full disk
                    num_written += writer.write(data)
    if receives:
        with contextlib.suppress(OSError):
            if num_written == size:
                os.replace(tmp_path, path)
            tmp_path.unlink()


def _file_size(path: Path) -> int:
    with contextlib.suppress(OSError):
        if os.access(path, os.R_OK):
            return path.stat().st_size
    return -1
