"""Tests collective matmuls against the non-overlapped baseline and float64 NumPy."""

import warnings
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P

from jaxlab.overlap import (
    OverlapSkipped,
    all_gather_matmul,
    matmul_all_reduce,
    matmul_reduce_scatter,
)
from jaxlab.overlap.analysis.hlo_collectives import collectives
from tests.overlap.support.programs import compiled
from tests.support.cases import campaign, campaign_except, each_value_once


def make_mesh(size):
    return jax.make_mesh(
        (size,), ("t",), axis_types=(AxisType.Auto,), devices=jax.devices()[:size]
    )


def plain_gather(x, w, axis_name, *, dim=0, epilogue=None, **options):
    y = jnp.matmul(lax.all_gather(x, axis_name, axis=dim, tiled=True), w, **options)
    return y if epilogue is None else epilogue(y)


def plain_scatter(x, w, axis_name, *, dim=0, epilogue=None, **options):
    y = jnp.matmul(x, w, **options)
    dim %= x.ndim
    y = lax.psum_scatter(y, axis_name, scatter_dimension=dim, tiled=True)
    return y if epilogue is None else epilogue(y)


def plain_reduce(x, w, axis_name, *, dim=0, epilogue=None, **options):
    del dim
    y = lax.psum(jnp.matmul(x, w, **options), axis_name)
    return y if epilogue is None else epilogue(y)


FORMS = {
    "gather": (all_gather_matmul, plain_gather),
    "scatter": (matmul_reduce_scatter, plain_scatter),
    "reduce": (matmul_all_reduce, plain_reduce),
}


def on_mesh(form, op, size, dim, ndim, **options):
    """Returns the loss and gradients of `op` on global x [..., k] and w [k, n]."""
    rows = [None] * ndim
    rows[dim] = "t"
    columns = P(*[None] * (ndim - 1), "t")
    rows = P(*rows)
    ins, outs = ((rows, P(None, "t")), columns)
    if form != "gather":
        ins, outs = ((columns, P("t", None)), rows if form == "scatter" else P())
    f = jax.shard_map(
        lambda x, w: op(x, w, "t", dim=dim, **options),
        mesh=make_mesh(size),
        in_specs=ins,
        out_specs=outs,
    )

    def loss(x, w, target):
        y = f(x, w)
        return jnp.sum(jnp.sin(y.astype(jnp.float32)) * target), y

    return compiled(jax.value_and_grad(loss, argnums=(0, 1), has_aux=True))


def arrays(shape, n, dtype=jnp.float32, seed=0):
    rng = np.random.default_rng(seed)
    x = rng.normal(size=shape)
    w = rng.normal(size=(shape[-1], n)) / np.sqrt(shape[-1])
    target = rng.normal(size=(*shape[:-1], n))
    return [jnp.asarray(a, dtype) for a in (x, w)] + [jnp.asarray(target, jnp.float32)]


ALL_OPTIONS = dict(chunks=2, bidirectional=True, epilogue=jax.nn.gelu)
RINGS = [
    (4, ALL_OPTIONS),
    (3, dict(bidirectional=True)),
    (2, {}),
    (4, dict(chunks=2)),
    (2, dict(chunks=2)),
    (8, {}),
    (8, dict(bidirectional=True, epilogue=jax.nn.gelu)),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "size", "options"),
    campaign_except(
        [(form, *ring) for ring in RINGS for form in FORMS],
        *((form, 4, ALL_OPTIONS) for form in FORMS),
        ("gather", 2, {}),
        ("scatter", 3, dict(bidirectional=True)),
    ),
)
def test_matches_the_baseline_and_float64(form, size, options):
    op, baseline = FORMS[form]
    x, w, target = arrays((size * 4, size * 3), size * 5)
    (_, y), grads = on_mesh(form, op, size, 0, 2, **options)(x, w, target)
    same = {"epilogue": options.get("epilogue")}
    (_, expected), expected_grads = on_mesh(form, baseline, size, 0, 2, **same)(
        x, w, target
    )
    np.testing.assert_allclose(y, expected, rtol=1e-5, atol=2e-6)
    for a, b in zip(grads, expected_grads, strict=True):
        np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-5)
    if not same["epilogue"]:
        exact = np.asarray(x, np.float64) @ np.asarray(w, np.float64)
        np.testing.assert_allclose(y, exact, rtol=1e-5, atol=5e-6)
        cotangent = np.cos(exact) * np.asarray(target, np.float64)
        np.testing.assert_allclose(grads[0], cotangent @ np.asarray(w).T, atol=2e-5)
        np.testing.assert_allclose(grads[1], np.asarray(x).T @ cotangent, atol=5e-5)


