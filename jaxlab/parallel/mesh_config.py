"""Configs of the device mesh and of a multi-process job."""

import dataclasses
import math
from dataclasses import dataclass

from jaxlab.errors import ConfigError


@dataclass(frozen=True)
class MeshShape:
    """The sizes of the mesh axes, which multiply to the number of devices.

    One of them may be -1, which takes the remaining devices, or as many of them as
    divide the batch.
    """

    replica: int = 1
    """number of replicas for --optimizer gossip, noloco or diloco; with other
    optimizers it acts like data"""
    data: int = -1
    """data-parallel degree: shards the batch; -1: all remaining devices"""
    fsdp: int = 1
    """FSDP degree: shards weights, optimizer state and batch, for models that do not
    fit on one device"""
    tensor: int = 1
    """tensor-parallel degree: shards attention heads, MLP and vocabulary; needs a fast
    interconnect"""
    stage: int = 1
    """pipeline-parallel degree: splits the layers into this many stages"""

    def axes(self) -> dict[str, int]:
        """Returns the sizes by name, slowest links first; `stage` only if above 1."""
        sizes = dataclasses.asdict(self)
        stage = {} if sizes.pop("stage") == 1 else {"stage": self.stage}
        return {"replica": self.replica} | stage | sizes


def count_devices(shape: MeshShape) -> int:
    """Returns the fewest devices that a mesh needs, with an axis of -1 as 1."""
    return math.prod(max(size, 1) for size in shape.axes().values())


@dataclass(frozen=True)
class Distributed:
    """Arguments of `jax.distributed.initialize`; set all three or none.

    Without them SLURM, Open MPI, a TPU pod or a Kubernetes indexed job is detected.
    """

    coordinator: str | None = None
    """address of process 0, as HOST:PORT; None: detect it from the launcher"""
    processes: int | None = None
    """number of processes in the job; None: detect it"""
    index: int | None = None
    """rank of this process, from 0; None: detect it"""


def resolve_mesh(shape: MeshShape, devices: int) -> MeshShape:
    """Replaces -1 by the remaining devices; ConfigError if the sizes do not fit."""
    sizes = dataclasses.asdict(shape)
    free = [name for name, size in sizes.items() if size == -1]
    bad = [name for name, size in sizes.items() if size < 1 and size != -1]
    if bad or len(free) > 1:
        name = (bad or free)[0]
        raise ConfigError(
            f"mesh.{name} is {sizes[name]}; axes must be at least 1, and only one "
            "may be -1 (all remaining devices)"
        )
    fixed = count_devices(shape)
    if devices % fixed or (not free and fixed != devices):
        axes = ", ".join(f"{k} {v}" for k, v in sizes.items() if v != 1)
        raise ConfigError(
            f"mesh ({axes}) needs {'a multiple of ' if free else ''}"
            f"{fixed} devices, and there are {devices}"
        )
    return dataclasses.replace(shape, **{name: devices // fixed for name in free})


def check_multiple(value: int | None, name: str, size: int, axis: str) -> None:
    """Raises a ConfigError that names both values unless `size` divides `value`."""
    if value is None or value % size:
        raise ConfigError(f"{name} {value} is not a multiple of {axis} {size}")
