"""Tensor parallelism with manual collectives matches a single device."""

import dataclasses
import re
from functools import cache, partial
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

from jaxlab import config
from jaxlab.core.loss import cross_entropy
from jaxlab.errors import ConfigError
from jaxlab.models import gpt, gpt_sizes
from jaxlab.parallel import collectives
from jaxlab.parallel.host_batch import local_rows, put_batch
from jaxlab.parallel.xla_options import step_compiler_options
from jaxlab.strategies.overlap_choice import list_modes
from jaxlab.train import train
from jaxlab.training.inputs import checks
from jaxlab.training.program import build_program
from tests.strategies.support.gradients import (
    SMALL,
    close,
    draw_state,
    make_batch,
    manual_gradient,
    mesh_of,
    on_one_device,
    weights,
)
from tests.support import runs
from tests.support.cases import campaign, campaign_except
from tests.training.support.cells import Blocks
from tests.training.support.programs import MODEL

ALL = dict(data=2, fsdp=2, tensor=2)
CASES = {
    "2": (dict(tensor=2), dict(remat="dots", head_dim=6), {}),
    "8-accumulate": (dict(tensor=8), {}, dict(a=3)),
    "4-gelu-untied-qk_norm-scan-block": (
        dict(tensor=4),
        dict(
            activation="gelu",
            tied=False,
            qk_norm=True,
            kv_heads=4,
            scan=True,
            remat="block",
        ),
        dict(segments=True),
    ),
    "2x2x2-gqa-accumulate-segments": (
        ALL,
        dict(layers=1, kv_heads=2, qk_norm=True, head_dim=6, remat="dots"),
        dict(a=2, segments=True),
    ),
    "2x2x2-scan-block": (ALL, dict(scan=True, remat="block", tied=False), {}),
    "2x2x2-scan-dots": (ALL, dict(scan=True, remat="dots"), dict(segments=True)),
    "replica": (dict(replica=2, fsdp=2, tensor=2), dict(activation="gelu"), {}),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "case",
    campaign_except(
        CASES, "4-gelu-untied-qk_norm-scan-block", "2x2x2-gqa-accumulate-segments"
    ),
)
def test_loss_and_gradient_match_one_device(case):
    sizes, fields, rows = CASES[case]
    model = config.resolve_model(dataclasses.replace(SMALL, **fields), 64)
    params, batch = weights(model), make_batch(**rows)
    actual = manual_gradient(model, mesh_of(**sizes), z_loss=1e-3)(params, batch)
    close(actual, on_one_device(model, z_loss=1e-3)(params, batch), 2e-5)


@pytest.mark.slow
def test_model_family_features_work_with_manual_collectives():
    fields = dict(
        activation="geglu",
        biases=("qkv", "out", "mlp"),
        norms="both",
        pattern=("window", "no_rope"),
        window=5,
        scales=gpt_sizes.Scales(3.0, 0.5, 0.3, 4.0, 2.0, 5.0),
    )
    model = config.resolve_model(dataclasses.replace(SMALL, **fields), 64)
    params, batch = weights(model), make_batch()
    actual = manual_gradient(model, mesh_of(fsdp=2, tensor=2))(params, batch)
    close(actual, on_one_device(model)(params, batch), 2e-5)

    norm_over_heads = dataclasses.replace(SMALL, qk_norm=True, qk_norm_over="heads")
    with pytest.raises(ConfigError, match="model.qk_norm_over heads needs all heads"):
        norm_over_heads.build(64).apply_manual(2)


@pytest.mark.slow
@pytest.mark.campaign
def test_bfloat16_is_as_close_to_float32_as_on_one_device():
    """CI runs `test_loss_and_gradient_match_one_device`, in float32."""
    exact = config.resolve_model(dataclasses.replace(SMALL, scan=True), 64)
    model = dataclasses.replace(exact, dtype="bfloat16", remat="dots")
    params, batch = weights(exact), make_batch()
    expected = on_one_device(exact)(params, batch)
    single_device = on_one_device(model)(params, batch)
    sharded = manual_gradient(model, mesh_of(**ALL))(params, batch)

    def distance(actual):
        flat, exact = (
            np.concatenate([x.ravel() for x in jax.tree.leaves(jax.device_get(tree))])
            for tree in (actual[0], expected[0])
        )
        return np.linalg.norm(flat - exact) / np.linalg.norm(exact)

    assert distance(sharded) < 1.3 * distance(single_device) < 0.1
    np.testing.assert_allclose(sharded[1], expected[1], rtol=2e-3)


