"""The training step against NumPy, and its invariances."""

import dataclasses
from functools import cache, partial

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab import _compat, config, optim
from jaxlab.core.loss import cross_entropy
from jaxlab.core.state import init_state
from jaxlab.core.step import eval_step, mean_gradient, split_micro_batches, train_step
from jaxlab.data import Batch
from jaxlab.models import gpt
from jaxlab.parallel.mesh import make_mesh
from jaxlab.strategies.base import DataParallel
from jaxlab.training import program as programs
from jaxlab.training import run_info
from tests.support.cases import campaign

MODEL = config.resolve_model(
    config.GPT(layers=1, width=16, heads=2, kv_heads=2, vocab=64, mlp=32), 64
)


def make_batch(seed=0, a=1, b=4, t=8, masked=0.3):
    rng = np.random.default_rng(seed)
    random_tokens = lambda: rng.integers(0, 64, (a, b, t), dtype=np.int32)  # noqa: E731
    mask = (rng.random((a, b, t)) > masked).astype(np.float32)
    return jax.tree.map(
        jnp.asarray, Batch(random_tokens(), random_tokens(), mask, None)
    )


@pytest.fixture(scope="module")
def params():
    return jax.jit(partial(gpt.init_params, MODEL))(jax.random.key(0))


apply = jax.jit(gpt.GPT(MODEL).apply)
gradient = jax.jit(partial(mean_gradient, apply=apply), static_argnames="z_loss")


@settings(max_examples=15)
@given(seed=st.integers(0, 2**31), scale=st.floats(0.01, 300), rows=st.integers(1, 5))
def test_cross_entropy_equals_numpy(seed, scale, rows):
    rng = np.random.default_rng(seed)
    logits = (rng.normal(size=(rows, 3, 17)) * scale).astype(np.float32)
    targets = rng.integers(0, 17, (rows, 3), dtype=np.int32)
    nll, log_z = jax.jit(cross_entropy)(logits, targets)
    exact = logits.astype(np.float64)
    top = exact.max(-1, keepdims=True)
    expected_z = np.log(np.exp(exact - top).sum(-1)) + top[..., 0]
    expected = expected_z - np.take_along_axis(exact, targets[..., None], -1)[..., 0]
    np.testing.assert_allclose(log_z, expected_z, rtol=1e-6, atol=1e-5)
    np.testing.assert_allclose(nll, expected, rtol=1e-5, atol=2e-6 * scale + 1e-6)


@pytest.mark.slow
def test_loss_is_the_mean_over_unmasked_targets_of_all_micro_batches(params):
    batch = make_batch(a=2)
    _, loss = gradient(params, batch)
    logits = [apply({"params": params}, x) for x in batch.inputs_abt]
    log_p = np.asarray(jax.nn.log_softmax(np.stack(logits).astype(np.float64)))
    nll = -np.take_along_axis(log_p, batch.targets_abt[..., None], -1)[..., 0]
    expected = (nll * batch.mask_abt).sum() / batch.mask_abt.sum()
    np.testing.assert_allclose(loss, expected, rtol=1e-5)


@pytest.mark.slow
def test_masked_targets_have_no_gradient(params):
    batch = make_batch()
    other = jnp.where(batch.mask_abt > 0, batch.targets_abt, 0)
    expected, _ = gradient(params, batch, z_loss=0.1)
    actual, _ = gradient(params, batch._replace(targets_abt=other), z_loss=0.1)
    chex.assert_trees_all_equal(expected, actual)