@pytest.mark.slow
@pytest.mark.parametrize(("form", "dim"), each_value_once(FORMS, [-2, 1, 0]))
def test_any_dimension_but_the_last_can_be_sharded(form, dim):
    op, baseline = FORMS[form]
    x, w, target = arrays((4, 8, 12), 16)
    (_, y), grads = on_mesh(form, op, 4, dim, 3)(x, w, target)
    (_, expected), expected_grads = on_mesh(form, baseline, 4, dim, 3)(x, w, target)
    np.testing.assert_allclose(y, expected, rtol=1e-5, atol=2e-6)
    jax.tree.map(partial(np.testing.assert_allclose, atol=1e-5), grads, expected_grads)


@pytest.mark.slow
@pytest.mark.parametrize("form", campaign_except(FORMS, "gather", "scatter"))
def test_bfloat16_accumulates_in_the_preferred_dtype(form):
    op, baseline = FORMS[form]
    x, w, target = arrays((32, 64), 32, jnp.bfloat16)
    wide = dict(preferred_element_type=jnp.float32)
    (_, y), grads = on_mesh(form, op, 4, 0, 2, **wide)(x, w, target)
    (_, expected), _ = on_mesh(form, baseline, 4, 0, 2, **wide)(x, w, target)
    assert y.dtype == jnp.float32 and grads[0].dtype == jnp.bfloat16
    np.testing.assert_allclose(y, expected, rtol=1e-5, atol=1e-5)
    (_, narrow), _ = on_mesh(form, op, 4, 0, 2)(x, w, target)
    assert narrow.dtype == jnp.bfloat16
    np.testing.assert_allclose(narrow.astype(jnp.float32), expected, atol=0.06)


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_rings_use_only_permutes_in_both_passes(form):
    size, num_chunks = 4, 2
    op, _ = FORMS[form]
    x, w, target = arrays((32, 16), 24)
    step = on_mesh(form, op, size, 0, 2, bidirectional=True)
    text = step.lower(x, w, target).compile().as_text()
    ops = collectives(text)
    if form == "reduce":  # its second half is an exposed all-gather
        assert [c.kind for c in ops if c.kind == "all-gather"] == ["all-gather"]
        ops = [c for c in ops if c.kind != "all-gather"]
    permutes = [c for c in ops if c.kind == "collective-permute"]
    # Only the scalar loss is all-reduced.
    assert {c.kind for c in ops} - {"all-reduce"} == {"collective-permute"}
    assert all(c.bytes <= 4 for c in ops if c.kind == "all-reduce")
    per_ring = num_chunks * (size - 1)
    # One ring forward and one backward. Without remat, XLA may reuse some of the
    # forward
    # permutes for the backward regathering of x.
    extra = per_ring if form == "gather" else 0
    minimum = per_ring if form == "reduce" else 2 * per_ring
    assert minimum <= len(permutes) <= minimum + extra


def gather_grad(ws, target, wrapper=lambda f: f, **options):
    """Returns the gradient function of matmuls that share one gathered x."""

    def local(x, *ws):
        return all_gather_matmul(x, ws, "t", **options)

    f = jax.shard_map(
        wrapper(local),
        mesh=make_mesh(4),
        in_specs=(P("t"), *(P(None, "t") for _ in ws)),
        out_specs=P(None, "t"),
    )

    def loss(x, *ws):
        return sum(jnp.sum(jnp.sin(y) * target) for y in jax.tree.leaves(f(x, *ws)))

    return jax.grad(loss, argnums=tuple(range(len(ws) + 1)))


def count(f, substring, *arrays):
    """Counts a substring in the jaxpr of `f`, without its jit wrapper."""
    f = f.__wrapped__ if hasattr(f, "lower") else f
    return str(jax.make_jaxpr(f)(*arrays)).count(substring)