@pytest.mark.parametrize("scale", [1.0, 300.0])
def test_cross_entropy_over_a_sharded_vocabulary(scale):
    rng = np.random.default_rng(0)
    logits = jnp.asarray(rng.normal(size=(3, 5, 64)) * scale, jnp.float32)
    targets = jnp.asarray(rng.integers(0, 64, (3, 5)), jnp.int32)

    def total(logits, targets, by_hand=False):
        nll, log_z = cross_entropy(logits, targets, by_hand)
        return jnp.sum(nll + 0.1 * jnp.sin(log_z)), (nll, log_z)

    grad_fn = jax.value_and_grad(total, has_aux=True)
    sharded = P(None, None, "tensor")
    mapped = jax.shard_map(
        partial(grad_fn, by_hand=True),
        mesh=mesh_of(tensor=8),
        in_specs=(sharded, P()),
        out_specs=(P(), sharded),
    )
    jax.tree.map(
        partial(np.testing.assert_allclose, rtol=2e-6, atol=2e-6 * scale),
        jax.jit(mapped)(logits, targets),
        jax.jit(grad_fn)(logits, targets),
    )


def test_embedding_lookup_in_a_sharded_table():
    table = jnp.arange(48.0).reshape(16, 3)
    tokens = jnp.asarray(np.random.default_rng(0).integers(0, 16, (2, 8)), jnp.int32)
    lookup = jax.shard_map(
        partial(collectives.embed_tokens, manual=True),
        mesh=mesh_of(tensor=4),
        in_specs=(P("tensor"), P()),
        out_specs=P(None, "tensor"),
    )
    np.testing.assert_array_equal(jax.jit(lookup)(table, tokens), table[tokens])


# -------------------------------------------------------------- the program


def build(overlap, mesh, **fields):
    run = config.Run(
        model=config.GPT(layers=1, width=32, heads=4, mlp=64, vocab=320),
        batch_size=16,
        seq_len=16,
        steps=6,
        optimizer=config.AdamW(lr=1e-2, warmup=2),
        mesh=config.MeshShape(**mesh),
        parallel=config.Parallel(overlap),
    )
    return build_program(dataclasses.replace(run, **fields), 320)


def training_curve(program, steps=6):
    """Returns the loss, gradient norm and weight norm of each step."""
    values, run = [], program.run
    rows = run.batch_size // run.grad_accum_steps
    with jax.set_mesh(program.mesh):
        state = draw_state(program)
        for seed in range(steps):
            batch = make_batch(run.grad_accum_steps, rows, run.seq_len, seed=seed)
            local = local_rows(program.mesh, rows)
            state, scalars = program.step(
                state, put_batch(program.mesh, batch, rows, local)
            )
            values.append(jax.device_get(scalars))
    same = jax.tree.map(
        lambda x, a: x.sharding.is_equivalent_to(a.sharding, x.ndim),
        state,
        program.abstract,
    )
    assert all(jax.tree.leaves(same))
    return values


GOSSIP = config.NoLoCo(inner=config.AdamW(lr=1e-2, warmup=2), inner_steps=2)
PROGRAMS = {
    "adamw": (ALL, dict(grad_accum_steps=2, ema=0.9, z_loss=1e-3)),
    "noloco": (
        dict(replica=2, data=1, fsdp=2, tensor=2),
        dict(optimizer=GOSSIP, grad_accum_steps=2, on_nonfinite="skip", z_loss=1e-3),
    ),
}


@cache
def compute_plain_curve(case):
    mesh, fields = PROGRAMS[case]
    return training_curve(build("plain", mesh, **fields))


@pytest.mark.slow
@pytest.mark.parametrize("case", campaign_except(PROGRAMS, "noloco"))
def test_manual_collectives_match_the_partitioner(case):
    mesh, fields = PROGRAMS[case]
    actual = compute_plain_curve(case)
    expected = training_curve(build("off", mesh, **fields))
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-4), actual, expected)


