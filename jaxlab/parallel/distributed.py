"""Initializes `jax.distributed`, and sets the number of virtual CPU devices."""

import glob
import os
from pathlib import Path

import jax

from jaxlab._compat import count_local_tpus
from jaxlab.errors import ConfigError, UserError
from jaxlab.parallel import clusters, cpu_dispatch
from jaxlab.parallel.mesh_config import Distributed, MeshShape, count_devices


def resolve_distributed(config: Distributed) -> Distributed:
    """Returns `config`, or the settings in the environment if it is empty.

    They are `JAX_COORDINATOR_ADDRESS`, `JAX_NUM_PROCESSES` and `JAX_PROCESS_ID`, which
    `jaxlab supervise` and other launchers set.
    """
    names = ("JAX_COORDINATOR_ADDRESS", "JAX_NUM_PROCESSES", "JAX_PROCESS_ID")
    if config != Distributed() or not all(name in os.environ for name in names):
        return config
    address, processes, index = (os.environ[name] for name in names)
    return Distributed(address, int(processes), int(index))


def start_processes(config: Distributed, shape: MeshShape) -> None:
    """Connects the processes of the job; call it before using a device.

    Without a coordinator in `config`, the cluster that started this process is
    detected. A single process connects to nothing. A process uses all visible GPUs, or
    an even share if its host runs several processes. The CPU backend gets as many
    virtual devices as the mesh needs, and spare threads for tensor parallelism. In a
    job of several processes, this starts the backend.

    Raises:
        ConfigError: only some of coordinator, processes and index are set.
        UserError: the coordinator is unreachable, or the job cannot be detected.
    """
    job = clusters.Job(config.processes, config.index, config.coordinator)
    is_set = [x is not None for x in job[:3]]
    if any(is_set) and not all(is_set):
        raise ConfigError(
            "distributed.coordinator, .processes and .index go together: set all three"
        )
    if not any(is_set):
        job = _detect_job()
    if job.processes is None:
        raise UserError(
            f"pod {job.index} of a Kubernetes job cannot find the others: see "
            "docs/sharding.md for how the pods of a job find each other, or set "
            "JAX_NUM_PROCESSES=1 to train each pod independently"
        )
    use_cpu_devices(shape, job.processes or 1)
    if not any(is_set) and job.processes == 1:
        if not _devices_forced() and jax.config.jax_num_cpu_devices <= 1:  # pyright: ignore
            cpu_dispatch.enable_if_tuned()
        _omit_source_locations_on_cpu()  # the caller may have joined a job itself
        return
    if shape.tensor != 1:
        cpu_dispatch.reserve_transfer_threads()
    ids_are_set = "JAX_LOCAL_DEVICE_IDS" in os.environ  # which JAX reads
    installed = len([*Path("/dev").glob("nvidia[0-9]*")])
    gpus = None if ids_are_set else clusters.assign_local_gpus(os.environ, installed)
    try:
        jax.distributed.initialize(
            job.coordinator, job.processes, job.index, gpus, job.method
        )
    except (ImportError, RuntimeError, ValueError) as error:
        reason = (str(error) or repr(error)).splitlines()[0]
        if not any(is_set):
            reason += "; set --distributed.coordinator, .processes and .index"
        raise UserError(
            "cannot join the job's processes at "
            f"{job.coordinator or 'the detected address'}: {reason}"
        ) from error
    _omit_source_locations_on_cpu()


def _omit_source_locations_on_cpu() -> None:
    """Keeps Python's source locations out of the programs of a distributed CPU job.

    In jax 0.12.1, Gloo's message tags derive from the executable's fingerprint, so a
    collective hangs unless that is equal in all processes. It covers the table of
    source locations, which depends on file paths and callers, and is reordered when a
    process loads the program from the compilation cache.
    """
    if jax.distributed.is_initialized() and jax.default_backend() == "cpu":
        jax.config.update("jax_traceback_in_locations_limit", 0)


def share_gpu_memory() -> None:
    """Makes JAX allocate GPU memory on demand; call it before using a device.

    By default the first process takes 75% of every GPU, so a second one cannot start.
    The user's own choice stays, and so does a limit on the fraction.
    """
    os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")


def find_unused_accelerator() -> str | None:
    """Returns a warning if JAX runs on the CPU beside an accelerator, unasked."""
    is_chosen = jax.config.jax_platforms or os.environ.get("JAX_PLATFORM_NAME")  # pyright: ignore
    is_hidden = os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1")
    if is_chosen or is_hidden or jax.default_backend() != "cpu":
        return None
    if glob.glob("/dev/nvidia[0-9]*") or glob.glob("/usr/lib/wsl/lib/libcuda.so*"):
        kind = "an NVIDIA GPU"
        # CUDA 13 has dropped the GPUs before Turing. After 0.12.2, JAX's wheels for
        # CUDA 12 reject those after it.
        extra = "'.[gpu]' (needs driver 580; for a T4, V100 or older GPU, '.[cuda12]')"
    elif count_local_tpus():
        kind = "a TPU"
        extra = "'.[tpu]'"
    else:
        return None
    return (
        f"this machine has {kind}, but JAX runs on the CPU: in jaxlab's repository, "
        f"run pip install {extra}, or set JAX_PLATFORMS=cpu to stay on the CPU"
    )


def _devices_forced() -> bool:
    return "xla_force_host_platform_device_count" in os.environ.get("XLA_FLAGS", "")


def _detect_job() -> clusters.Job:
    if os.environ.get("JAX_NUM_PROCESSES") == "1":
        return clusters.Job()  # the last process of a supervised job, on any cluster
    return clusters.detect_cluster(os.environ).job(os.environ)


def use_cpu_devices(shape: MeshShape, processes: int = 1) -> None:
    """Gives the CPU backend at least as many virtual devices as the mesh needs.

    It changes nothing on accelerators, or if XLA_FLAGS sets a count. Call it before
    using a device.
    """
    if _devices_forced():
        return
    # 0 if `mesh.data` is -1 in a job of several processes.
    needed = count_devices(shape) // processes
    if needed > max(jax.config.jax_num_cpu_devices, 1):  # pyright: ignore
        jax.config.update("jax_num_cpu_devices", needed)