@pytest.mark.parametrize("count", [4, campaign(2)])
def test_accumulation_does_not_change_the_gradient(params, count):
    batch = make_batch(b=8)
    micro_batches = jax.tree.map(lambda x: x.reshape(count, 8 // count, -1), batch)
    accumulated, loss = gradient(params, micro_batches, z_loss=1e-3)
    full_batch, expected = gradient(params, batch, z_loss=1e-3)
    np.testing.assert_allclose(loss, expected, rtol=1e-6)
    chex.assert_trees_all_close(accumulated, full_batch, rtol=2e-4, atol=1e-6)


@pytest.mark.slow
def test_z_loss_changes_the_gradient_but_not_the_reported_loss(params):
    batch = make_batch(masked=0.0)

    def objective(p):
        logits = apply({"params": p}, batch.inputs_abt[0])
        nll, log_z = cross_entropy(logits, jnp.asarray(batch.targets_abt[0]))
        return jnp.mean(nll + 0.1 * log_z**2)

    actual, loss = gradient(params, batch, z_loss=0.1)
    expected = jax.jit(jax.grad(objective))(params)
    chex.assert_trees_all_close(actual, expected, rtol=1e-3, atol=1e-6)
    assert float(loss) < float(objective(params))


def run_program(params, batch, devices, **fields):
    """Returns the metrics of a run's first step, and its evaluation sums before it."""
    run = config.Run(model=MODEL, batch_size=8, grad_accum_steps=2, seq_len=8, **fields)
    mesh = make_mesh(run.mesh, devices=jax.devices()[:devices])
    program = programs.build_program(run, 64, mesh=mesh)
    params, batch = jax.device_get((params, batch))
    with jax.set_mesh(mesh):
        sums = program.evaluate(params, batch) if devices == 1 else None
        return program.step(program.from_params(params), batch)[1], sums


TWO_REPLICAS = {"mesh": config.MeshShape(replica=2), "optimizer": config.NoLoCo()}
MANUAL = {"mesh": config.MeshShape(tensor=2), "parallel": config.Parallel("plain")}
BOTH = TWO_REPLICAS | MANUAL | {"mesh": config.MeshShape(replica=2, tensor=2)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("devices", "fields"),
    [(1, {}), campaign(2, TWO_REPLICAS), (4, BOTH), campaign(2, MANUAL)],
)
def test_step_counts_tokens_in_the_loss_and_correct_ones(
    params, monkeypatch, devices, fields
):
    monkeypatch.setattr(programs, "CPU_MICRO_BATCH_TOKENS", 16)
    batch = jax.device_get(make_batch(a=2))
    logits = np.stack([apply({"params": params}, x) for x in batch.inputs_abt])
    best = logits.argmax(-1).astype(np.int32)
    targets = np.where(batch.inputs_abt % 2, best, batch.targets_abt)
    mask = batch.mask_abt * (np.arange(4) > 1)[None, :, None]  # two rows of padding
    batch = batch._replace(targets_abt=targets, mask_abt=mask)
    metrics, sums = run_program(params, batch, devices, **fields)
    assert np.sum(metrics["tokens"]) == batch.mask_abt.sum()
    assert np.sum(metrics["correct"]) == (batch.mask_abt * (targets == best)).sum() > 0
    if sums is not None:  # one device, which splits the micro-batches further
        expected, loss = gradient(params, batch)
        np.testing.assert_allclose(metrics["loss"], loss, rtol=1e-5)
        norm = np.sqrt(sum(np.square(g).sum() for g in jax.tree.leaves(expected)))
        np.testing.assert_allclose(metrics["grad_norm"], norm, rtol=1e-5)
        whole = jax.jit(partial(eval_step, apply=apply))(params, batch)
        np.testing.assert_allclose(sums, whole, rtol=1e-5)


@pytest.mark.slow
def test_equal_logits_predict_nothing():
    def uniform(variables, tokens, segments_bt=None):
        return variables["params"] * jnp.ones((*tokens.shape, 64))

    counted = partial(mean_gradient, apply=uniform, with_counts=True)
    assert jax.jit(counted)(3.0, make_batch())[2]["correct"] == 0


@pytest.mark.slow
def test_custom_strategy_receives_only_gradient_and_loss():
    class Strategy(DataParallel):
        def make_step(self, gradient, shapes, manual, **options):
            def step(state, batch):
                _, loss = gradient(state.params, batch)
                return state, {"loss": loss}

            return step

    class Optimizer(config.AdamW):
        def replicas(self, tx, mesh, seed, saved):
            return Strategy(tx)

    program = programs.build_program(config.Run(model=MODEL, optimizer=Optimizer()), 64)
    _, metrics = jax.eval_shape(program.step, program.abstract, make_batch(b=8))
    assert list(metrics) == ["loss"]


@pytest.mark.parametrize(
    ("rows", "tokens", "size"),
    [(6, 8, 1), (6, 9, 2), (6, 25, 6), (5, 16, 5), (1, 1, 1)],
)
def test_micro_batches_split_evenly(rows, tokens, size):
    inputs = np.arange(2 * rows * 8).reshape(2, rows, 8)
    split = split_micro_batches(Batch(inputs, inputs, inputs, None), tokens)
    np.testing.assert_array_equal(split.mask_abt, inputs.reshape(-1, size, 8))


def test_embedding_gradient_is_summed_in_float32():
    model = dataclasses.replace(MODEL, dtype="bfloat16")
    tokens = jnp.zeros((4, 256), jnp.int32)  # in bfloat16, 256 + 1 is 256

    def total(table):
        return gpt.embed(model, {"embedding": table}, tokens).astype(jnp.float32).sum()

    function, table = jax.jit(jax.grad(total)), np.ones((64, 16), np.float32)
    np.testing.assert_array_equal(function(table)[0], 1024)


def adamw_in_numpy(params, gradients, lrs, b1, b2, eps, decay, clip):
    """arXiv 1711.05101, algorithm 2, after clipping by the global norm; float64."""
    w = {k: np.asarray(v, np.float64) for k, v in params.items()}
    m = {k: np.zeros_like(v) for k, v in w.items()}
    v = {k: np.zeros_like(x) for k, x in w.items()}
    for t, (gradient, lr) in enumerate(zip(gradients, lrs, strict=True), 1):
        norm = np.sqrt(
            sum((np.asarray(g, np.float64) ** 2).sum() for g in gradient.values())
        )
        for k in w:
            g = np.asarray(gradient[k], np.float64) * min(1, clip / norm)
            m[k] = b1 * m[k] + (1 - b1) * g
            v[k] = b2 * v[k] + (1 - b2) * g * g
            step = m[k] / (1 - b1**t) / (np.sqrt(v[k] / (1 - b2**t)) + eps)
            w[k] = w[k] - lr * (step + (0 if k == "scale" else decay) * w[k])
    return w


def test_optimizer_equals_numpy_with_schedule_clip_and_mask():
    rng = np.random.default_rng(0)
    shapes = {"kernel": (5, 3), "scale": (3,)}
    w = {k: rng.normal(size=s).astype(np.float32) for k, s in shapes.items()}
    gradients = [
        {k: rng.normal(size=s).astype(np.float32) for k, s in shapes.items()}
        for _ in range(12)
    ]
    rate = optim.learning_rate(0.1, 12, warmup=3)
    tx = optim.adamw(rate, weight_decay=0.2, clip=0.5)
    params, state = w, tx.init(w)
    for g in gradients:
        updates, state = tx.update(g, state, params)
        params = optax.apply_updates(params, updates)
    expected = adamw_in_numpy(
        w, gradients, [float(rate(i)) for i in range(12)], 0.9, 0.95, 1e-8, 0.2, 0.5
    )
    for k in w:
        np.testing.assert_allclose(params[k], expected[k], rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("kind", ["cosine", "wsd", "constant"])
@given(steps=st.integers(1, 400), warmup=st.integers(0, 500))
@settings(max_examples=25)
def test_schedules_equal_their_formulas(kind, steps, warmup):
    rate = optim.learning_rate(
        2.0, steps, schedule=kind, warmup=warmup, decay_fraction=0.25, end_factor=0.1
    )
    warmup = min(warmup, steps)
    rest, tail = max(steps - warmup, 1), max(int(steps * 0.25), 1)
    for step in {0, warmup // 2, warmup, (warmup + steps) // 2, steps - 1, steps}:
        if step < warmup:
            expected = 2.0 * (step + 1) / (warmup + 1)
        elif kind == "constant":
            expected = 2.0
        elif kind == "cosine":
            progress = min((step - warmup) / rest, 1)
            expected = 2.0 * (0.1 + 0.9 * (1 + np.cos(np.pi * progress)) / 2)
        else:
            progress = np.clip((step - warmup - max(rest - tail, 0)) / tail, 0, 1)
            expected = 2.0 * (1 - 0.9 * progress)
        np.testing.assert_allclose(float(rate(step)), expected, rtol=2e-5, atol=1e-6)


@cache
def make_step(jit, **options):
    step = partial(train_step, gradient=gradient, tx=optim.adamw(1e-2), **options)
    return jax.jit(step) if jit else step


def run_steps(params, batches, jit=True, **options):
    tx = optim.adamw(1e-2)
    step = make_step(jit, **options)
    state = init_state(params, tx, options.get("ema") is not None)
    for batch in batches:
        state, metrics = step(state, batch)
    return state, metrics


@pytest.mark.slow
def test_jit_equals_eager(params):
    batches = [make_batch(i) for i in range(2)]
    jit_state, metrics = run_steps(params, batches, ema=0.9)
    eager_state, eager_metrics = run_steps(params, batches, jit=False, ema=0.9)
    close = partial(np.testing.assert_allclose, rtol=2e-3, atol=2e-5)
    jax.tree.map(close, (jit_state, metrics), (eager_state, eager_metrics))


@pytest.mark.slow
def test_eagerly_created_state_can_be_donated(params):
    tx = optim.adamw(1e-2)
    state = init_state(jax.tree.map(jnp.copy, params), tx, True)
    jax.jit(lambda state: state, donate_argnums=0)(state)
    assert state.step.is_deleted() and state.skipped.is_deleted()


@pytest.mark.slow
def test_ema_without_warmup_is_the_weighted_mean_of_the_weights(params):
    tx = optim.adamw(1e-2)
    state = init_state(params, tx, True)
    average = jax.tree.map(np.float64, params)
    for i in range(3):
        state, _ = train_step(
            state, make_batch(i), gradient=gradient, tx=tx, ema=0.75, ema_warmup=False
        )
        average = jax.tree.map(
            lambda a, p: 0.75 * a + 0.25 * np.float64(p), average, state.params
        )
    jax.tree.map(
        partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-7), state.ema, average
    )


def with_nan_mask(batch):
    return batch._replace(mask_abt=batch.mask_abt * np.float32(np.nan))


def test_stop_freezes_the_state_before_the_bad_step(params):
    good, _ = run_steps(params, [make_batch(0)])
    stuck, metrics = run_steps(
        params, [make_batch(0), with_nan_mask(make_batch(1)), make_batch(2)]
    )
    assert not np.isfinite(metrics["loss"]) or metrics["finite"]
    assert int(stuck.step) == 1 and int(stuck.skipped) > 0
    chex.assert_trees_all_equal(stuck.params, good.params)
    chex.assert_trees_all_equal(stuck.opt_state, good.opt_state)


@pytest.mark.slow
def test_skip_drops_only_the_bad_step(params):
    state, metrics = run_steps(
        params,
        [make_batch(0), with_nan_mask(make_batch(1)), make_batch(2)],
        on_nonfinite="skip",
    )
    good, _ = run_steps(params, [make_batch(0), make_batch(2)], on_nonfinite="skip")
    assert (int(state.step), int(state.skipped), int(metrics["skipped"])) == (3, 1, 1)
    assert bool(metrics["finite"])
    chex.assert_trees_all_equal(state.params, good.params)


@pytest.mark.slow
def test_evaluation_sums_can_be_added(params):
    batch, evaluate = make_batch(b=6), jax.jit(partial(eval_step, apply=apply))
    nll, count = evaluate(params, batch)
    parts = [jax.tree.map(lambda x, i=i: x[:, i : i + 2], batch) for i in (0, 2, 4)]
    sums = [evaluate(params, part) for part in parts]
    np.testing.assert_allclose(sum(n for n, _ in sums), nll, rtol=1e-5)
    assert sum(float(c) for _, c in sums) == float(count) == batch.mask_abt.sum()


def test_evaluation_in_pieces_skips_only_those_without_targets():
    tokens_abt = np.zeros((1, 3, 2), np.int32)
    mask_abt = np.array([[[1, 1], [1, 0], [0, 0]]], np.float32)
    batch = Batch(tokens_abt, tokens_abt, mask_abt, None)

    def apply_uniform(params, tokens_bt, *_, **__):
        return jnp.zeros((*tokens_bt.shape, 4))

    nll, count = jax.jit(partial(eval_step, apply=apply_uniform, tokens=2))({}, batch)
    assert count == 3
    np.testing.assert_allclose(nll, 3 * np.log(4), rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize(
    ("cpu", "gains"),
    [
        ("GenuineIntel avx2 avx512f", ["float32", "bfloat16"]),
        ("AuthenticAMD avx2", ["float32"]),
        ("AuthenticAMD avx2 avx512f", []),
        ("", []),
    ],
)
def test_compiler_options_depend_on_the_cpu_and_respect_xla_flags(
    monkeypatch, cpu, gains, dtype
):
    """Options that this XLA rejects would fail to compile here."""
    get_options = _compat.cpu_compiler_options.__wrapped__
    monkeypatch.setattr(_compat, "_read_cpuinfo", lambda: cpu)
    monkeypatch.delenv("XLA_FLAGS", raising=False)
    options = get_options(dtype)
    assert bool(options) == (dtype in gains)
    assert get_options(dtype, few_rows=True)
    x = jnp.arange(6.0).reshape(2, 3)
    actual = jax.jit(lambda x: x @ x.T, compiler_options=options)(x)
    np.testing.assert_allclose(actual, [[5, 14], [14, 50]])
    monkeypatch.setenv("XLA_FLAGS", "--xla_cpu_experimental_ynn_fusion_type=dot")
    assert get_options(dtype) == {}


@pytest.mark.parametrize(
    ("cpu", "version", "uses_onednn", "reason"),
    [
        ("GenuineIntel sse2 avx512f", (0, 12, 1), False, "neither AMX"),
        ("GenuineIntel sse2 avx512f amx_bf16", (0, 12, 1), True, None),
        ("GenuineIntel sse2 avx512f amx_bf16", (0, 10, 2), True, "0.12 does"),
        ("AuthenticAMD sse2 avx2", (0, 12, 1), False, "neither AMX"),
        ("asimd bf16", (0, 12, 1), False, None),
    ],
)
def test_bfloat16_without_instructions_avoids_onednn_and_is_reported(
    monkeypatch, cpu, version, uses_onednn, reason
):
    monkeypatch.setattr(_compat, "_read_cpuinfo", lambda: cpu)
    monkeypatch.delenv("XLA_FLAGS", raising=False)
    options = _compat.cpu_compiler_options.__wrapped__("bfloat16", few_rows=True)
    assert any("onednn" in name for name in options) == uses_onednn
    monkeypatch.setattr(jax, "__version_info__", version)
    device = jax.devices()[0]
    lines = list(run_info._format_slow_dtype("bfloat16", device))
    assert [reason in line for line in lines] == ([True] if reason else [])
    assert not list(run_info._format_slow_dtype("float32", device))