EPILOGUES = [
    dict(epilogue=lambda a, b: (a * b, jnp.tanh(b)), bidirectional=True, chunks=2),
    dict(epilogue=None),
    dict(epilogue=lambda a, b: jax.nn.gelu(a) * b),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "wrapper", "limit"),
    each_value_once(EPILOGUES, [lambda f: f, jax.checkpoint], [0, 2**25]),
)
def test_saved_gathered_input_is_not_regathered(monkeypatch, wrapper, limit, options):
    # The limit selects blockwise sums or a single matmul.
    monkeypatch.setattr(
        "jaxlab.overlap.collective_matmul.ring.MAX_BLOCKWISE_GRAD_BYTES", limit
    )
    x, w, target = arrays((16, 8), 12)
    v = arrays((16, 8), 12, seed=1)[1]
    baseline = options["epilogue"] or (lambda *outputs: outputs)

    def loss(x, *ws):
        outputs = jax.tree.leaves(baseline(*(x @ w for w in ws)))
        return sum(jnp.sum(jnp.sin(y) * target) for y in outputs)

    expected = compiled(jax.grad(loss, argnums=(0, 1, 2)))(x, w, v)
    counts = []
    for save in (False, True):
        step = gather_grad((w, v), target, wrapper, save_gathered=save, **options)
        actual = compiled(step)(x, w, v)
        jax.tree.map(partial(np.testing.assert_allclose, atol=2e-5), actual, expected)
        counts.append(count(step, "ppermute[", x, w, v))
    once = 6 if options.get("bidirectional") else 3
    # Without an epilogue, remat reruns the ring only to recover the gathered x.
    again = wrapper is jax.checkpoint and options["epilogue"] is None
    assert counts[0] - counts[1] == (0 if again else once)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "options"),
    each_value_once(["gather", "scatter"], [{}, dict(chunks=2, bidirectional=True)]),
)
def test_large_weight_gradients_use_a_single_matmul(monkeypatch, form, options):
    x, w, target = arrays((32, 16), 24)
    step = partial(on_mesh, form, FORMS[form][0], 4, 0, 2, **options)
    expected = step()(x, w, target)
    monkeypatch.setattr(
        "jaxlab.overlap.collective_matmul.ring.MAX_BLOCKWISE_GRAD_BYTES", 0
    )
    single_matmul = step()
    num_matmuls = count(single_matmul, "dot_general[", x, w, target)
    monkeypatch.undo()
    assert num_matmuls < count(step(), "dot_general[", x, w, target)
    actual = single_matmul(x, w, target)
    jax.tree.map(partial(np.testing.assert_allclose, atol=2e-5), actual, expected)


@pytest.mark.campaign
@pytest.mark.slow
def test_bfloat16_weight_gradients_accumulate_in_float32():
    """They are as accurate as the baseline's matmul, which rounds once.

    CI runs `test_bfloat16_weight_gradients_are_rounded_once`.
    """
    x, w, target = arrays((512, 16), 16, jnp.bfloat16)
    exact = [a.astype(jnp.float32) for a in (x, w)]
    (_, _), (_, expected) = on_mesh("scatter", plain_scatter, 8, 0, 2)(*exact, target)
    errors = []
    for op in FORMS["scatter"]:
        f = on_mesh("scatter", op, 8, 0, 2)
        (_, _), (_, dw) = f(x, w, target)
        errors.append(float(jnp.abs(dw.astype(jnp.float32) - expected).max()))
    assert errors[0] <= 1.5 * errors[1] + 1e-6


@pytest.mark.slow
@pytest.mark.parametrize("bidirectional", [True, campaign(False)])
def test_gradients_through_gathered_input_and_epilogue_bias(bidirectional):
    x, w, target = arrays((16, 8), 12)
    bias = jnp.linspace(-1, 1, 12)

    def run(op_gathers):
        def local(x, w, b):
            def activate(p):
                return jnp.where(p > b[None], jnp.tanh(p + b[None]), jnp.sin(b)[None])

            if op_gathers:
                y, gathered = all_gather_matmul(
                    x,
                    w,
                    "t",
                    epilogue=activate,
                    return_gathered=True,
                    bidirectional=bidirectional,
                )
            else:
                gathered = lax.all_gather(x, "t", axis=0, tiled=True)
                y = activate(gathered @ w)
            return y, y * jnp.sum(gathered**2, axis=-1, keepdims=True)

        f = jax.shard_map(
            local,
            mesh=make_mesh(4),
            in_specs=(P("t"), P(None, "t"), P("t")),
            out_specs=(P(None, "t"), P(None, "t")),
        )

        def loss(x, w, b):
            y, z = f(x, w, b)
            return jnp.sum((y + z) * target)

        return compiled(jax.grad(loss, argnums=(0, 1, 2)))(x, w, bias)

    jax.tree.map(
        partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-4), run(True), run(False)
    )


