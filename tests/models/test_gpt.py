"""The transformer: a float64 reference, invariants and kernels.

The reference follows the papers' equations, head by head and position by position, and
shares only the parameters with the model.
"""

import dataclasses

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab import config
from jaxlab.core import state
from jaxlab.models import gpt, kernels, kv_cache
from tests.models.support.gpt import MODELS, SMALL, forward, make_model, tokens
from tests.support.cases import slow_after

# ------------------------------------------------------- float64 reference


def reference_frequency(model, pair):
    w = model.rope_theta ** (-2 * pair / model.head_dim)
    s = model.rope_scaling
    if s is None:
        return w
    wavelength = 2 * np.pi / w
    if wavelength < s.original_length / s.high_freq_factor:
        return w
    if wavelength > s.original_length / s.low_freq_factor:
        return w / s.factor
    smooth = (s.original_length / wavelength - s.low_freq_factor) / (
        s.high_freq_factor - s.low_freq_factor
    )
    return (1 - smooth) * w / s.factor + smooth * w


def reference_logits(model, params, tokens_t):
    """Returns the logits of one sequence, float64[t, v]."""
    p = jax.tree.map(lambda x: np.asarray(x, np.float64), params)
    layers = [p[f"layer_{i}"] for i in range(model.layers)] if not model.scan else [
        jax.tree.map(lambda x, i=i: x[i], p["layers"]) for i in range(model.layers)
    ]  # fmt: skip

    def norm(x, scale):
        return x / np.sqrt(np.mean(x**2, -1, keepdims=True) + model.norm_eps) * scale

    def rope(x, position):
        """Multiplies each pair (i, i + e/2), as a complex number, by exp(i angle)."""
        half = model.head_dim // 2
        pairs = x[:half] + 1j * x[half:]
        angles = np.array(
            [position * reference_frequency(model, i) for i in range(half)]
        )
        rotated = pairs * np.exp(1j * angles)
        return np.concatenate([rotated.real, rotated.imag])

    def attention(x_td, w):
        e, out = model.head_dim, np.zeros((len(x_td), model.heads * model.head_dim))

        def head(name, t, h):
            x = (x_td[t] @ w[name]["kernel"])[h * e : (h + 1) * e]
            if name != "v":
                if model.qk_norm:
                    x = norm(x, w[f"{name}_norm"]["scale"])
                x = rope(x, t)
            return x

        for h in range(model.heads):
            shared = h * model.kv_heads // model.heads
            for t in range(len(x_td)):
                q = head("q", t, h)
                keys = [head("k", s, shared) for s in range(t + 1)]
                weights = np.exp([q @ k / np.sqrt(e) for k in keys])
                values = [head("v", s, shared) for s in range(t + 1)]
                out[t, h * e : (h + 1) * e] = weights / weights.sum() @ values
        return out @ w["out"]["kernel"]

    def mlp(x, w):
        up = x @ w["up"]["kernel"]
        if model.activation == "swiglu":
            gate = x @ w["gate"]["kernel"]
            hidden = gate / (1 + np.exp(-gate)) * up
        else:
            cubic = np.sqrt(2 / np.pi) * (up + 0.044715 * up**3)
            hidden = 0.5 * up * (1 + np.tanh(cubic))
        return hidden @ w["down"]["kernel"]

    x_td = p["embedding"][tokens_t]
    for w in layers:
        x_td = x_td + attention(
            norm(x_td, w["attention_norm"]["scale"]), w["attention"]
        )
        x_td = x_td + mlp(norm(x_td, w["mlp_norm"]["scale"]), w["mlp"])
    x_td = norm(x_td, p["norm"]["scale"])
    return x_td @ (p["embedding"].T if model.tied else p["output"])


@pytest.mark.parametrize("name", slow_after(2, MODELS))
def test_logits_match_float64_reference(name):
    model, params = make_model(MODELS[name])
    x = tokens(2, 9)
    got = forward(model)({"params": params}, x)
    assert got.dtype == jnp.float32
    expected = np.stack([reference_logits(model, params, row) for row in x])
    np.testing.assert_allclose(got, expected, rtol=2e-5, atol=2e-5)


