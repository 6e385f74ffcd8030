"""Pipeline parallelism matches a single stage; with routing, across replicas."""

import dataclasses
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxlab import config, optim, optimizers
from jaxlab.errors import ConfigError
from jaxlab.parallel.host_batch import batch_sharding
from jaxlab.parallel.mesh import make_mesh
from jaxlab.strategies.pipeline_parallel import run_pipeline
from jaxlab.train import train
from jaxlab.training.inputs import checks
from jaxlab.training.program import build_program
from tests.strategies.support.gradients import draw_state, make_batch
from tests.support import runs
from tests.support.cases import campaign
from tests.training.support.cells import Blocks

SMALL = config.GPT(layers=4, width=16, heads=2, mlp=32, vocab=64, scan=True)
SGD = optimizers.Optax("sgd", lr=0.1, warmup=0, schedule="constant", clip=None)


@pytest.mark.parametrize(("stages", "micro"), [(2, 3), (3, 1)])
def test_routed_micro_batches_alternate_between_partners(stages, micro):
    rng, partner = np.random.default_rng(0), [2, 1, 0]
    w_rsdd, x_rmbd = (
        rng.normal(size=(3, stages, 4, 4)),
        rng.normal(size=(3, micro, 2, 4)),
    )
    route = partial(jax.lax.ppermute, axis_name="r", perm=[*enumerate(partner)])
    routed = partial(run_pipeline, lambda w, x: jnp.tanh(x @ w), route=route)
    actual = jax.jit(jax.vmap(routed, axis_name="r"))(w_rsdd, x_rmbd)
    for replica, x_mbd in enumerate(x_rmbd):
        for stage in range(stages):
            owner = partner[replica] if stage % 2 else replica
            x_mbd = np.tanh(x_mbd @ w_rsdd[owner, stage])
        np.testing.assert_allclose(actual[replica], x_mbd, atol=1e-5)


def build(run, **sizes):
    shape = config.MeshShape(**{"data": 1} | sizes)
    devices = jax.devices()[: np.prod([*shape.axes().values()])]
    program = build_program(run, 64, mesh=make_mesh(shape, devices=devices))
    checks.validate(program.run, shape)
    return program


def run_steps(run, steps, **sizes):
    """Returns the weights after some steps, and the losses."""
    program, losses = build(run, **sizes), []
    with jax.set_mesh(program.mesh):
        state = draw_state(program)
        for step in range(steps):
            batch = make_batch(run.grad_accum_steps, 8, segments=True, seed=step)
            batch = batch._replace(mask_abt=np.ones_like(batch.mask_abt))
            batch = jax.device_put(batch, batch_sharding(program.mesh))
            state, metrics = program.step(state, batch)
            losses.append(np.asarray(metrics["loss"]))
    return state.params, np.array(losses)


def assert_close(actual, expected):
    jax.tree.map(partial(np.testing.assert_allclose, atol=2e-5), actual, expected)


WINDOWS = dict(window=4, pattern=("window", "full"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sizes", "model", "fields"),
    [
        (
            dict(stage=4, tensor=2),
            WINDOWS | dict(remat="block", tied=False),
            dict(grad_accum_steps=2),
        ),
        campaign(dict(stage=2, fsdp=2, tensor=2), dict(remat="block", tied=False), {}),
        campaign(dict(stage=4, data=2), WINDOWS, {}),
        campaign(dict(stage=2), {}, dict(lora=config.LoRA(2), grad_accum_steps=2)),
        campaign(dict(stage=2), dict(experts=4), {}),
    ],
)
def test_pipeline_matches_one_device(sizes, model, fields):
    run = config.Run(model=dataclasses.replace(SMALL, **model), optimizer=SGD, **fields)
    actual = run_steps(run, 3, **sizes)
    assert_close(actual, run_steps(run, 3))
    for weight in jax.tree.leaves(actual[0]["layers"]):
        assert weight.sharding.shard_shape(weight.shape)[0] == 4 // sizes["stage"]


@pytest.mark.slow
@pytest.mark.parametrize(("model", "half"), [(Blocks(), 1), campaign(SMALL, 2)])
def test_routed_stage_trains_on_the_partners_examples(model, half):
    def first_step(routing, stage):
        optimizer = config.NoLoCo(
            config.AdamW(0.1, eps=1.0, clip=None, warmup=0), routing=routing
        )
        run = config.Run(model=model, optimizer=optimizer)
        return jax.device_get(run_steps(run, 1, replica=4, stage=stage))

    expected, losses = first_step("fixed", 1)
    partner = optim.partners("round_robin", 4, seed=0, outer_round=0)
    expected["layers"] = jax.tree.map(
        lambda w: np.concatenate([w[:, :half], w[partner, half:]], axis=1),
        expected["layers"],
    )
    assert_close(first_step("round", 2), (expected, losses))


@pytest.mark.slow
@pytest.mark.parametrize(
    "model", [Blocks(), campaign(dataclasses.replace(SMALL, layers=2, vocab=320))]
)
def test_routed_run_generates_and_resumes_without_a_pipeline(tmp_path, model):
    run = runs.tiny(
        tmp_path,
        model=model,
        optimizer=config.NoLoCo(config.AdamW(1e-2, warmup=2), 2, routing="step"),
        mesh=config.MeshShape(replica=4, data=1, stage=2),
        sample=config.Sample(tokens=4),
    )
    lines = []
    train(run, lines.append)
    assert "mesh      replica 4 x stage 2" in lines and "sample:\ndef" in lines[-1]
    fixed = dataclasses.replace(run.optimizer, routing="fixed")
    plain = dict(mesh=config.MeshShape(replica=4), sample=config.Sample(tokens=0))
    train(dataclasses.replace(run, steps=8, optimizer=fixed, **plain), lines.append)
    losses = runs.losses(run.out)
    assert len(losses) == 8 and losses[7] < losses[3] < losses[0]


@pytest.mark.parametrize(
    ("fields", "sizes", "message"),
    [
        (dict(model=dataclasses.replace(SMALL, scan=False)), {}, "--model.scan"),
        ({}, dict(stage=3), "model.layers 4 is not a multiple of mesh.stage 3"),
        (dict(parallel=config.Parallel("ring")), dict(tensor=2), "no mesh.stage"),
        (dict(optimizer=config.NoLoCo(routing="step")), dict(stage=1), "stage is 1"),
    ],
)
def test_invalid_pipelines_are_rejected(fields, sizes, message):
    with pytest.raises(ConfigError, match=message):
        build(config.Run(**{"model": SMALL} | fields), **{"stage": 2} | sizes)