@pytest.mark.slow
def test_collectives_are_visible_in_the_jaxpr():
    """Sub-layers all-gather and reduce-scatter once; head and embedding do one each."""
    model = config.resolve_model(SMALL, 64)
    per_device_model = gpt.GPT(gpt.per_device_config(model, 4), by_hand=True)
    params, specs = weights(model), collectives.param_specs(gpt.param_axis_names(model))
    mapped = collectives.shard_map_over_mesh(
        lambda params, tokens: per_device_model.apply({"params": params}, tokens[0]),
        specs,
        P(("replica", "data", "fsdp"), None, "tensor"),
        mesh_of(tensor=4, data=2),
    )
    tokens = jax.ShapeDtypeStruct((1, 4, 16), jnp.int32)
    text = str(jax.make_jaxpr(mapped)(params, tokens))
    actual = re.findall(r"= (all_gather|reduce_scatter|psum_scatter|psum\w*)\[", text)
    assert sorted(actual) == ["all_gather"] * 5 + ["reduce_scatter"] * 5
    # The matmuls are top-level, not inside calls that a transformation cannot inspect.
    assert len(re.findall(r"= dot_general\[", text)) >= 7 * 2 + 1


@pytest.mark.slow
def test_batch_is_not_replicated():
    """Next to automatic axes, XLA would replicate the batch on all devices."""
    plain = build("plain", ALL)
    with jax.set_mesh(plain.mesh):
        batch = put_batch(plain.mesh, make_batch(b=16), 16, np.arange(16))
        text = plain.step.lower(plain.abstract, batch).compile().as_text()
    gathered = set(re.findall(r"= (f32\[\S+?\])\S* all-gather\(", text))
    assert "f32[4,16,32]" in gathered  # batch / (data x fsdp), sequence, width
    assert "f32[16,16,32]" not in text and "f32[16,8,32]" not in text


@pytest.mark.slow
def test_ring_overlap_matches_plain_collectives():
    """Also with independent replicas, and FSDP within each."""
    mesh, fields = PROGRAMS["noloco"]
    ring = build("ring", mesh, **fields)
    expected = compute_plain_curve("noloco")[:4]
    near = partial(np.testing.assert_allclose, rtol=1e-5)
    jax.tree.map(near, training_curve(ring, 4), expected)
    assert ring.overlap_report is not None
    with jax.set_mesh(ring.mesh):
        report = ring.overlap_report()
    assert len(report.rewritten) >= 4 * ring.run.model.layers
    assert not report.skipped


LORA = config.LoRA(rank=2)
TWO_LAYERS = config.GPT(layers=2, width=32, heads=4, mlp=64, vocab=320)
FINE_TUNING = {
    "lora": dict(lora=LORA),
    "int8-tokens-untied-scan": dict(
        lora=LORA,
        frozen_dtype="int8",
        trainable_tokens=(3, 60, 200),
        model=dataclasses.replace(TWO_LAYERS, tied=False, scan=True, remat="block"),
    ),
    "embedding-and-experts": dict(
        lora=config.LoRA(rank=2, target_modules="embedding|mlp/(up|down)"),
        model=dataclasses.replace(TWO_LAYERS, layers=1, experts=2, experts_per_token=1),
    ),
    "frozen-noloco": dict(trainable="layer_1/(mlp|attention/q)", optimizer=GOSSIP),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "case",
    campaign_except(FINE_TUNING, "int8-tokens-untied-scan"),
)
def test_rings_fine_tune_as_the_partitioner_does(case):
    fields = FINE_TUNING[case]
    mesh = dict(replica=2, data=1, fsdp=2, tensor=2) if "optimizer" in fields else ALL
    fields = {"model": TWO_LAYERS} | fields
    ring = build("ring", mesh, **fields)
    expected = training_curve(build("off", mesh, **fields), 4)
    near = partial(np.testing.assert_allclose, rtol=1e-4)
    jax.tree.map(near, training_curve(ring, 4), expected)
    assert ring.overlap_report is not None
    with jax.set_mesh(ring.mesh):
        report = ring.overlap_report()
    if not ring.run.model.experts:
        assert sum(site.times for site in report.rewritten) == 4 * 2 + 1
        assert not report.skipped