@pytest.mark.slow
def test_bfloat16_computes_in_bfloat16_and_stays_close():
    model, params = make_model(SMALL)
    x = tokens(2, 9)
    low = dataclasses.replace(model, dtype="bfloat16")
    text = forward(low).lower({"params": params}, x).as_text()
    matmuls = [row for row in text.splitlines() if "dot_general" in row]
    assert len(matmuls) == 2 * 9 + 1  # per layer 7 kernels + 2 in attention; output
    operands = [row.split(":")[-1].split("->")[0] for row in matmuls]
    assert all(row.count("bf16") == 2 for row in operands)
    got, expected = (forward(m)({"params": params}, x) for m in (low, model))
    assert got.dtype == jnp.float32
    np.testing.assert_allclose(
        got, expected, atol=0.05 * float(jnp.abs(expected).max())
    )


# -------------------------------------------------------------- properties


def test_attention_is_causal():
    model, params = make_model(SMALL)
    x = tokens(2, 9)
    changed = x.copy()
    changed[:, 5] = (x[:, 5] + 1) % 32
    before, after = (forward(model)({"params": params}, y) for y in (x, changed))
    np.testing.assert_array_equal(before[:, :5], after[:, :5])
    assert (np.abs(before - after)[:, 5:].max(-1) > 1e-4).all()


def test_segments_match_separate_sequences():
    model, params = make_model(SMALL)
    apply = forward(model)
    alone = tokens(2, 9)  # pack 4 tokens of the first sequence and 5 of the second
    packed = np.tile(np.concatenate([alone[0, :4], alone[1, :5]]), (2, 1))
    segments = np.tile(np.repeat([1, 2], (4, 5)), (2, 1)).astype(np.int32)
    together = apply({"params": params}, packed, segments_bt=segments)
    expected = apply({"params": params}, alone)
    expected = np.concatenate([expected[0, :4], expected[1, :5]])
    # Not bit-exact: RoPE positions continue across the boundary.
    np.testing.assert_allclose(together[0], expected, rtol=1e-4, atol=1e-5)
    leaking = apply({"params": params}, packed)
    assert np.abs(leaking[0] - expected)[4:].max() > 1e-2


@pytest.mark.slow
def test_logits_depend_only_on_relative_positions():
    model, params = make_model(SMALL)
    x, later = tokens(2, 9), np.tile(np.arange(9, dtype=np.int32) + 50, (2, 1))
    at_zero = forward(model)({"params": params}, x)
    shifted = forward(model)({"params": params}, x, positions_bt=later)
    np.testing.assert_allclose(at_zero, shifted, rtol=1e-4, atol=1e-5)


def loss_and_gradient(model):
    def loss(params, x):
        logits = gpt.GPT(model).apply({"params": params}, x)
        return jnp.mean(jnp.sin(logits))

    return jax.jit(jax.value_and_grad(loss))


def stack(tree):
    """Stacks the parameters of unrolled layers for `scan`."""
    rest = {k: v for k, v in tree.items() if not k.startswith("layer_")}
    layers = [tree[f"layer_{i}"] for i in range(len(tree) - len(rest))]
    return rest | {"layers": jax.tree.map(lambda *x: np.stack(x), *layers)}


@pytest.mark.slow
def test_scan_with_mixed_attention_kinds_matches_unrolled():
    """Each scanned layer has its own window and RoPE, as when unrolled."""
    kinds = dict(
        pattern=("window", "no_rope", "full"), window=3, window_rope_theta=50.0
    )
    model, params = make_model(dataclasses.replace(SMALL, layers=4, **kinds))
    x = tokens(2, 9)
    value, gradient = loss_and_gradient(model)(params, x)
    scanned = dataclasses.replace(model, scan=True, remat="dots")
    got = loss_and_gradient(scanned)(stack(params), x)
    chex.assert_trees_all_close(got, (value, stack(gradient)), rtol=1e-4, atol=1e-6)
    # The same with a KV cache.
    expected = forward(model)({"params": params}, x)
    positions = np.tile(np.arange(9), (2, 1))
    stacked = kv_cache.empty_cache(scanned, 2, 12)
    for cache in stacked, kv_cache.empty_sampling_cache(model, 2, 12):
        for start in range(0, 9, 3):
            chunk = slice(start, start + 3)
            got, cache = forward(scanned)(
                {"params": stack(params)},
                x[:, chunk],
                positions_bt=positions[:, chunk],
                cache=cache,
            )
            np.testing.assert_allclose(got, expected[:, chunk], rtol=1e-4, atol=1e-5)


