"""Splash attention: values in Pallas's interpreter, and train steps lowered for TPU."""

import dataclasses
import inspect
import re
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AbstractDevice, AbstractMesh, AxisType
from jax.sharding import PartitionSpec as P

from jaxlab import config
from jaxlab.commands.overlap import abstract_batch
from jaxlab.config import MeshShape
from jaxlab.data import Batch
from jaxlab.models import kernels
from jaxlab.models.kernels import dispatch, splash
from jaxlab.parallel.mesh import AXES, make_mesh
from jaxlab.training.program import build_program
from tests.support.cases import campaign, campaign_except


def make_inputs(b, t):
    rng = np.random.default_rng(0)
    q, k, v, dout = (rng.normal(size=(b, t, h, 16)).astype("f4") for h in (4, 2, 2, 4))
    segments = np.cumsum(rng.random((b, t)) < 0.02, axis=1, dtype=np.int32)
    return q, k, v, dout, segments


def value_and_vjp(q, k, v, dout, segments, window=None, **options):
    mask = kernels.Mask(causal=True, window=window, segments_bt=segments)
    attend = partial(kernels.attention, mask=mask, **options)
    out, vjp = jax.vjp(attend, q, k, v)
    return out, *vjp(dout)


def use_interpreter(monkeypatch):
    monkeypatch.setattr(dispatch, "get_target_platform", lambda: "tpu")
    interpreted = partial(splash.attend, interpret=True)
    monkeypatch.setattr(splash, "attend", interpreted)


def compare_with_xla(monkeypatch, inputs, options, wrap=lambda f: f):
    expected = jax.jit(wrap(partial(value_and_vjp, **options)))(*inputs)
    use_interpreter(monkeypatch)
    traced = jax.jit(wrap(partial(value_and_vjp, **options))).trace(*inputs)
    assert "pallas_call" in str(traced.jaxpr)
    compiled = traced.lower().compile()
    assert not re.search(r"all-gather|all-to-all|all-reduce", compiled.as_text())
    for ours, theirs in zip(compiled(*inputs), expected, strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=1e-4, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    "t, segmented, options",
    [
        (600, True, {"window": 200, "softcap": 2.0, "scale": 0.4}),  # 2 padded blocks
        campaign(1024, False, {}),
        (128, False, {"window": 1}),
        (1100, True, {"window": 5000}),
    ],
)
def test_values_and_gradients_match_xla(monkeypatch, t, segmented, options):
    *arrays, segments = make_inputs(1, t)
    with jax.set_mesh(make_mesh(MeshShape(), devices=jax.devices()[:1])):
        compare_with_xla(
            monkeypatch, (*arrays, segments if segmented else None), options
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    "manual",
    [
        ("replica",),
        (),
        AXES,
    ],
)
def test_sharded_values_and_gradients_match_xla(monkeypatch, manual):
    rows = tuple(axis for axis in manual if axis != "tensor")
    heads = P(rows, None, "tensor" if "tensor" in manual else None)

    def wrap(function):
        specs = dict(in_specs=(*[heads] * 4, P(rows)), out_specs=heads)
        mapped = partial(jax.shard_map, axis_names=set(manual), **specs)
        return mapped(function) if manual else function

    with jax.set_mesh(make_mesh(MeshShape(replica=2, data=1, fsdp=2, tensor=2))):
        compare_with_xla(monkeypatch, make_inputs(4, 128), {}, wrap)


@pytest.mark.slow
def test_pipeline_stages_compute_only_their_own_attention(monkeypatch):
    inputs = [x.reshape(2, 2, *x.shape[1:]) for x in make_inputs(4, 128)]
    with jax.set_mesh(make_mesh(MeshShape(stage=2, data=2, tensor=2))):
        compare_with_xla(monkeypatch, inputs, {}, jax.vmap)


def tpu_mesh(names=AXES, sizes=(1, 2, 1, 2), kind=AxisType.Auto):
    device = AbstractDevice(device_kind="TPU v6 lite", num_cores=1, platform="tpu")
    return AbstractMesh(sizes, names, (kind,) * len(names), abstract_device=device)


