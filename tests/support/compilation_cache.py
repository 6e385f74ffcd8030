"""Keeps compiled programs between runs, workers and clones."""

import contextlib
import functools
import os
import tempfile
from compression import zstd
from pathlib import Path

import jax
import pytest
from jax._src import compilation_cache, lru_cache
from jax._src.lib import _jax

DEFAULT_TRACEBACK_LIMIT = 100  # JAX's


def put_atomically(cache, key, value):
    """Replaces JAX's write, of which another worker could read a part."""
    with tempfile.NamedTemporaryFile(dir=cache.path, delete=False) as file:
        file.write(value)
    os.replace(file.name, cache.path / f"{key}{lru_cache._CACHE_SUFFIX}")


def skip_unstorable(put):
    """Wraps JAX's write, so that it skips the programs that would raise an error."""

    @functools.wraps(put)
    def put_storable(key, module, executable, backend, seconds):
        if not isinstance(backend, _jax.CompileOnlyPyClient):  # cannot be read back
            with contextlib.suppress(MemoryError):  # jax 0.12, if it calls oneDNN
                put(key, module, executable, backend, seconds)

    return put_storable


def remove_partial_entries(folder):
    """Deletes what a process left behind that was killed while it wrote an entry."""
    for entry in folder.glob(f"*{lru_cache._CACHE_SUFFIX}"):
        try:
            compilation_cache.decompress_executable(entry.read_bytes())
        except zstd.ZstdError, FileNotFoundError:  # another run may have deleted it
            entry.unlink(missing_ok=True)


def pytest_configure(config):
    """Gives the workers one folder in the user's cache, and their subprocesses another.

    For the workers, an unreadable entry is an error. Subprocesses write as JAX does,
    and tests may kill them, so each run first checks their entries.
    """
    user_cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    shared = user_cache / "jaxlab-tests" / f"xla-{jax.__version__}"
    shared.mkdir(parents=True, exist_ok=True)
    lru_cache.LRUCache.put = put_atomically
    put = compilation_cache.put_executable_and_time
    compilation_cache.put_executable_and_time = skip_unstorable(put)
    jax.config.update("jax_compilation_cache_dir", str(shared))
    jax.config.update("jax_raise_persistent_cache_errors", True)

    started = shared.with_name(f"{shared.name}-subprocesses")
    started.mkdir(exist_ok=True)
    if not hasattr(config, "workerinput"):  # xdist's controller runs first
        remove_partial_entries(started)
    os.environ["JAX_COMPILATION_CACHE_DIR"] = str(started)

    # Only rank 0 of a plain JAX job fills the cache. With source locations, its cached
    # program has another fingerprint than the others', and Gloo hangs (jax 0.12.1).
    os.environ["JAX_TRACEBACK_IN_LOCATIONS_LIMIT"] = "0"
    # Lowering is also faster without them; see `source_locations`.
    jax.config.update("jax_traceback_in_locations_limit", 0)


@pytest.fixture(scope="module")
def source_locations():
    """Compiles with source locations, by which `overlap` reports its collectives."""
    limit = jax.config.jax_traceback_in_locations_limit
    jax.config.update("jax_traceback_in_locations_limit", DEFAULT_TRACEBACK_LIMIT)
    yield
    jax.config.update("jax_traceback_in_locations_limit", limit)
