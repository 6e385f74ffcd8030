"""Divides a host's devices among its slots, without starting a JAX backend.

Every slot gets equally many GPUs, which `jax.experimental.multihost_utils` assumes, and
keeps them for the whole job, so that evicting a slot evicts its GPUs.
"""

import glob
import importlib.metadata
import itertools
import re
from collections.abc import Mapping
from typing import NamedTuple

from jaxlab.system.allocator import is_cpu_only

Env = Mapping[str, str]


class SlotDevices(NamedTuple):
    """The devices that JAX finds in each process of a host."""

    platform: str = ""
    """Either cpu or gpu; empty for another platform, or an unknown one."""
    number: int = 1
    is_exact: bool = False
    """If false, there may be more: the trainer adds the CPU devices of its mesh."""


def list_gpus(env: Env) -> tuple[str, ...]:
    """Returns the visible NVIDIA GPUs, as entries of `CUDA_VISIBLE_DEVICES`."""
    installed = len(glob.glob("/dev/nvidia[0-9]*"))
    if "CUDA_VISIBLE_DEVICES" not in env:
        return tuple(map(str, range(installed)))

    def is_valid(entry: str) -> bool:
        if entry.isdecimal():
            return int(entry) < installed or not installed  # WSL has no such files
        return entry.startswith(("GPU-", "MIG-"))

    # CUDA ignores the entries from the first invalid one on.
    entries = map(str.strip, env["CUDA_VISIBLE_DEVICES"].split(","))
    return tuple(itertools.takewhile(is_valid, entries))


def count_slot_gpus(gpus: int, slots: int) -> int:
    """Returns the GPUs of each slot; one if there are too few, or none were found."""
    return max(gpus // max(slots, 1), 1)


def find_slot_devices(env: Env, slots: int) -> SlotDevices:
    """Returns the devices of a process that inherits `env`."""
    gpus = list_gpus(env)
    if gpus and _uses_cuda(env):
        if slots == 1 and "JAX_LOCAL_DEVICE_IDS" in env:  # the user's own choice
            return SlotDevices()
        return SlotDevices("gpu", count_slot_gpus(len(gpus), slots), is_exact=True)
    if not is_cpu_only(env):
        return SlotDevices()
    forced = re.findall(r"host_platform_device_count=(\d+)", env.get("XLA_FLAGS", ""))
    counts = [env.get("JAX_NUM_CPU_DEVICES", ""), *reversed(forced), "1"]
    return SlotDevices("cpu", int(next(filter(str.isdecimal, counts))), bool(forced))


def _uses_cuda(env: Env) -> bool:
    if platforms := env.get("JAX_PLATFORMS") or env.get("JAX_PLATFORM_NAME"):
        return platforms.startswith(("cuda", "gpu"))
    plugins = importlib.metadata.entry_points(group="jax_plugins")
    return any("cuda" in plugin.name for plugin in plugins)


def make_slot_env(
    gpus: tuple[str, ...], slot: int, slots: int, processes: int
) -> dict[str, str]:
    """Returns the variables that select a slot's GPUs, in a job of `processes`."""
    if slots == 1:
        return {}
    count = count_slot_gpus(len(gpus), slots)
    first = slot * count
    own = ",".join(gpus[first : first + count])
    # The start-up hook keeps a program that selects its own GPUs to these.
    env = {"JAXLAB_HEALTH_GPUS": own} if own else {}
    if processes == 1 and gpus:
        # Only `jax.distributed.initialize` reads the ids, and a single process need not
        # call it. It would then use all GPUs, even those of an evicted slot.
        env["CUDA_VISIBLE_DEVICES"] = own
        first = 0
    ids = ",".join(map(str, range(first, first + count)))
    return env | {"JAX_LOCAL_DEVICE_IDS": ids}


def describe_division(gpus: tuple[str, ...], slots: int) -> str:
    """Returns the GPUs of each slot, and any GPUs or slots that are left over."""
    count = count_slot_gpus(len(gpus), slots)
    used = min(slots * count, len(gpus))
    groups = [",".join(gpus[first : first + count]) for first in range(0, used, count)]
    text = f"GPUs by slot: {' | '.join(groups)}"
    if slots > len(gpus):
        return (
            f"{text}; none is left for {slots - len(gpus)} of {slots} slots, as ranks "
            "cannot share a GPU: lower --local or --nproc, or set JAX_PLATFORMS=cpu"
        )
    if used < len(gpus):
        return (
            f"{text}; unused: {','.join(gpus[used:])}, as ranks need equally many: "
            f"choose a --local or --nproc that divides {len(gpus)}"
        )
    return text