@pytest.mark.parametrize(
    "case, uses_kernel",
    [
        ({}, True),
        ({"t": 200}, True),
        ({"t": 64}, False),
        ({"b": 3}, False),
        ({"k": 1}, False),
        ({"dtype": jnp.float16}, False),
        ({"masked": True}, False),
        ({"mesh": tpu_mesh(("x",), (2,))}, False),
        ({"mesh": tpu_mesh(kind=AxisType.Explicit)}, False),
    ],
)
def test_other_cases_fall_back_to_xla(case, uses_kernel):
    def trace(b=2, t=256, k=2, dtype=jnp.bfloat16, masked=False, mesh=None):
        q, kv = (jax.ShapeDtypeStruct((b, t, h, 64), dtype) for h in (4, k))
        mask = jax.ShapeDtypeStruct((b, t, t), bool) if masked else None
        with jax.sharding.use_abstract_mesh(mesh or tpu_mesh()):
            mask = kernels.Mask(causal=not masked, allowed_bts=mask)
            return jax.make_jaxpr(kernels.attention)(q, kv, kv, mask)

    assert ("pallas_call" in str(trace(**case))) == uses_kernel


MODEL = config.GPT(
    layers=2, width=256, heads=4, kv_heads=2, dtype="bfloat16", scan=True, remat="block"
)
GEMMA = dataclasses.replace(
    MODEL,
    window=512,
    pattern=("window", "full"),
    scales=config.Scales(attention_cap=50.0),
)
RUNS = {
    "manual": dict(mesh=MeshShape(fsdp=2, tensor=2), parallel=config.Parallel("ring")),
    "noloco_pipeline": dict(
        mesh=MeshShape(replica=2, stage=2, tensor=2), optimizer=config.NoLoCo()
    ),
    "windows": dict(mesh=MeshShape(fsdp=2, tensor=2), model=GEMMA),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", campaign_except(RUNS, "manual", "noloco_pipeline"))
def test_train_steps_lower_for_tpu_without_attention_logits(monkeypatch, name):
    monkeypatch.setattr(dispatch, "get_target_platform", lambda: "tpu")
    data = config.Data(isolate_documents=True)
    run = config.Run(
        batch_size=4, seq_len=2048, data=data, **{"model": MODEL} | RUNS[name]
    )
    program = build_program(run, 256)
    with jax.set_mesh(program.mesh):
        step = jax.jit(inspect.unwrap(program.step))  # without the CPU's options
        traced = step.trace(program.abstract, abstract_batch(program))
        text = traced.lower(lowering_platforms=("tpu",)).as_text()
    assert {*re.findall(r"splash_mha_(fwd|dq|dkv)", text)} == {"fwd", "dq", "dkv"}
    assert "2048x2048" not in text
    if "pipeline" in name:  # each stage computes only its own attention
        assert re.search(r'manual_computation.*\[\{"stage", \?\}, \{"data"', text)


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
@pytest.mark.campaign
def test_train_steps_match_those_with_xla_attention(monkeypatch, name):
    """CI runs `test_sharded_values_and_gradients_match_xla`, and lowers the steps."""
    options = {"model": MODEL} | RUNS[name]
    options["model"] = dataclasses.replace(options["model"], width=32, dtype="float32")
    run = config.Run(batch_size=4, seq_len=128, **options)
    tokens = np.random.default_rng(0).integers(256, size=(1, 4, 128), dtype=np.int32)
    batch = Batch(tokens, tokens[..., ::-1], np.ones(tokens.shape, "f4"), None)

    def step():
        program = build_program(run, 256)
        with jax.set_mesh(program.mesh):
            return jax.device_get(program.step(program.init(), batch)[1])

    expected = step()
    use_interpreter(monkeypatch)
    for metric, value in step().items():
        np.testing.assert_allclose(value, expected[metric], rtol=1e-4, err_msg=metric)
