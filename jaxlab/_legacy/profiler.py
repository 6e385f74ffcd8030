"""The trainer's released profiling context, which `StepProfiler` has replaced."""

import contextlib
import functools
import tempfile
from collections.abc import Iterator
from pathlib import Path

import jax

from jaxlab import config, storage

PROFILED_STEPS = range(5, 9)


@contextlib.contextmanager
def profile_step(run: config.Run, nth: int) -> Iterator[None]:
    """With `run.profile`, traces this process's fifth to eighth step."""
    if run.profile and nth == PROFILED_STEPS[0]:
        jax.profiler.start_trace(_trace_folder(run.out))
    yield
    if run.profile and nth == PROFILED_STEPS[-1]:
        jax.profiler.stop_trace()
        if storage.is_url(run.out):
            local = _trace_folder(run.out)
            remote = storage.as_path(run.out) / "profile"
            for file in filter(Path.is_file, local.rglob("*")):
                storage.copy_file(file, remote / file.relative_to(local).as_posix())
            storage.remove_tree(local)


@functools.cache
def _trace_folder(out: str) -> Path:
    """Returns the folder for the profiler, which writes only to local ones."""
    if storage.is_url(out):
        return Path(tempfile.mkdtemp(prefix="jaxlab-profile-"))
    return Path(out) / "profile"
