"""The trainer's mesh: connects its processes, and shards its state for FSDP.

A policy's weights have no axis names, so each is sharded along its largest dimension
that `mesh.fsdp` divides. Like `parallel.constrain`, the functions here use the mesh of
`jax.set_mesh`, and do nothing without one.
"""

import contextlib
import math
import os
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import chex
import jax
import numpy as np
from jax.sharding import AbstractMesh, Mesh

from jaxlab.core.state import weight_shardings
from jaxlab.errors import ConfigError
from jaxlab.parallel.distributed import start_processes, use_cpu_devices
from jaxlab.parallel.mesh import RULES, make_mesh
from jaxlab.parallel.mesh_config import Distributed
from jaxlab.rl.config import RLRun, count_trainer_devices, resolve_trainer_mesh
from jaxlab.rl.rollout_service.weight_store import gather_to_host
from jaxlab.system.files import write_text


def join_trainers(run: RLRun, index: int, attempt: str, main_address: str) -> None:
    """Connects trainer process `index` to the others; call it before using a device.

    Process 0 may run on any host, so it leaves its address in the run folder.

    Args:
        run: the config.
        index: the process's rank.
        attempt: shared by the processes that were started together.
        main_address: the coordinator's URL, which selects the network interface.
    """
    shape = resolve_trainer_mesh(run)
    if run.trainers == 1:
        use_cpu_devices(shape)
        return
    path = Path(run.out) / f".trainer-{attempt}"
    if index == 0:
        for stale in path.parent.glob(".trainer-*"):
            stale.unlink(missing_ok=True)
        write_text(path, _find_free_address(main_address))
    while path.name not in os.listdir(path.parent):  # NFS may cache a failed `exists`
        time.sleep(0.05)
    address = path.read_text()
    count = count_trainer_devices(run)
    first = index * count if run.engine == "local" else 0  # Ray hides the other GPUs
    os.environ["JAX_LOCAL_DEVICE_IDS"] = ",".join(map(str, range(first, first + count)))
    os.environ["JAX_COORDINATOR_BIND_ADDRESS"] = address
    start_processes(Distributed(address, run.trainers, index), shape)
    if index == 0:
        path.unlink()


def _find_free_address(main_address: str) -> str:
    """Returns a free HOST:PORT on the interface that leads to the coordinator."""
    main = urlsplit(main_address)
    with socket.socket(type=socket.SOCK_DGRAM) as route, socket.socket() as probe:
        route.connect((main.hostname, main.port))  # sends nothing
        probe.bind((route.getsockname()[0], 0))
        return "{}:{}".format(*probe.getsockname())


def make_trainer_mesh(run: RLRun) -> Mesh | None:
    """Returns the mesh over each process's first devices; None for a single device.

    Raises ConfigError if a process has too few devices.
    """
    count = count_trainer_devices(run)
    devices = []
    if count * run.trainers == 1:
        return None
    for process in range(jax.process_count()):
        local = [x for x in jax.devices() if x.process_index == process]
        if len(local) < count:
            raise ConfigError(
                f"the mesh needs {count} devices in each of {run.trainers} trainer "
                f"processes, and one has {len(local)}; lower --mesh.fsdp or --mesh.data"
            )
        devices += local[:count]
    return make_mesh(resolve_trainer_mesh(run), devices=devices)


def count_batch_shards() -> int:
    """Returns the number of devices that share a micro-batch."""
    sizes = jax.sharding.get_abstract_mesh().shape
    return math.prod(sizes.get(axis, 1) for axis in RULES["batch"])


def fsdp_shardings(tree: chex.ArrayTree, mesh: Mesh | AbstractMesh) -> Any:
    """Returns the shardings of weights, or of a state: they depend only on shapes."""

    def name_axes(x: Any) -> tuple[str | None, ...]:
        sizes = [n * (n % mesh.shape["fsdp"] == 0) for n in x.shape]
        if x.ndim < 2:
            return ()
        return tuple("embed" if i == np.argmax(sizes) else None for i in range(x.ndim))

    return weight_shardings(tree, jax.tree.map(name_axes, tree), mesh)


def _has_mesh() -> bool:
    return "fsdp" in jax.sharding.get_abstract_mesh().shape


def constrain_state(tree: Any) -> Any:
    """Constrains weights, gradients or a state to `fsdp_shardings`, under `jit`."""
    if not _has_mesh():
        return tree
    shardings = fsdp_shardings(tree, jax.sharding.get_abstract_mesh())
    return jax.lax.with_sharding_constraint(tree, shardings)


def create_sharded(create: Callable[[Any], Any], params: Any) -> Any:
    """Returns the state `create(params)`, no device ever holding all of it."""
    if not _has_mesh():
        return create(params)
    return jax.jit(lambda params: constrain_state(create(params)))(params)


def place_weights(weights: Any) -> Any:
    """Copies weights to the devices; on a mesh, each process must have them all."""
    if not _has_mesh():
        return jax.tree.map(jax.numpy.asarray, weights)

    def place(x: Any, sharding: jax.NamedSharding) -> jax.Array:
        return jax.make_array_from_callback(
            x.shape, sharding, np.asarray(x).__getitem__
        )

    return jax.tree.map(
        place, weights, fsdp_shardings(weights, jax.sharding.get_mesh())
    )


def encode_locally(encode: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps `Policy.encode` so that it runs on this process's own copy of the weights.

    The first call copies the weights to the host; the encoder's weights are frozen, so
    that copy stays valid. Encoding must not communicate, because the processes may
    differ in which screenshots they find cached.
    """
    copies = []

    def call(params: chex.ArrayTree, images: np.ndarray) -> Any:
        if _has_mesh() and not copies:
            copies.append(jax.tree.map(gather_to_host, params))
        with on_host():
            return encode(copies[0] if copies else params, images)

    return call


@contextlib.contextmanager
def on_host() -> Iterator[None]:
    """Leaves the mesh for the CPU, to create weights that fit on no single device."""
    if not _has_mesh():
        yield
        return
    try:
        device = jax.local_devices(backend="cpu")[0]
    except RuntimeError:  # JAX_PLATFORMS excludes it
        device = jax.local_devices()[0]
    with jax.set_mesh(None), jax.default_device(device):
        yield
