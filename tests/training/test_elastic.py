"""Fitting a mesh to the batch and the devices."""

import os

import jax
import pytest

from jaxlab.config import Island, MeshShape, Run
from jaxlab.errors import ConfigError
from jaxlab.system.host_devices import SlotDevices
from jaxlab.training import elastic
from jaxlab.training.loop import setup
from jaxlab.training.program import make_job_mesh


@pytest.mark.parametrize(
    ("fields", "devices", "data"),
    [
        (dict(batch_size=16), [8], 8),
        (dict(batch_size=12), [8], 6),
        (dict(batch_size=8, grad_accum_steps=4), [8], 2),
        (dict(batch_size=4, mesh=MeshShape(fsdp=2)), [8], 2),
        (dict(batch_size=4, mesh=MeshShape(tensor=2)), [8], 4),
        (dict(batch_size=10), [4, 4], 2),  # 5 would leave the processes unequal
    ],
)
def test_mesh_is_the_largest_that_divides_the_batch(fields, devices, data):
    assert elastic.choose_mesh_shape(Run(**fields), devices, on_cpu=True).data == data


def test_small_batch_leaves_devices_idle():
    run = Run(batch_size=4)
    assert list(make_job_mesh(run).devices.flat) == jax.devices()[:4]
    assert elastic.describe_idle_devices(run, 4, 8).endswith("a multiple of 8")


@pytest.mark.parametrize(
    "mesh", [MeshShape(data=2), MeshShape(data=8), MeshShape(fsdp=16)]
)
def test_impossible_mesh_is_rejected(mesh):
    with pytest.raises(ConfigError):
        elastic.plan_sizes(Run(batch_size=4, mesh=mesh), 1, SlotDevices("gpu", 8, True))


def test_job_shrinks_only_to_sizes_that_have_the_gpus_for_its_mesh():
    run = Run(mesh=MeshShape(fsdp=4))
    assert list(elastic.plan_sizes(run, 4, SlotDevices("gpu", 2, True))) == [2, 4]


@pytest.mark.parametrize(
    ("island", "before", "after"),
    [(Island(), None, "false"), (Island(), "true", "true"), (None, None, None)],
)
def test_island_does_not_preallocate(tmp_path, monkeypatch, island, before, after):
    name = "XLA_PYTHON_CLIENT_PREALLOCATE"
    monkeypatch.setenv(name, before or "")
    if before is None:
        monkeypatch.delenv(name)

    def stop_before_backend(*_):
        raise InterruptedError

    monkeypatch.setattr(setup, "start_processes", stop_before_backend)
    run = Run(out=str(tmp_path), island=island)
    with pytest.raises(InterruptedError), setup.open_job(run):
        pass
    assert os.environ.get(name) == after
