"""Loss and gradient of rows that share prefixes equal those of each row alone."""

import dataclasses
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab import config, core, data
from jaxlab.core import chunked_loss
from jaxlab.core.model import VariablesApply
from jaxlab.models import kernels
from jaxlab.models.kernels import cudnn
from jaxlab.parallel.host_batch import local_rows, put_batch
from jaxlab.parallel.mesh import make_partial_mesh
from jaxlab.training.program import build_program
from tests.data.support.rows import VOCAB, draw_rows, write_tokens
from tests.support.cases import each_value_once

LENGTH = 96
ROWS = 8
BETA = 0.7
SIZES = config.GPT(layers=2, width=16, heads=2, mlp=32, vocab=VOCAB)
MODELS = {
    "full": SIZES,
    "window": dataclasses.replace(SIZES, window=5),
    "scanned mix": dataclasses.replace(
        SIZES, window=11, pattern=("window", "full"), scan=True, remat="dots"
    ),
}


def make_batch(rows, pairs, share=True):
    """Returns one batch with all rows; a pair's reference is its index / 10."""
    ids, flags = write_tokens(rows, pairs)
    options = dict(flags=flags, eos=0, share_prefixes=share, overlong="drop")
    [batch] = data.eval_batches(ids, length=LENGTH, batch=ROWS, **options)
    if not pairs:
        return batch
    reference = batch.targets_abt.pairs.astype(np.float32) / 10
    return batch._replace(targets_abt=batch.targets_abt._replace(reference=reference))


@functools.cache
def build_twin(sizes, pairs):
    """Returns the loss and gradient of rows that each have a sequence of their own."""
    apply = sizes.build(VOCAB).apply

    def loss(params, ids_bt, mask_bt):
        logits = apply(params, ids_bt[:, :-1])
        nll_bt = optax.softmax_cross_entropy_with_integer_labels(logits, ids_bt[:, 1:])
        nll_b = (nll_bt * mask_bt[:, 1:]).sum(axis=1)
        if not pairs:
            return nll_b.sum() / mask_bt[:, 1:].sum()
        margin = BETA * (nll_b[1::2] - nll_b[::2] - jnp.arange(len(nll_b) // 2) / 10)
        return -jax.nn.log_sigmoid(margin).mean()

    return jax.jit(jax.value_and_grad(loss))


def run_twin(sizes, params, rows, pairs):
    ids_bt = np.zeros((len(rows), 70), np.int32)
    mask_bt = np.zeros(ids_bt.shape, np.float32)
    for b, (prompt, answer) in enumerate(rows):
        ids_bt[b, : len(prompt + answer)] = prompt + answer
        mask_bt[b, len(prompt) : len(prompt + answer)] = 1
    return build_twin(sizes, pairs)(params, ids_bt, mask_bt)


@functools.cache
def build_gradient(sizes):
    model = sizes.build(VOCAB)
    apply = VariablesApply(model)
    gradient = functools.partial(core.mean_gradient, apply=apply, dpo_beta=BETA)
    return jax.jit(gradient), jax.jit(model.init)(jax.random.key(0))


def assert_close(actual, expected):
    for x, y in zip(jax.tree.leaves(actual), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(x, y, atol=2e-5 * np.abs(y).max(), rtol=1e-4)


@pytest.mark.parametrize(
    "name, pairs",
    [
        ("window", False),
        ("window", True),
        pytest.param("full", False, marks=pytest.mark.slow),
        pytest.param("scanned mix", True, marks=pytest.mark.slow),
    ],
)
@given(seed=st.integers(0, 10**6), size=st.integers(2, 20))
@settings(max_examples=10, deadline=None)
def test_sharing_changes_neither_loss_nor_gradient(name, pairs, seed, size):
    rows = draw_rows(seed, ROWS, size, pairs)
    gradient, params = build_gradient(MODELS[name])
    expected = run_twin(MODELS[name], params, rows, pairs)
    assert_close(gradient(params, make_batch(rows, pairs))[::-1], expected)


@pytest.mark.slow
@pytest.mark.parametrize("share", [True, False])
def test_dpo_in_chunks_equals_the_formula(monkeypatch, share):
    monkeypatch.setattr(chunked_loss, "CPU_UNCHUNKED_BYTES", 0)
    monkeypatch.setattr(chunked_loss, "CPU_CHUNK_TOKENS", 4)
    rows = draw_rows(1, ROWS, 10, pairs=True)
    gradient, params = build_gradient.__wrapped__(SIZES)
    actual = gradient(params, make_batch(rows, True, share))
    assert_close(actual[::-1], run_twin(SIZES, params, rows, True))


def test_the_gpu_kernel_gets_the_same_mask():
    tree = jax.tree.map(lambda x: x[0], make_batch(draw_rows(0, 8), False).segments_abt)
    q, k, v = jax.random.normal(jax.random.key(0), (3, ROWS, LENGTH, 2, 8))
    mask = kernels.Mask(causal=True, window=5, segments_bt=tree)
    flash = cudnn.attend(
        q, k, v, mask, scale=1.0, softcap=None, flash=jax.nn.dot_product_attention
    )
    assert_close(flash, kernels.attention(q, k, v, mask, scale=1.0))


LAYOUTS = {
    "fsdp": (dict(data=2, fsdp=2), "off"),
    "tensor": (dict(data=2, tensor=2), "off"),
    "rings": (dict(data=1, fsdp=2, tensor=2), "ring"),
    "pipeline": (dict(data=2, stage=2), "off"),
}


@pytest.mark.slow
@pytest.mark.parametrize("layout, pairs", each_value_once(LAYOUTS, [True, False]))
def test_each_layout_takes_the_twins_step(monkeypatch, layout, pairs):
    monkeypatch.setattr(chunked_loss, "CPU_UNCHUNKED_BYTES", 0)
    shape, overlap = LAYOUTS[layout]
    sizes = MODELS["scanned mix"]
    run = config.Run(
        model=sizes,
        batch_size=ROWS,
        seq_len=LENGTH,
        dpo_beta=BETA,
        optimizer=config.Optax("sgd", lr=1.0, schedule="constant", warmup=0, clip=None),
        parallel=config.Parallel(overlap=overlap),
    )
    mesh = make_partial_mesh(config.MeshShape(**shape), jax.devices())
    program = build_program(run, VOCAB, mesh=mesh)
    for seed in range(3):
        rows = draw_rows(seed, ROWS, pairs=pairs)
        batch = put_batch(mesh, make_batch(rows, pairs), ROWS, local_rows(mesh, ROWS))
        with jax.set_mesh(mesh):
            state = program.init()
            before = jax.tree.map(np.array, state.params)
            state, metrics = program.step(state, batch)
        loss, gradient = run_twin(sizes, before, rows, pairs)
        assert_close(metrics["loss"], loss)
        after = jax.tree.map(np.subtract, before, gradient)
        assert_close(state.params, after)
