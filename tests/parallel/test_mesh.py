"""Meshes, logical axis names, and each process's shard of the batch."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

from jaxlab import config
from jaxlab.config import Distributed, MeshShape
from jaxlab.core.state import init_state, state_shardings, with_shardings
from jaxlab.errors import ConfigError
from jaxlab.models import gpt
from jaxlab.parallel import distributed, host_batch, mesh

SHAPE = MeshShape(replica=1, data=2, fsdp=2, tensor=2)


def test_planned_mesh_avoids_a_slow_link_and_keeps_the_batch_order():
    delay = np.full((8, 8), 1e-3)
    delay[2, 3] = delay[3, 2] = 1.0
    device_mesh = mesh.make_mesh(MeshShape(data=8), delay)
    order = [device.id for device in device_mesh.devices.flat]
    ring = set(zip(order, [*order[1:], order[0]], strict=True))
    assert sorted(order) == list(range(8)) and not ring & {(2, 3), (3, 2)}
    batch = np.arange(8 * 3).reshape(1, 8, 3)
    rows = host_batch.local_rows(device_mesh, 8)
    global_batch = host_batch.put_batch(device_mesh, batch, rows=8, local=rows)
    np.testing.assert_array_equal(global_batch, batch)


def test_mesh_has_the_four_axes_in_order():
    device_mesh = mesh.make_mesh(SHAPE)
    assert dict(device_mesh.shape) == {"replica": 1, "data": 2, "fsdp": 2, "tensor": 2}
    assert mesh.make_mesh(MeshShape(tensor=4)).shape["data"] == 2
    with pytest.raises(ConfigError, match="tensor 3"):
        mesh.make_mesh(MeshShape(tensor=3))


def test_logical_names_map_to_mesh_axes():
    assert mesh.partition_spec(("embed", "heads")) == P("fsdp", "tensor")
    assert mesh.partition_spec((None, "unheard-of")) == P(None, None)


def test_constrain_shards_and_is_a_no_op_without_a_mesh():
    x = jnp.ones((8, 4, 16))
    constrain = jax.jit(lambda x: mesh.constrain(x, "batch", None, "mlp"))
    assert constrain(x).sharding.is_fully_replicated
    with jax.set_mesh(mesh.make_mesh(SHAPE)):
        shard = constrain(x).sharding.shard_shape(x.shape)
    assert shard == (2, 4, 8)


def test_constrain_ignores_manual_axes():
    device_mesh = mesh.make_mesh(SHAPE)

    def body(x):
        return mesh.constrain(x, "batch", "mlp") * 2

    with jax.set_mesh(device_mesh):
        double = jax.jit(
            jax.shard_map(
                body,
                axis_names={"tensor"},
                in_specs=P(None, "tensor"),
                out_specs=P(None, "tensor"),
            )
        )
        x = jnp.arange(64.0).reshape(8, 8)
        np.testing.assert_array_equal(double(x), 2 * x)


@pytest.mark.parametrize("scan", [False, True])
def test_optimizer_state_is_sharded_like_the_weights(scan):
    model = config.resolve_model(
        config.GPT(layers=2, width=32, heads=4, mlp=64, scan=scan, tied=False), 64
    )
    device_mesh, tx = mesh.make_mesh(SHAPE), config.AdamW().build(10)
    shapes = jax.eval_shape(
        lambda: init_state(gpt.init_params(model, jax.random.key(0)), tx, True)
    )
    names = gpt.param_axis_names(model)
    shardings = state_shardings(shapes, names, tx, device_mesh)
    state = with_shardings(shapes, shardings)
    for tree in (
        state.params,
        state.ema,
        optax.tree.get(state.opt_state, "mu"),
        optax.tree.get(state.opt_state, "nu"),
    ):
        for path, x in jax.tree_util.tree_leaves_with_path(tree):
            name = jax.tree_util.keystr(path)
            shards = np.prod(x.shape) // np.prod(x.sharding.shard_shape(x.shape))
            assert shards == (1 if "scale" in name else 4), name
    assert state.step.sharding.is_fully_replicated


def test_put_batch_builds_the_global_batch():
    device_mesh, rows = mesh.make_mesh(SHAPE), 8
    local = host_batch.local_rows(device_mesh, rows)
    np.testing.assert_array_equal(local, np.arange(rows))
    batch = np.arange(2 * rows * 3, dtype=np.int32).reshape(2, rows, 3)
    global_batch = host_batch.put_batch(
        device_mesh, {"x": batch, "none": None}, rows, local
    )
    np.testing.assert_array_equal(global_batch["x"], batch)
    assert global_batch["x"].sharding.shard_shape(batch.shape) == (2, 2, 3)


def test_partial_distributed_settings_are_rejected():
    with pytest.raises(ConfigError, match="go together"):
        distributed.start_processes(Distributed(coordinator="localhost:1"), MeshShape())


@pytest.mark.parametrize(
    "environment, several",
    [
        ({}, False),
        ({"SLURM_NTASKS": "1"}, False),
        ({"SLURM_NTASKS": "4"}, True),
        ({"OMPI_COMM_WORLD_SIZE": "2"}, True),
        ({"TPU_WORKER_HOSTNAMES": "a"}, False),
        ({"TPU_WORKER_HOSTNAMES": "a,b"}, True),
        ({"JOB_COMPLETION_INDEX": "0"}, True),
    ],
)
def test_multi_process_jobs_are_detected(monkeypatch, environment, several):
    for name in (
        "SLURM_NTASKS",
        "OMPI_COMM_WORLD_SIZE",
        "PMI_SIZE",
        "TPU_WORKER_HOSTNAMES",
        "JOB_COMPLETION_INDEX",
    ):
        monkeypatch.delenv(name, raising=False)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    assert (distributed._detect_job().processes != 1) == several
