"""A run and a dry run budget the memory that the installed JAX takes of a GPU."""

import os
import types

import jax
import pytest

from jaxlab import config
from jaxlab.commands import _dry_run
from jaxlab.errors import ConfigError
from jaxlab.overlap.analysis import aot
from jaxlab.training.fit import gpu_memory, job

GIB = 2**30
DEFAULT = 1.0 if jax.__version_info__ >= (0, 12, 1) else 0.75
POLICY = "--xla_gpu_memory_fraction_policy"


@pytest.fixture(autouse=True)
def unset_variables(monkeypatch):
    for name in list(os.environ):
        if name.startswith(("XLA_CLIENT_", "XLA_PYTHON_CLIENT_")):
            monkeypatch.delenv(name)


@pytest.mark.parametrize(
    ("variables", "fraction"),
    [
        ({}, DEFAULT),
        ({"XLA_CLIENT_MEM_FRACTION": "0.9"}, 0.9),
        ({"XLA_PYTHON_CLIENT_MEM_FRACTION": ".5"}, 0.5),
        ({"XLA_PYTHON_CLIENT_PREALLOCATE": "false"}, 0.75),
        ({"XLA_PYTHON_CLIENT_ALLOCATOR": "cuda_async"}, 0.75),
        ({"XLA_PYTHON_CLIENT_ALLOCATOR": "platform"}, 1.0),
        ({"XLA_FLAGS": f"{POLICY}=0.6"}, 0.6),
        ({"XLA_FLAGS": f"{POLICY}=0.6-0.8", "XLA_CLIENT_MEM_FRACTION": "0.9"}, 0.8),
    ],
)
def test_fraction_follows_the_variables_of_jax(monkeypatch, variables, fraction):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert gpu_memory.read_pool_fraction() == fraction


@pytest.mark.parametrize(
    "variables",
    [
        {"XLA_CLIENT_MEM_FRACTION": "90%"},
        {"XLA_CLIENT_MEM_FRACTION": "-1"},
        {"XLA_CLIENT_MEM_FRACTION": "0.9", "XLA_PYTHON_CLIENT_MEM_FRACTION": "0.9"},
    ],
)
def test_invalid_fraction_names_the_variable(monkeypatch, variables):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match="XLA_CLIENT_MEM_FRACTION"):
        gpu_memory.read_pool_fraction()


@pytest.mark.parametrize(
    ("fraction", "devices", "gib"),
    [(1.0, 1, 79), (1.0, 8, 77), (0.975, 8, 77), (0.75, 8, 60), (2.0, 1, 160)],
)
def test_run_and_dry_run_leave_room_for_cuda_and_nccl(
    monkeypatch, fraction, devices, gib
):
    monkeypatch.setenv("XLA_CLIENT_MEM_FRACTION", str(fraction))
    stats = {"bytes_limit": fraction * 80 * GIB}
    gpu = types.SimpleNamespace(platform="gpu", memory_stats=lambda: stats)
    monkeypatch.setattr(jax, "local_devices", lambda: [gpu])
    monkeypatch.setattr(jax, "device_count", lambda: devices)
    assert job.read_memory_limit() == pytest.approx(gib * GIB)
    predicted = _dry_run.predict_limit(config.Run(), aot.GPUS["h100"], devices)
    assert predicted == pytest.approx(gib * GIB)


def test_dry_run_budgets_a_pool_that_grows_unless_the_run_is_an_island():
    gpu = aot.GPUS["rtx4090"]
    limit = _dry_run.predict_limit(config.Run(), gpu, 1)
    assert limit == min(DEFAULT * 24, 23) * GIB
    assert _dry_run.predict_limit(config.load("gpt_islands"), gpu, 1) == 18 * GIB
