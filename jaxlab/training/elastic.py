"""Fits a run's mesh to the devices and processes at hand, with the same global batch.

On fewer processes, the changes are ordinary flags of `jaxlab train`, so the command in
the supervisor's log reproduces the run.
"""

import contextlib
import os
from collections.abc import Sequence

from jaxlab import config
from jaxlab.errors import ConfigError
from jaxlab.parallel import mesh_config
from jaxlab.system.allocator import is_cpu_only
from jaxlab.system.auto import is_auto
from jaxlab.system.host_devices import SlotDevices
from jaxlab.training.inputs import checks


def choose_mesh_shape(
    run: config.Run, devices: Sequence[int], *, on_cpu: bool, supervised: bool = False
) -> config.MeshShape:
    """Returns the largest resolved mesh that can shard the run's batch.

    If none can, it returns the mesh over all devices, which `checks.validate` rejects.

    Args:
        run: the config.
        devices: the number of devices of each process. A mesh that leaves some idle
            takes equally many from each.
        on_cpu: whether they are CPU devices.
        supervised: whether a supervisor has divided the devices among the processes.
            As the user did not choose their number, they may exceed a fixed mesh.

    Raises:
        ConfigError: the mesh does not fit the devices.
    """
    total = sum(devices)
    processes = len(devices)
    if not (supervised and processes > 1):
        mesh_config.resolve_mesh(run.mesh, total)
    sequences = run.batch_size
    # On an accelerator, open micro-batches are fitted to the mesh afterwards.
    if on_cpu or not _has_open_accumulation(run):
        sequences //= max(run.grad_accum_steps, 1)  # `checks.validate` rejects less
    for size in (total, *range(min(devices) * processes, 0, -processes)):
        with contextlib.suppress(ConfigError):
            shape = mesh_config.resolve_mesh(run.mesh, size)
            if sequences % _count_batch_shards(shape) == 0:
                return shape
    return mesh_config.resolve_mesh(run.mesh, total)


def describe_idle_devices(run: config.Run, used: int, total: int) -> str:
    """Returns why a mesh has only `used` of `total` devices, and the remedy."""
    text = f"training on {used} of {total} devices"
    try:
        shards = _count_batch_shards(mesh_config.resolve_mesh(run.mesh, total))
    except ConfigError as error:
        return f"{text}: {error}; change the --mesh flags to use all"
    batch = f"batch_size {run.batch_size}"
    if run.grad_accum_steps > 1:
        batch += f" / grad_accum_steps {run.grad_accum_steps}"
    return (
        f"{text}, as {batch} does not divide into {shards} shards; to use all, make "
        f"--batch-size a multiple of {shards * run.grad_accum_steps}"
    )


def _count_batch_shards(shape: config.MeshShape) -> int:
    return shape.replica * shape.data * shape.fsdp


def _has_open_accumulation(run: config.Run) -> bool:
    return is_auto(run, "grad_accum_steps") and isinstance(run.model, config.GPT)


def plan_sizes(
    run: config.Run, slots: int, devices: SlotDevices
) -> dict[int, list[str]]:
    """Returns `same_batch_flags` for each number of processes that the run supports.

    Raises:
        ConfigError: it supports none up to `slots`.
    """
    meshes = {}
    for count in range(slots, 0, -1):  # slots that do not fit become spares
        with contextlib.suppress(ConfigError):
            meshes = feasible_meshes(run, count, devices)
            break
    # If no count fits, this raises the relevant error.
    meshes = meshes or feasible_meshes(run, slots, devices)
    largest = meshes[max(meshes)]
    return {n: same_batch_flags(run, largest, mesh) for n, mesh in meshes.items()}


def feasible_meshes(
    run: config.Run,
    processes: int,
    devices: SlotDevices = SlotDevices("cpu"),  # noqa: B008  (immutable)
) -> dict[int, config.MeshShape]:
    """Returns the resolved mesh for each number of processes that the run supports.

    Args:
        run: the config.
        processes: the initial and largest number.
        devices: those of each process.

    Raises:
        ConfigError: the run cannot start with that many processes.
    """
    needed = mesh_config.count_devices(run.mesh)
    is_fixed = -1 not in run.mesh.axes().values()
    on_cpu = devices.platform == "cpu"

    def resolve(count: int) -> config.MeshShape:
        local = devices.number
        if not devices.is_exact:  # assume that there are enough for the mesh
            local = max(local, needed // (count if is_fixed else processes))
        mesh = choose_mesh_shape(run, [local] * count, on_cpu=on_cpu, supervised=True)
        is_fitted = not on_cpu and _has_open_accumulation(run)
        if not is_fitted or run.batch_size % _count_batch_shards(mesh):
            checks.check_batch_size(run, mesh)
        return mesh

    by_count = {processes: resolve(processes)}
    for count in range(1, processes):
        with contextlib.suppress(ConfigError):
            by_count[count] = resolve(count)
    return dict(sorted(by_count.items()))


def same_batch_flags(
    run: config.Run, before: config.MeshShape, now: config.MeshShape
) -> list[str]:
    """Returns flags that keep the global batch and the memory on a smaller mesh.

    They raise gradient accumulation until no device of the mesh `now` holds more
    examples at once than on the mesh `before`, which `run` was written for. Both meshes
    are resolved, and the size of `now` must divide the batch.
    """
    if _has_open_accumulation(run) and not is_cpu_only(os.environ):
        return []  # the trainer fits the micro-batches to the new mesh
    original_shards, shards = map(_count_batch_shards, (before, now))
    per_device = run.batch_size // run.grad_accum_steps // original_shards
    for accumulate in range(
        run.grad_accum_steps, run.batch_size + 1, run.grad_accum_steps
    ):
        micro_batch = run.batch_size // accumulate
        if (
            run.batch_size % accumulate
            or micro_batch % shards
            or micro_batch // shards > per_device
        ):
            continue
        if accumulate == run.grad_accum_steps:
            return []
        return ["--grad-accum-steps", str(accumulate)]
    return []