@pytest.mark.slow
def test_scan_and_remat_preserve_loss_and_gradients():
    model, params = make_model(SMALL)
    x = tokens(2, 9)
    value, gradient = loss_and_gradient(model)(params, x)

    def check(changes, params, expected):
        other = dataclasses.replace(model, **changes)
        got = loss_and_gradient(other)(params, x)
        chex.assert_trees_all_close(got, (value, expected), rtol=1e-4, atol=1e-6)

    check({"remat": "dots"}, params, gradient)
    check({"remat": "block", "scan": True}, stack(params), stack(gradient))


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_every_parameter_axis_has_a_name(name):
    model = config.resolve_model(MODELS[name], 32)
    shapes = jax.eval_shape(lambda: gpt.init_params(model, jax.random.key(0)))
    names = gpt.param_axis_names(model)
    jax.tree.map(lambda x, n: (len(x.shape), len(n)), shapes, names)
    flat = jax.tree.leaves(shapes)
    tuples = jax.tree.leaves(names, is_leaf=lambda n: isinstance(n, tuple))
    assert [len(x.shape) for x in flat] == [len(n) for n in tuples]
    assert state.parameter_count(shapes) == sum(x.size for x in flat)


@pytest.mark.slow
def test_init_differs_by_layer_and_scales_residual_branches():
    model = config.GPT(layers=4, width=64, heads=4, vocab=32, scan=True)
    model = config.resolve_model(model, 32)
    layers = jax.jit(gpt.init_params, static_argnums=0)(model, jax.random.key(0))[
        "layers"
    ]
    up, down = layers["mlp"]["up"]["kernel"], layers["mlp"]["down"]["kernel"]
    assert np.abs(up[0] - up[1]).max() > 1e-2
    assert np.std(up) == pytest.approx(64**-0.5, rel=0.05)
    assert np.std(down) == pytest.approx((2 * 4 * model.mlp) ** -0.5, rel=0.05)


# ----------------------------------------------------------------- kernels


def normal(shape, dtype, seed=0):
    return jnp.asarray(np.random.default_rng(seed).normal(size=shape), dtype)


def tree_close(got, expected, tolerance):
    for a, b in zip(got, expected, strict=True):
        assert a.dtype == b.dtype and a.shape == b.shape
        a, b = np.asarray(a, np.float32), np.asarray(b, np.float32)
        np.testing.assert_allclose(a, b, atol=tolerance * np.abs(b).max())


def value_and_vjp(function, *args):
    def run(*args):
        out, vjp = jax.vjp(function, *args)
        return out, *vjp(jnp.cos(out))

    return jax.jit(run)(*args)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_matmul_vjp_matches_jax(dtype):
    x, w = normal((2, 5, 8), dtype), normal((8, 12), dtype)
    got, expected = (
        value_and_vjp(lambda x, w, p=p: kernels.matmul(x, w, p), x, w)
        for p in (False, True)
    )
    tree_close(got, expected, 1e-6 if dtype == "float32" else 0.02)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rows", "d", "f", "padded"),
    [(16, 8, 1024, True), (16, 1024, 8, True), (2, 8, 1024, False)],
)
def test_cache_aliasing_padding_preserves_results(rows, d, f, padded):
    x, w = normal((2, rows, d), "float32"), normal((d, f), "float32") / d
    assert ("1040" in str(jax.make_jaxpr(kernels.matmul)(x, w))) == padded
    got, expected = (value_and_vjp(f, x, w) for f in (kernels.matmul, jnp.matmul))
    tree_close(got, expected, 1e-5)


@pytest.mark.slow
@settings(max_examples=25)
@given(
    positions=st.lists(st.integers(0, 9), min_size=4, max_size=4),
    segments=st.none() | st.lists(st.integers(0, 2), min_size=4, max_size=4),
)
def test_causal_mask_entry_by_entry(positions, segments):
    slots = np.arange(4) if segments is not None else np.arange(6)
    got = kernels.causal_mask(jnp.array([positions]), jnp.array(slots)[None])
    if segments is not None:
        positions = range(4)
        mask = kernels.Mask(causal=True, segments_bt=jnp.array([segments]))
        got = mask.to_dense(jnp.arange(4), 4)
    for t in range(4):
        for s in range(len(slots)):
            same = segments is None or segments[t] == segments[s]
            assert got[0, t, s] == (slots[s] <= positions[t] and same)
