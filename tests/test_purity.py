"""Library calls leave the process as they found it, also while they run.

A case is a function under `@case`. It gets an empty folder and a function `check`, to
call wherever the user's code would run in the middle of a library call.
"""

import contextlib
import importlib.util
import logging
import os
import subprocess
import sys
import tempfile
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import P

from tests.support import ROOT

PACKAGES = ("jax", "jaxlib", "flax", "optax", "orbax", "absl")
DEPENDENCIES = ("flax.linen", "flax.nnx", "chex", "orbax.checkpoint", "huggingface_hub")
"""Imported first, since what their own import changes is not up to jaxlab."""
CASES = {}


def case(function):
    CASES[function.__name__] = function
    return function


def read_attributes():
    """Returns the packages' functions and classes, by module and name."""
    return {
        (path, name): value
        for path, module in list(sys.modules.items())
        if path.partition(".")[0] in PACKAGES
        for name, value in list(getattr(module, "__dict__", {}).items())
        if callable(value)
    }


def read_settings():
    """Returns the settings of the process; absent and default ones are left out."""
    # Another thread does not see the thread-local settings of JAX's own tracing.
    with ThreadPoolExecutor(1) as pool:
        config = pool.submit(lambda: jax.config.values).result()
    settings = {("jax.config", name): repr(value) for name, value in config.items()}
    settings |= {("environment", name): value for name, value in os.environ.items()}
    settings["warnings", "filters"] = list(warnings.filters)
    for logger in (logging.root, *list(logging.root.manager.loggerDict.values())):
        if isinstance(logger, logging.Logger):
            state = logger.level, list(logger.handlers), list(logger.filters)
            if any(state) or not logger.propagate:
                settings["logger", logger.name] = *state, logger.propagate
    return settings


def is_from_jaxlab(value):
    module = getattr(value, "__globals__", {}).get("__name__", "")
    return module.startswith("jaxlab.")


def find_changes(function, folder):
    """Runs a case, and returns what differed during it or after it."""
    for name in DEPENDENCIES:
        importlib.import_module(name)
    attributes = read_attributes()
    settings = read_settings()
    changes = []

    def check(when):
        now = read_attributes()
        for key in attributes.keys() | now.keys():
            if key in attributes:
                is_replaced = now.get(key) is not attributes[key]
            else:  # of a module that has been imported since
                is_replaced = is_from_jaxlab(now[key])
            if is_replaced:
                changes.append(f"{when}: {'.'.join(key)} is replaced")
        now = read_settings()
        for key in settings.keys() | now.keys():
            # JAX defines options in modules that it imports later.
            is_new_option = key[0] == "jax.config" and key not in settings
            if now.get(key) != settings.get(key) and not is_new_option:
                changes.append(f"{when}: {' '.join(key)} has changed")

    calls = []
    function(folder, lambda: calls.append(check("during")))
    assert calls, "the case never called `check`"
    check("after")
    return sorted(set(changes))


def make_mesh(axis):
    return jax.sharding.Mesh(jax.devices()[:2], axis)


@case
def optax_transforms(folder, check):
    from jaxlab import optim

    inner = optax.sgd(0.1)
    for transform in (optim.noloco, optim.compressed_gossip):
        tx = transform(inner, axis_size=2)

        def step(w, tx=tx):
            updates, _ = tx.update(w, tx.init(w), w)
            check()
            return w + updates

        specs = dict(in_specs=P("replica"), out_specs=P("replica"))
        mapped = jax.shard_map(step, mesh=make_mesh("replica"), **specs)
        jax.jit(mapped).lower(np.ones((2, 8), np.float32))


@case
def replicated_step(folder, check):
    from jaxlab import optim

    tx = optim.noloco(optax.sgd(0.1), axis_size=2)

    def step(w, state, x):
        check()
        return tx.update(w - x.mean(), state, w)

    w = np.ones(8, np.float32)
    w, _ = optim.replicate_step(step, make_mesh("replica"))(w, tx.init(w), w)
    optim.merge_replicas(w)


@case
def overlapped_gradient(folder, check):
    from jaxlab.overlap import Policy, overlap

    @jax.shard_map(in_specs=(P("tp"), P(None, "tp")), out_specs=P(None, "tp"))
    def layer(x, w):
        check()
        return jax.lax.all_gather(x, "tp", tiled=True) @ w

    ring = overlap(layer, policy=Policy(mode="ring"))
    x = np.ones((4, 4), np.float32)
    with jax.set_mesh(make_mesh("tp")):
        lowered = jax.jit(jax.grad(lambda w: ring(x, w).sum())).lower(x)
    assert "collective_permute" in lowered.as_text()


@case
def background_save(folder, check):
    from jaxlab import checkpoint

    state = {"w": jnp.ones(4), "name": "x"}
    with checkpoint.open_checkpoints(folder) as manager:
        checkpoint.save(manager, 1, state, before_commit=check)
    assert checkpoint.resume(folder, state).step == 1


