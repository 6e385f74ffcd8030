"""Tests that `overlap` preserves values and gradients, and what `explain` reports."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P

from jaxlab.overlap import OverlapSkipped, Policy, explain, overlap
from tests.overlap.support.programs import compiled
from tests.support.cases import campaign, slow_after

RING = Policy(mode="ring")


def gather(x):
    return lax.all_gather(x, "t", axis=0, tiled=True)


def scatter(y):
    return lax.psum_scatter(y, "t", scatter_dimension=0, tiled=True)


def mlp(x, up, down, bias):
    return scatter(jax.nn.gelu(gather(x) @ up) @ down)


def transposed(x, up, down, bias):
    h = jax.nn.gelu(jnp.einsum("kn,mk->nm", up, gather(x)))
    return scatter(jnp.einsum("nm,nd->md", h, down))


def reshaped(x, up, down, bias):
    h = gather(x.reshape(-1, 2, 4)).reshape(-1, 8) @ up
    y = (jnp.tanh(h) @ down).reshape(-1, 2, 8)
    return scatter(y).reshape(-1, 8)


def flattened(x, up, down, bias):
    """Merges the batch in front of the gathered dimension, as for a 2-D matmul."""
    tokens = lax.all_gather(x.reshape(2, -1, 8), "t", axis=1, tiled=True).reshape(-1, 8)
    y = (jnp.tanh(tokens @ up) @ down).reshape(2, -1, 8)
    return lax.psum_scatter(y, "t", scatter_dimension=1, tiled=True).reshape(-1, 8)


def flattened_and_scaled(x, up, down, bias):
    tokens = lax.all_gather(x.reshape(2, -1, 8), "t", axis=1, tiled=True).reshape(-1, 8)
    y = (2 * (jnp.tanh(jnp.sin(tokens) @ up) @ down)).reshape(2, -1, 8)
    return lax.psum_scatter(y, "t", scatter_dimension=1, tiled=True).reshape(-1, 8)


def biased(x, up, down, bias):
    return scatter(jax.nn.gelu(gather(x) @ up) @ down + bias[None])


def qkv(x, up, down, bias):
    gathered = gather(x)
    q, k, v = gathered @ up, gathered @ (2 * up), gathered @ jnp.sin(up)
    return scatter((q * jax.nn.silu(k) + v) @ down) + x


def gated(x, up, down, bias):
    gathered = gather(x)
    gate, value = (
        gathered @ up + bias[None, :1],
        jnp.einsum("mk,kn->mn", gathered, up[::-1]),
    )
    return scatter((jax.nn.silu(gate) * value.astype(jnp.float32)) @ down)


def reuses_gathered(x, up, down, bias):
    gathered = gather(x)
    return scatter((gathered @ up) @ down) + gathered.sum()


def summed(x, up, down, bias):
    y = lax.psum(jax.nn.gelu(gather(x) @ up) @ down + bias[None], "t")
    return lax.dynamic_slice_in_dim(y, lax.axis_index("t") * x.shape[0], x.shape[0])


def untiled(x, up, down, bias):
    gathered = lax.all_gather(x, "t", axis=0)
    y = jax.nn.gelu(gathered @ up) @ down
    return lax.psum_scatter(y, "t", scatter_dimension=0)


def in_jit(x, up, down, bias):
    return scatter(jax.jit(lambda h: jnp.tanh(h @ up))(gather(x)) @ down)


def in_remat(x, up, down, bias):
    return jax.checkpoint(mlp)(x, up, down, bias)


def in_scan(x, up, down, bias):
    layer = jax.checkpoint(lambda x: x + mlp(x, up, down, bias))
    return lax.scan(lambda x, _: (layer(x), None), x, None, length=2)[0]


def in_cond(x, up, down, bias):
    branches = [lambda x: mlp(x, up, down, bias), lambda x: mlp(2 * x, up, down, bias)]
    return lax.switch(lax.axis_size("t") % 2, branches, x)


def in_custom_vjp(x, up, down, bias):
    @jax.custom_vjp
    def f(x, up, down):
        return mlp(x, up, down, bias)

    def backward(saved, dy):
        return jax.vjp(lambda *a: mlp(*a, bias), *saved)[1](dy)

    f.defvjp(lambda *a: (f(*a), a), backward)
    return f(x, up, down)


def scaled_matmul(x, up, down, bias):
    h = gather(x) @ up
    return scatter(2 * (h @ down))


def batched(x, up, down, bias):
    gathered = gather(x.reshape(-1, 2, 4))
    return x + jnp.einsum("mbk,nbk->mnb", gathered, x.reshape(-1, 2, 4)).sum()


def contracts_gathered(x, up, down, bias):
    gathered = gather(x)
    return x @ (gathered.T @ gathered)


def adds_gathered(x, up, down, bias):
    return scatter(jnp.tanh(gather(x) @ up) @ down + gather(x))


FUNCTIONS = [
    mlp,
    transposed,
    reshaped,
    flattened,
    flattened_and_scaled,
    biased,
    qkv,
    gated,
    reuses_gathered,
    summed,
    untiled,
    in_jit,
    in_remat,
    in_scan,
    in_cond,
    in_custom_vjp,
    scaled_matmul,
    batched,
    contracts_gathered,
    adds_gathered,
]


def on_mesh(f, size):
    mesh = jax.make_mesh(
        (size,), ("t",), axis_types=(AxisType.Auto,), devices=jax.devices()[:size]
    )
    specs = (P("t"), P(None, "t"), P("t"), P())
    return jax.shard_map(f, mesh=mesh, in_specs=specs, out_specs=P("t"))


def arguments(size):
    rng = np.random.default_rng(0)
    shapes = ((4 * size, 8), (8, 3 * size), (3 * size, 8), (8,))
    return [jnp.asarray(rng.normal(size=s) / 2, jnp.float32) for s in shapes]


def assert_close(actual, expected):
    for g, w in zip(jax.tree.leaves(actual), jax.tree.leaves(expected), strict=True):
        g, w = np.asarray(g), np.asarray(w)
        scale = float(np.abs(w).max()) + 1e-6
        np.testing.assert_allclose(g / scale, w / scale, atol=5e-6)


def with_grad(f):
    """Returns a function that computes the gradients and the output of `f`."""

    def loss(*arrays):
        y = f(*arrays)
        return jnp.sum(y**2), y

    return jax.grad(loss, (0, 1, 2), has_aux=True)


VARIANTS = qkv, gated, in_remat
"""`gated` on three devices and `in_scan` take the same paths."""
CASES = [*((f, 4) for f in FUNCTIONS if f not in VARIANTS), (gated, 3)]
MORE_CASES = [(gated, 2), (gated, 8), (reshaped, 2), (reshaped, 3), (reshaped, 8)]
MORE_CASES += [(f, 4) for f in VARIANTS]


@pytest.mark.parametrize(
    ("f", "size"),
    [*slow_after(2, CASES), *(campaign(*case) for case in MORE_CASES)],
    ids=lambda x: getattr(x, "__name__", x),
)
def test_values_and_gradients_match(f, size):
    baseline, args = on_mesh(f, size), arguments(size)
    forward = overlap(baseline, policy=RING, on_skip="error")
    expected = compiled(with_grad(baseline))(*args)
    assert_close(compiled(with_grad(forward))(*args), expected)
    around = overlap(with_grad(baseline), policy=RING, on_skip="ignore")
    assert_close(compiled(around)(*args), expected)


@pytest.mark.parametrize("f", slow_after(4, FUNCTIONS), ids=lambda f: f.__name__)
def test_no_gather_or_scatter_remains(f):
    baseline, args = on_mesh(f, 4), arguments(4)
    text = jax.jit(overlap(baseline, policy=RING)).lower(*args).as_text()
    assert "stablehlo.collective_permute" in text and "reduce_scatter" not in text
    assert ("all_gather" in text) == (f in (summed, adds_gathered))


def test_auto_keeps_the_baseline_until_tuned():
    baseline, args = on_mesh(mlp, 4), arguments(4)
    lines = []
    report = explain(baseline, *args, log=lines.append)
    assert [s.form for s in report.sites] == ["plain", "plain"]
    assert "0 of 2 collectives are overlapped" in lines[0]
    assert "unless jaxlab.overlap.tune has measured" in lines[0]
    assert_close(compiled(overlap(baseline))(*args), compiled(baseline)(*args))


def used_twice(x, up, down, bias):
    y = jnp.tanh(gather(x) @ up) @ down
    return scatter(y) + y.sum()


def squared(x, up, down, bias):
    gathered = gather(x)
    return x + jnp.einsum("mk,nk->mn", gathered, gathered).sum()


SKIPPED = {
    used_twice: "the matmul before the sum is used elsewhere too",
    squared: "the gathered array is both operands of the matmul",
}


@pytest.mark.slow
@pytest.mark.parametrize("f", SKIPPED, ids=lambda f: f.__name__)
def test_skipped_collective_is_reported_with_its_reason(f):
    baseline, args = on_mesh(f, 4), arguments(4)
    report = explain(baseline, *args, policy=RING, log=lambda text: None)
    assert any(SKIPPED[f] in s.reason for s in report.skipped)
    assert all("test_transform.py" in s.where for s in report.skipped)
    with pytest.raises(ValueError, match=SKIPPED[f]):
        overlap(baseline, policy=RING, on_skip="error")(*args)
    with pytest.warns(OverlapSkipped, match=SKIPPED[f]):
        actual = compiled(overlap(baseline, policy=RING))(*args)
    assert_close(actual, compiled(baseline)(*args))


def test_indivisible_chunks_are_reported():
    baseline, args = on_mesh(mlp, 4), arguments(4)
    policy = Policy(mode="ring", chunks=3)
    report = explain(baseline, *args, policy=policy, log=lambda text: None)
    reasons = [s.reason for s in report.skipped]
    assert reasons == ["4 rows do not divide into 3 chunks"] * 2


@pytest.mark.slow
def test_bidirectional_chunked_ring_matches():
    baseline, args = on_mesh(qkv, 4), arguments(4)
    policy = Policy(mode="bidirectional", chunks=2)
    actual = compiled(overlap(baseline, policy=policy, on_skip="error"))(*args)
    assert_close(actual, compiled(baseline)(*args))


def test_explain_without_shardings_gives_a_hint():
    lines = []
    report = explain(lambda a, b: a @ b, *arguments(1)[:2], log=lines.append)
    assert not report.sites and "no collective found" in lines[0]


@pytest.mark.parametrize(
    "f", slow_after(1, [mlp, summed, qkv]), ids=lambda f: f.__name__
)
def test_gradients_match_without_check_vma(f):
    """Differentiates inside shard_map, where a psum's cotangent is partial."""
    mesh = jax.make_mesh(
        (4,), ("t",), axis_types=(AxisType.Auto,), devices=jax.devices()[:4]
    )
    specs = (P("t"), P(None, "t"), P("t"), P())
    args = arguments(4)

    def gradient(f):
        inside = jax.grad(lambda *a: jnp.sum(f(*a) ** 2), (0, 1, 2))
        return jax.shard_map(
            inside, mesh=mesh, in_specs=specs, out_specs=specs[:3], check_vma=False
        )

    expected = compiled(gradient(f))(*args)
    assert_close(compiled(gradient(overlap(f, policy=RING)))(*args), expected)