@pytest.mark.slow
def test_overlap_is_a_no_op_without_tensor_parallelism(tmp_path):
    lines = []
    run = runs.tiny(tmp_path, parallel=config.Parallel("ring"))
    train(run, lines.append)
    assert "tensor    one device: parallel.overlap ring has nothing to do" in lines


@pytest.mark.slow
@pytest.mark.parametrize("model", [Blocks(), campaign(MODEL)])
def test_run_with_manual_collectives_resumes_without_them(tmp_path, model):
    """Evaluation, samples and checkpoints do not depend on the collectives."""
    lines = []
    run = runs.tiny(
        tmp_path,
        model=model,
        steps=2,
        mesh=config.MeshShape(fsdp=2, tensor=2),
        parallel=config.Parallel("plain"),
        sample=config.Sample(tokens=4),
    )
    run = dataclasses.replace(
        run, data=dataclasses.replace(run.data, isolate_documents=True)
    )
    train(run, lines.append)
    assert any(line.startswith("tensor    manual collectives, not") for line in lines)
    off = dataclasses.replace(run, parallel=config.Parallel(), steps=4)
    assert int(train(off, lines.append).step) == 4
    assert any("restored from step 2" in line for line in lines)
    rows = runs.metrics(run.out)
    assert rows[4]["eval/loss"] < rows[2]["eval/loss"]


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (dict(seq_len=30), ["seq_len 30", "mesh.tensor 4", "overlap ring", "off"]),
        (dict(model=config.GPT(width=48, heads=6, vocab=64)), ["heads 6"]),
        (dict(model=dataclasses.replace(SMALL, kv_heads=2)), ["kv_heads 2"]),
        (dict(model=dataclasses.replace(SMALL, mlp=66)), ["mlp 66", "mesh.tensor 4"]),
        (dict(model=dataclasses.replace(SMALL, vocab=66)), ["vocab 66"]),
    ],
)
def test_indivisible_sizes_are_rejected(change, words):
    run = config.Run(model=SMALL, parallel=config.Parallel("ring"))
    run = dataclasses.replace(run, **change)
    run = dataclasses.replace(run, model=config.resolve_model(run.model, 64))
    with pytest.raises(ConfigError) as caught:
        checks.validate(run, config.MeshShape(data=1, tensor=4))
    assert all(word in str(caught.value) for word in words)
    off = dataclasses.replace(run, parallel=config.Parallel())
    if "seq_len" in change:
        checks.validate(off, config.MeshShape(data=1, tensor=4))


@pytest.mark.slow
@pytest.mark.parametrize("platform", ["cpu", "gpu", "tpu"])
def test_best_leaves_collectives_to_xla_unless_it_was_tuned(platform):
    model = config.resolve_model(SMALL, 64).build(64)
    devices = np.array([mock.Mock(platform=platform, device_kind="")] * 2)
    shape = {"data": 1, "fsdp": 1, "tensor": 2}
    mesh = mock.Mock(jax.sharding.Mesh, shape=shape, size=2, devices=devices)
    arguments, best = (model, mesh, 32, False), config.Parallel(microbatches=3)
    assert best.resolve(*arguments) == config.Parallel("off", 3)
    assert best.resolve(*arguments, "ring") == config.Parallel("ring", 3)
    assert config.Parallel("plain").resolve(*arguments, "ring").overlap == "plain"
    has_options = bool(step_compiler_options("maxtext", mesh))
    assert ("maxtext" in list_modes(mesh)) == has_options == (platform != "cpu")
    differ = step_compiler_options("xla", mesh) != step_compiler_options("off", mesh)
    assert ("xla" in list_modes(mesh)) == differ == (platform == "gpu")


def test_program_keeps_overlap_best_in_its_config():
    """The saved config keeps `best`, since it may resume on other hardware."""
    program = build_program(config.Run(model=SMALL), 64)
    assert program.run.parallel == config.Parallel("best")


@pytest.mark.slow
def test_overlap_flag_is_parsed(tmp_path):
    run = config.Run(model=SMALL)
    config.save(run, tmp_path / "x.json")
    actual = config.parse([str(tmp_path / "x.json"), "--parallel.overlap", "auto"])
    assert actual == dataclasses.replace(run, parallel=config.Parallel("auto"))
    with pytest.raises(ConfigError, match="bidirectional"):
        config.parse([str(tmp_path / "x.json"), "--parallel.overlap", "rings"])