@case
def generation(folder, check):
    from jaxlab import config, data, inference, models
    from jaxlab.models import hf

    sizes = config.GPT(layers=1, width=16, heads=2).resolved(vocab=257)
    shapes = models.param_shapes(sizes)
    params = jax.tree.map(lambda x: np.ones(x.shape, x.dtype), shapes)
    hf.save(folder / "model", sizes, params, data.byte_tokenizer())
    for _ in inference.stream_text(folder / "model", "hi", tokens=2, temperature=0.0):
        check()


@case
def generation_from_a_run(folder, check):
    from jaxlab import inference
    from tests.promises import read_samples

    with contextlib.chdir(folder):
        read_samples.extract(ROOT / "tests/promises/v5", "gossip")
        for _ in inference.stream_text("runs/gossip", "def", tokens=2, temperature=0.0):
            check()


@case
def fused_attention_with_manual_axes(folder, check):
    from jaxlab.models.kernels.per_device import map_over_devices

    def attend(q, k, v, segments):
        check()
        return q * k * v

    @jax.shard_map(in_specs=P("data"), out_specs=P("data"))
    def gradient(x):
        return jax.grad(lambda x: map_over_devices(attend, (x, x, x), None).sum())(x)

    with jax.set_mesh(make_mesh("data")):
        x = np.full((2, 1, 1, 1), 2.0, np.float32)
        np.testing.assert_array_equal(jax.jit(gradient)(x), 3 * x**2)


@case
def compilation_for_an_absent_gpu(folder, check):
    from jaxlab.overlap import aot_compile, target_mesh

    def double(x):
        check()
        return 2 * x

    sharding = jax.NamedSharding(target_mesh("cuda:h100:2", {"x": 2}), P("x"))
    x = jax.ShapeDtypeStruct((2,), jnp.float32, sharding=sharding)
    aot_compile(double, (x,), "cuda:h100:2")


MARKS = {
    "generation": [pytest.mark.slow],
    "generation_from_a_run": [pytest.mark.slow],
    "fused_attention_with_manual_axes": [pytest.mark.slow],
    "compilation_for_an_absent_gpu": [
        pytest.mark.slow,
        pytest.mark.requires("jax_cuda13_plugin"),
    ],
}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=MARKS.get(name, [])) for name in CASES]
)
def test_case_changes_nothing(name, tmp_path):
    assert find_changes(CASES[name], tmp_path) == []


@pytest.mark.slow
def test_cases_change_nothing_in_a_new_process(tmp_path):
    """The tests' own process has a disk cache, log handlers and jaxlab's modules."""
    env = {k: v for k, v in os.environ.items() if not k.startswith("JAX_")}
    env |= {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "2"}
    env["JAX_DISABLE_MOST_OPTIMIZATIONS"] = "1"
    env["JAXLAB_CACHE"] = str(tmp_path / "cache")
    command = [sys.executable, "-m", "tests.test_purity"]
    result = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert not (tmp_path / "cache" / "xla").exists()


@pytest.mark.slow
def test_every_kind_of_change_is_found(tmp_path):
    def change_and_undo(folder, check):
        with pytest.MonkeyPatch.context() as patch, warnings.catch_warnings():
            patch.setattr("flax.core.meta.get_global_mesh", lambda: None)
            patch.setattr(logging.getLogger("absl"), "filters", [bool])
            patch.setenv("JAXLAB_PURITY", "1")
            warnings.filterwarnings("ignore", "purity")
            jax.config.update("jax_log_compiles", True)
            check()
            jax.config.update("jax_log_compiles", False)

    assert find_changes(change_and_undo, tmp_path) == [
        "during: environment JAXLAB_PURITY has changed",
        "during: flax.core.meta.get_global_mesh is replaced",
        "during: jax.config jax_log_compiles has changed",
        "during: logger absl has changed",
        "during: warnings filters has changed",
    ]


def test_logging_can_be_configured_during_a_save(tmp_path, monkeypatch):
    from jaxlab import checkpoint

    monkeypatch.setattr(logging.root, "handlers", [])
    is_configured = threading.Event()
    handler = logging.NullHandler()
    with checkpoint.open_checkpoints(tmp_path) as manager:
        checkpoint.save(manager, 1, {"x": 1}, before_commit=is_configured.wait)
        logging.basicConfig(handlers=[handler])
        is_configured.set()
    assert logging.root.handlers == [handler]


@pytest.mark.slow
def test_resuming_in_a_new_process_leaves_logging_unconfigured(tmp_path):
    """A restore must not configure logging, as orbax does while it is imported."""
    from jaxlab import checkpoint

    with checkpoint.open_checkpoints(tmp_path) as manager:
        checkpoint.save(manager, 1, {"x": 1})
    program = """
import logging, sys
from jaxlab.checkpoint import resume
state, step, _ = resume(sys.argv[1], {"x": 0})
assert (state, step) == ({"x": 1}, 1)
assert not logging.root.handlers, logging.root.handlers
"""
    command = [sys.executable, "-c", program, tmp_path]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


def main():
    names = list(CASES)
    if importlib.util.find_spec("jax_cuda13_plugin") is None:
        names.remove("compilation_for_an_absent_gpu")
    jax.devices()  # JAX's plugins set variables of their own
    for name in names:
        with tempfile.TemporaryDirectory() as folder:
            changes = find_changes(CASES[name], Path(folder))
        assert not changes, (name, changes)


if __name__ == "__main__":
    main()
