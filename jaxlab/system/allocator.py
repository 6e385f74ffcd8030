"""Tunes glibc's malloc to keep the memory that a training step on CPU frees.

A step allocates and frees about a gigabyte of temporaries. By default glibc returns
such blocks to the kernel, and the page faults can take a quarter of the next step. The
tunables are read only at process start, so a script applies them by re-executing
itself. For large blocks they affect only the main thread: see `parallel.cpu_dispatch`.
"""

import ctypes
import glob
import os
import sys
from collections.abc import Callable, Mapping

MODE_ENV = "JAXLAB_ALLOCATOR"
"""Environment variable: "default" disables tuning; "tuned" marks it as applied."""

TUNABLES = {
    "glibc.malloc.hugetlb": "1",  # request huge pages (if their mode is "madvise")
    "glibc.malloc.mmap_threshold": str(8 << 30),  # do not mmap large blocks
    "glibc.malloc.trim_threshold": str(16 << 30),  # do not return freed memory
    "glibc.malloc.top_pad": str(256 << 20),  # grow the heap by many huge pages
}
"""See "Memory Allocation Tunables" in the glibc manual; unknown ones are ignored."""

ACCELERATOR_DEVICE_FILES = (
    "/dev/nvidia[0-9]*",
    "/dev/kfd",
    "/dev/accel*",
    "/dev/vfio/[0-9]*",
    "/dev/dxg",
)


def tune() -> None:
    """Re-executes this process with `TUNABLES` if that speeds up training.

    Call it first in a script, because everything before it runs twice. The pid,
    arguments, interpreter options and the user's own tunables are preserved. Does
    nothing on a second call, without Linux and glibc, if JAX will use an accelerator,
    or with `JAXLAB_ALLOCATOR=default`.
    """
    environment = tuned_environment(os.environ)
    if environment is None or not (sys.executable and sys.orig_argv):
        return
    if not (_has_glibc() and is_cpu_only(os.environ)):
        return
    # Not orig_argv[0]: a bare "python" could be another one on the PATH.
    arguments = [sys.executable, *sys.orig_argv[1:]]
    os.execve(sys.executable, arguments, environment)


def tuned_environment(environment: Mapping[str, str]) -> dict[str, str] | None:
    """Returns `environment` plus the tunables; None if tuning is off or applied."""
    if environment.get(MODE_ENV) in ("default", "tuned"):
        return None
    user_tunables = environment.get("GLIBC_TUNABLES", "")
    names = {item.partition("=")[0] for item in user_tunables.split(":")}
    added = [f"{k}={v}" for k, v in TUNABLES.items() if k not in names]
    joined = ":".join([user_tunables, *added] if user_tunables else added)
    return {**environment, "GLIBC_TUNABLES": joined, MODE_ENV: "tuned"}


def limit_heap_growth[T](call: Callable[..., T], size: int) -> Callable[..., T]:
    """Wraps `call`, which allocates and frees `size` bytes, to bound resident memory.

    Small allocations fragment the freed block until it is too small. malloc then takes
    a new block and would keep the pages of both. So before each call, the wrapper
    probes where the block will be allocated, and trims the heap if it has moved.
    """
    if not _has_glibc() or size < 32 << 20:
        return call
    libc = ctypes.CDLL(None)
    last_address = 0
    libc.malloc.restype = ctypes.c_size_t

    def wrapper(*args: object) -> T:
        nonlocal last_address
        address = libc.malloc(ctypes.c_size_t(size + 96))  # as for 64-byte alignment
        libc.free(ctypes.c_void_p(address))
        if abs(address - last_address) > size // 4:
            libc.malloc_trim(ctypes.c_size_t(0))
            last_address = address
        return call(*args)

    return wrapper


def release_free_memory() -> None:
    """Returns the pages that a tuned malloc keeps for the next step to the kernel.

    Other threads, such as the compiler's, cannot reuse them.
    """
    if os.environ.get(MODE_ENV) == "tuned" and _has_glibc():
        ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))


def trim_default_heap() -> None:
    """Returns free pages to the kernel, unless malloc was tuned to keep them.

    By default glibc keeps freed blocks of up to 32 MB, in a separate heap for each
    thread. This changes none of its settings.
    """
    if os.environ.get(MODE_ENV) != "tuned" and _has_glibc():
        ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))


def _has_glibc() -> bool:
    if sys.platform != "linux":
        return False
    try:
        return (os.confstr("CS_GNU_LIBC_VERSION") or "").startswith("glibc")
    except OSError, ValueError:  # musl does not define this name
        return False


def is_cpu_only(environment: Mapping[str, str]) -> bool:
    """Returns whether JAX will run on CPU, without importing JAX."""
    platforms = environment.get("JAX_PLATFORMS", "")
    if platforms:
        return platforms == "cpu"
    return not any(glob.glob(pattern) for pattern in ACCELERATOR_DEVICE_FILES)
