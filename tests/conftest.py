"""Shared test setup: 8 CPU devices, strict JAX, type checks, and a list of skips."""

import collections
import contextlib
import dataclasses
import gc
import importlib
import importlib.util
import inspect
import os
import random
import shutil
import typing
from pathlib import Path
from unittest import mock

import chex
import hypothesis
import jax
import jaxtyping
import pytest

# Beartype samples which element of a list to check. With the global `random` it would
# do so in any thread, while Hypothesis watches that state in another.
with mock.patch("random.getrandbits", random.Random().getrandbits):
    beartype = importlib.import_module("beartype")

pytest.register_assert_rewrite(
    *(
        f"tests.{path.parent.name}.support"
        for path in Path(__file__).parent.glob("*/support")
    )
)
pytest_plugins = [
    "tests.support.compilation_cache",
    "tests.support.device",
    "tests.support.fallbacks",
    "tests.support.parts",
    "tests.support.s3_server",
    "tests.support.schedule",
]

# Any registered class can be a pytree, which the recursive part of `chex.ArrayTree` and
# of optax's aliases cannot express; so it accepts everything.
PYTREE_NODES = [h for h in typing.get_args(chex.ArrayTree) if typing.get_origin(h)]
PYTREE_NODES += [typing.Iterable[object], typing.Mapping[typing.Any, object]]  # noqa: UP006
check_types = beartype.beartype(
    conf=beartype.BeartypeConf(
        violation_type=TypeError,  # as for a wrong call; input parsers catch it
        hint_overrides=beartype.FrozenDict(dict.fromkeys(PYTREE_NODES, object)),
    )
)


def checked(*, typechecker):
    """Returns the decorator that jaxtyping's import hook applies throughout jaxlab.

    jaxtyping's own decorator also compares shapes, which makes a call 20 times slower.
    It is used only in modules that annotate shapes, and for functions that name a type
    imported under `TYPE_CHECKING`, which beartype alone cannot skip.
    """

    def decorate(target):
        if dataclasses.is_dataclass(target):
            target.__init__ = decorate(target.__init__)
        if inspect.isclass(target):
            return target
        names = target.__globals__.values()
        shaped = any(getattr(x, "__module__", None) == "jaxtyping" for x in names)
        with contextlib.suppress(NameError):
            typing.get_type_hints(target, localns={"ArrayTree": object})
            if not shaped:
                return check_types(target)
        return jaxtyped(target, typechecker=check_types)

    return decorate


jaxtyped, jaxtyping.jaxtyped = jaxtyping.jaxtyped, checked

# Tests of meshes need devices, and their number is fixed at the first use of the
# backend; a program that a test starts inherits the platform only.
jax.config.update("jax_num_cpu_devices", 8)
if not os.environ.get("JAXLAB_TEST_DEVICE"):  # see support/device.py
    os.environ["JAX_PLATFORMS"] = "cpu"
    jax.config.update("jax_platforms", "cpu")
    # Tests mostly compile, which takes half as long without LLVM's optimizer.
    os.environ["JAX_DISABLE_MOST_OPTIMIZATIONS"] = "1"
    jax.config.update("jax_disable_most_optimizations", True)
# JAX 0.10 still has XLA's older code generator, which saves another third. CI runs the
# default one with the newest JAX.
OLD_GENERATOR = "--xla_cpu_use_fusion_emitters=false"
os.environ["XLA_FLAGS"] = OLD_GENERATOR if jax.__version_info__ <= (0, 10, 2) else ""
# Idle BLAS and OpenMP threads spin, in each of hundreds of subprocesses.
os.environ["OPENBLAS_NUM_THREADS"] = os.environ["OMP_NUM_THREADS"] = "1"
# A preempted run's exit code depends on the scheduler, and CI may run under one.
for name in (
    "AWS_BATCH_JOB_ID",
    "BATCH_TASK_INDEX",
    "CLOUD_RUN_JOB",
    "JOB_COMPLETION_INDEX",
    "KUBERNETES_SERVICE_HOST",
):
    os.environ.pop(name, None)
# Cache every compiled program, however small.
os.environ["JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"] = "0"
jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
# The duration of an example depends on the machine.
hypothesis.settings.register_profile("jaxlab", deadline=None)
hypothesis.settings.load_profile("jaxlab")
# A bias that broadcasts by accident is a defect, not a convenience.
jax.config.update("jax_numpy_rank_promotion", "raise")


@pytest.fixture
def no_compilation_cache():
    """Stores no executables; those for absent devices cannot be read back."""
    threshold = jax.config.jax_persistent_cache_min_compile_time_secs
    jax.config.update("jax_persistent_cache_min_compile_time_secs", 1e9)
    yield
    jax.config.update("jax_persistent_cache_min_compile_time_secs", threshold)


def pytest_collection_modifyitems(config, items):
    """Deselects campaigns unless they are requested, and orders the other tests.

    The promises come first, then files marked `early`, then those with most slow tests.
    """
    if "campaign" not in config.option.markexpr:
        split = collections.defaultdict(list)
        for item in items:
            split[item.get_closest_marker("campaign") is None].append(item)
        items[:] = split[True]
        config.hook.pytest_deselected(items=split[False])
    slow = collections.Counter(
        item.path for item in items if item.get_closest_marker("slow")
    )

    def order(item):
        file = item.path
        early = item.get_closest_marker("early") is not None
        return "promises" not in file.parts, not early, -slow[file]

    items.sort(key=order)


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


def pytest_runtest_setup(item):
    """Skips tests whose `requires` mark names a missing module or program."""
    for mark in item.iter_markers("requires"):
        missing = [
            name
            for name in mark.args
            if importlib.util.find_spec(name) is None and shutil.which(name) is None
        ]
        if missing:
            pytest.skip(f"{' and '.join(missing)} not installed (see `make test-all`)")


def pytest_terminal_summary(terminalreporter):
    """Lists the skipped tests by reason, whatever pytest's verbosity is."""
    skipped = collections.defaultdict(list)
    for report in terminalreporter.stats.get("skipped", []):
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
