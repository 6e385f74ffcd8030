"""Shared test setup: 8 CPU devices, strict JAX, and a list of skips."""

import collections
import functools
import gc
import importlib.util
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import jax
import pytest

pytest.register_assert_rewrite(
    *(
        f"tests.{path.parent.name}.support"
        for path in Path(__file__).parent.glob("*/support")
    )
)
pytest_plugins = [
    "tests.support.compilation_cache",
    "tests.support.costs",
    "tests.support.device",
    "tests.support.fallbacks",
    "tests.support.parts",
    "tests.support.s3_server",
    "tests.support.schedule",
    "tests.support.seeds",
    "tests.support.selection",
    "tests.support.type_checks",
]

# Tests of meshes need devices, and their number is fixed at the first use of the
# backend; a program that a test starts inherits the platform only.
jax.config.update("jax_num_cpu_devices", 8)
if not os.environ.get("JAXLAB_TEST_DEVICE"):  # see support/device.py
    os.environ["JAX_PLATFORMS"] = "cpu"
    jax.config.update("jax_platforms", "cpu")
    # Tests mostly compile, which takes half as long without LLVM's optimizer.
    os.environ["JAX_DISABLE_MOST_OPTIMIZATIONS"] = "1"
    jax.config.update("jax_disable_most_optimizations", True)
# Splitting a small program for parallel compilation costs more CPU than it saves.
os.environ["XLA_FLAGS"] = "--xla_cpu_parallel_codegen_split_count=1"
# httpcore2 2.19 overflows on a timeout of over 24 days, which stands for none.
if float(os.environ.get("HF_HUB_ETAG_TIMEOUT", 0)) > 1e6:
    os.environ["HF_HUB_ETAG_TIMEOUT"] = "1000000"
# Idle BLAS and OpenMP threads spin, in each of hundreds of subprocesses.
os.environ["OPENBLAS_NUM_THREADS"] = os.environ["OMP_NUM_THREADS"] = "1"
# CI may run in a pod, which is no job of several processes.
for name in "JOB_COMPLETION_INDEX", "KUBERNETES_SERVICE_HOST":
    os.environ.pop(name, None)
# Cache every compiled program, however small.
os.environ["JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"] = "0"
jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
# A bias that broadcasts by accident is a defect, not a convenience.
jax.config.update("jax_numpy_rank_promotion", "raise")


def pytest_ignore_collect(collection_path, config):
    """Spares `make test` the import of files in which every test is slow."""
    if config.option.markexpr != "not slow" or not collection_path.match("test_*.py"):
        return None
    slow_file = r"^pytestmark = (\[\s*)?pytest\.mark\.slow\b"
    return True if re.search(slow_file, collection_path.read_text(), re.M) else None


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Spares the garbage collector the modules and tests, which stay to the end."""
    gc.disable()
    result = yield
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000)  # tracing allocates many objects that are not garbage
    gc.enable()
    return result


@pytest.fixture(scope="module", autouse=True)
def freeze_survivors():
    """Spares the collector what a file leaves in JAX's caches: gigabytes in the end."""
    yield
    gc.collect()
    gc.freeze()


@functools.cache
def compile_ray_agent():
    """Imports what Ray's agent does, since it gets only 15 seconds to start."""
    program = (
        "from ray.dashboard import agent, utils\n"
        "utils.get_all_modules(utils.DashboardAgentModule)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def is_importable(name):
    try:
        return importlib.util.find_spec(name) is not None
    except ModuleNotFoundError:  # a program's name may have a dot
        return False


def pytest_runtest_setup(item):
    """Skips a test if its `requires` mark names something missing, and prepares Ray."""
    for mark in item.iter_markers("requires"):
        missing = [
            name
            for name in mark.args
            if shutil.which(name) is None and not is_importable(name)
        ]
        if missing:
            pytest.skip(f"{' and '.join(missing)} not installed (see `make test-all`)")
        if "ray" in mark.args:
            compile_ray_agent()


def pytest_terminal_summary(terminalreporter):
    """Lists the skipped tests by reason, whatever pytest's verbosity is."""
    from tests.support.selection import is_out_of_time

    skipped = collections.defaultdict(list)
    for report in terminalreporter.stats.get("skipped", []):
        if is_out_of_time(report):  # these are listed by file
            continue
        reason = report.longrepr
        if isinstance(reason, tuple):
            reason = reason[2].removeprefix("Skipped: ")
        skipped[str(reason)].append(report.nodeid)
    if not skipped:
        return
    total = sum(map(len, skipped.values()))
    terminalreporter.section(f"NOT TESTED: {total} skipped", yellow=True, bold=True)
    for reason, tests in sorted(skipped.items()):
        terminalreporter.line(f"{reason}:", yellow=True)
        for test in sorted(tests):
            terminalreporter.line(f"  {test}")