@pytest.mark.slow
def test_unrewritten_gather_frees_its_matmul_for_the_sum():
    def f(x, up, down, bias):
        return scatter(gather(x[:, :2]) @ up[:2])

    baseline, args = on_mesh(f, 4), arguments(4)
    both = explain(baseline, *args, policy=RING, log=lambda text: None)
    assert [s.form for s in both.sites] == ["ring", "skipped"]
    assert "its matmul already overlaps an all-gather" in both.sites[1].reason
    large = Policy(mode="ring", min_bytes=4 * 16 * 2 + 1)
    kept = explain(baseline, *args, policy=large, log=lambda text: None)
    assert [s.form for s in kept.sites] == ["plain", "ring"]
    actual = compiled(overlap(baseline, policy=large))(*args)
    assert_close(actual, compiled(baseline)(*args))


def test_min_bytes_and_axes_filter_collectives():
    baseline, args = on_mesh(mlp, 4), arguments(4)
    small = Policy(mode="ring", min_bytes=10**6)
    report = explain(baseline, *args, policy=small, log=lambda text: None)
    assert [s.reason for s in report.sites] == ["smaller than min_bytes"] * 2
    other = Policy(mode="ring", axes=("other",))
    report = explain(baseline, *args, policy=other, log=lambda text: None)
    assert [s.reason for s in report.sites] == ["no ring runs along its mesh axes"] * 2


