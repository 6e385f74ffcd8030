"""Stand-ins for accelerators on several hosts."""

import dataclasses


@dataclasses.dataclass(frozen=True)
class Device:
    """The attributes of a `jax.Device` that JAX's mesh functions read."""

    id: int
    process_index: int
    slice_index: int
    platform: str = "gpu"
    device_kind: str = "NVIDIA H100 80GB HBM3"
    coords: tuple[int, ...] = ()
    core_on_chip: int = 0


def gpus(nodes, per_node=8, per_process=8):
    return [Device(i, i // per_process, i // per_node) for i in range(nodes * per_node)]
