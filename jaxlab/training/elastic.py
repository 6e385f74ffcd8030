"""Elastic training: resumes on fewer processes with the same global batch and memory.

The changes are ordinary flags of `jaxlab train`, so the command in the supervisor's log
reproduces the run.
"""

import contextlib
import dataclasses
import math
import os

from jaxlab import config
from jaxlab.errors import ConfigError
from jaxlab.parallel import mesh_config
from jaxlab.system.allocator import is_cpu_only
from jaxlab.system.auto import is_auto


def feasible_meshes(run: config.Run, processes: int) -> dict[int, config.MeshShape]:
    """Returns the resolved mesh for each number of processes that the run supports.

    Args:
        run: the config.
        processes: the initial and largest number. A process has one device, or several
            if a mesh without -1 needs them.

    Raises:
        ConfigError: the run cannot start with that many processes.
    """
    sizes = dataclasses.astuple(run.mesh)
    devices = math.prod(sizes) if min(sizes) > 0 else 0

    def resolve(count: int) -> config.MeshShape:
        if run.island and not run.island.is_streaming and count > 1:
            raise ConfigError(f"an island with rounds is one process, not {count}")
        divisible = devices and devices % count == 0
        mesh = mesh_config.resolve_mesh(run.mesh, devices if divisible else count)
        config.check_batch_size(run, mesh)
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
    is_fitted = is_auto(run, "grad_accum_steps") and isinstance(run.model, config.GPT)
    if is_fitted and not is_cpu_only(os.environ):
        return []  # the trainer fits the micro-batches to the new mesh
    original_shards, shards = (m.replica * m.data * m.fsdp for m in (before, now))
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
        flags = ["--grad-accum-steps", str(accumulate)]
        batches = run.evaluate.batches * (accumulate // run.grad_accum_steps)
        return flags + ["--evaluate.batches", str(batches)] * bool(batches)
    return []