def in_custom_jvp(x, up, down, bias):
    f = jax.custom_jvp(lambda *a: mlp(*a, bias))
    f.defjvp(lambda primals, tangents: (f(*primals), tangents[0]))
    return f(x, up, down)


@pytest.mark.slow
def test_custom_jvp_is_skipped_and_reported():
    baseline, args = on_mesh(in_custom_jvp, 4), arguments(4)
    report = explain(baseline, *args, policy=RING, log=lambda text: None)
    assert [s.reason for s in report.sites] == [
        "it is inside custom_jvp_call, which is not rewritten",
        *["no ring runs along its mesh axes"] * 2,
    ]
    actual = compiled(overlap(baseline, policy=RING, on_skip="ignore"))(*args)
    assert_close(actual, compiled(baseline)(*args))


# ------------------------------------------------------------------ Pallas kernels

KERNELS = Policy(mode="pallas")


@pytest.mark.slow
@pytest.mark.parametrize(
    "f",
    [summed, *map(campaign, [mlp, transposed, reshaped, qkv, reuses_gathered])],
    ids=lambda f: f.__name__,
)
def test_pallas_values_and_gradients_match(f):
    baseline, args = on_mesh(f, 4), arguments(4)
    kernels = overlap(baseline, policy=KERNELS, on_skip="error")
    report = explain(baseline, *args, policy=KERNELS, log=lambda text: None)
    assert {s.form for s in report.rewritten} == {"pallas"}
    exposed = [s for s in report.sites if s.form != "pallas"]
    assert all("completes a ring" in s.reason for s in exposed)

    def both(f):
        return compiled(with_grad(f))(*args)

    assert_close(both(kernels), both(baseline))


def test_pallas_requires_all_axes_to_be_manual():
    mesh = jax.make_mesh((2, 4), ("d", "t"), axis_types=(AxisType.Auto,) * 2)
    specs = (P("t"), P(None, "t"), P("t"), P())
    baseline = jax.shard_map(
        mlp, mesh=mesh, in_specs=specs, out_specs=P("t"), axis_names={"t"}
    )
    report = explain(baseline, *arguments(4), policy=KERNELS, log=lambda text: None)
    assert all("mesh axes ['d'] are not manual" in s.reason for s in report.sites)
    assert len(report.skipped) == 2