@pytest.mark.slow
@pytest.mark.parametrize("wrapper", [jax.checkpoint, campaign(lambda f: f)])
def test_under_remat_and_scan(wrapper):
    weights = jnp.asarray(
        np.random.default_rng(0).normal(size=(3, 2, 8, 8)) / 3, jnp.float32
    )
    x = jnp.asarray(np.random.default_rng(1).normal(size=(16, 8)), jnp.float32)

    def run(gather, scatter):
        @wrapper
        def layer(x, pair):
            hidden = jax.nn.relu(gather(x, pair[0], "t"))
            return x + scatter(hidden, pair[1].T, "t"), None

        f = jax.shard_map(
            lambda x, w: lax.scan(layer, x, w)[0],
            mesh=make_mesh(4),
            in_specs=(P("t"), P(None, None, None, "t")),
            out_specs=P("t"),
        )
        return compiled(jax.grad(lambda x, w: jnp.sum(jnp.sin(f(x, w))), (0, 1)))(
            x, weights
        )

    ours = run(all_gather_matmul, matmul_reduce_scatter)
    expected = run(plain_gather, plain_scatter)
    jax.tree.map(partial(np.testing.assert_allclose, atol=1e-5), ours, expected)


@pytest.mark.campaign
@pytest.mark.slow
def test_large_ring_uses_a_loop_and_matches(monkeypatch):
    """CI runs looped rings in `test_each_backward_path_is_exact`."""
    x, w, target = arrays((16, 8), 16)
    for form, (op, _) in FORMS.items():
        expected = on_mesh(form, op, 8, 0, 2)(x, w, target)
        with monkeypatch.context() as patch:
            patch.setattr("jaxlab.overlap.collective_matmul.permute.MAX_UNROLLED", 4)
            looped = on_mesh(form, op, 8, 0, 2).lower(x, w, target).compile()
        assert " while(" in looped.as_text()
        actual = looped(x, w, target)
        jax.tree.map(partial(np.testing.assert_allclose, atol=1e-5), actual, expected)


@pytest.mark.slow
def test_indivisible_shapes_fall_back_with_a_warning():
    x, w, target = arrays((12, 8), 16)
    with pytest.warns(OverlapSkipped, match="3 rows of x do not divide into 2 chunks"):
        (_, y), _ = on_mesh("gather", all_gather_matmul, 4, 0, 2, chunks=2)(
            x, w, target
        )
    np.testing.assert_allclose(y, x @ w, atol=1e-5)
    with pytest.warns(OverlapSkipped, match="3 rows of a block do not divide into 2"):
        (_, y), _ = on_mesh(
            "scatter", matmul_reduce_scatter, 4, 0, 2, bidirectional=True
        )(x, w, target)
    np.testing.assert_allclose(y, x @ w, atol=1e-5)
    with warnings.catch_warnings():
        warnings.simplefilter("error")  # one device has nothing to overlap
        on_mesh("gather", all_gather_matmul, 1, 0, 2, chunks=5)(x[:10], w, target[:10])


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda x, w: all_gather_matmul(x, w, "t", dim=1), "dim is 1"),
        (lambda x, w: all_gather_matmul(x, w, "t", dim=5), "dim is 5"),
        (lambda x, w: all_gather_matmul(x, w.T, "t"), r"must be \[\.\.\., k\] and"),
        (lambda x, w: all_gather_matmul(x, w, "t", chunks=0), "chunks is 0"),
        (lambda x, w: matmul_reduce_scatter(x[:3], w, "t"), "do not divide among 4"),
        (lambda x, w: matmul_reduce_scatter(x, w, "other"), "'other' is not bound"),
    ],
)
def test_invalid_arguments_raise(call, message):
    f = jax.shard_map(
        call, mesh=make_mesh(4), in_specs=(P(), P()), out_specs=P(), check_vma=False
    )
    with pytest.raises(ValueError, match=message):
        jax.eval_shape(f, jnp.ones((8, 8)), jnp.ones((8, 4)))
