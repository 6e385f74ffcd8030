"""Attention: each kernel's padding, masks and offsets against the formula in NumPy."""

import dataclasses
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxlab.config import MeshShape
from jaxlab.data import PrefixTree
from jaxlab.models import kernels
from jaxlab.models.kernels import Mask, cudnn, dispatch, mosaic, plain, verification
from jaxlab.parallel import make_mesh
from tests.support.cases import slow_after

SCALE = 0.3
KINDS = ("packed", "decode", "causal", "tree", "prefill", "padded", "full", "dense")


def draw_case(kind, t, e=12, window=None, b=2, seed=0):
    """Returns q, k and v, a mask, and the same mask as bool[b, t, s], made by loops."""
    rng = np.random.default_rng(seed)
    s = t + 9 if kind in ("decode", "prefill") else t
    t = 1 if kind == "decode" else t
    ids = np.cumsum(rng.random((b, s)) < 4 / s, axis=1, dtype=np.int32)
    if kind == "many":
        ids = np.tile(np.arange(s, dtype=np.int32) // 2, (b, 1))
    if kind == "repeated":
        ids = np.tile(np.arange(s, dtype=np.int32) // 3 % 2, (b, 1))
    lengths = rng.integers(t if kind == "prefill" else 1, s + 1, b).astype(np.int32)
    # Two rows share the first third of a tree's sequence, and each has another third.
    index = np.tile(np.arange(s, dtype=np.int32), (b, 1))
    third = s // 3
    positions = np.where(index < 2 * third, index, index - third)
    stops = np.where(index // max(third, 1) == 1, 2 * third, s).astype(np.int32)
    random = (rng.random((b, t, s)) < 0.5) | np.eye(t, s, dtype=bool)

    def is_allowed(row, i, j):
        query = lengths[row] - t + i if kind in ("decode", "prefill") else i
        if kind in ("padded", "full", "dense"):
            return {"padded": j < lengths[row], "dense": random[row, i, j]}.get(kind, 1)
        if kind == "tree":
            is_near = positions[row, i] - positions[row, j] < (window or s)
            return j <= i < stops[row, j] and is_near
        is_own = kind in ("causal", "decode", "prefill") or ids[row, i] == ids[row, j]
        return is_own and 0 <= query - j < (window or s)

    dense = np.array([is_allowed(*x) for x in np.ndindex(b, t, s)], bool)
    dense = dense.reshape(b, t, s)
    causal = Mask(causal=True, window=window)
    mask = {
        "causal": causal,
        "tree": dataclasses.replace(causal, segments_bt=PrefixTree(positions, stops)),
        "decode": Mask(key_lengths_b=lengths, allowed_bts=window and dense),
        "prefill": Mask(key_lengths_b=lengths, allowed_bts=dense),
        "padded": Mask(key_lengths_b=lengths),
        "full": Mask(),
        "dense": Mask(allowed_bts=dense),
    }.get(kind, dataclasses.replace(causal, segments_bt=ids))
    shapes = (b, t, 4, e), (b, s, 2, e), (b, s, 2, e)
    return [rng.normal(size=shape).astype(np.float32) for shape in shapes], mask, dense


def attend_in_numpy(q, k, v, dense, softcap=None):
    """Returns the result, and its gradients for the cotangent `cos(index)`."""
    q, k, v = (np.asarray(x).astype(np.float64) for x in (q, k, v))
    heads_k, heads_v = (np.repeat(x, 2, axis=2).swapaxes(1, 2) for x in (k, v))
    heads_q, dout = q.swapaxes(1, 2), make_cotangent(q).swapaxes(1, 2)
    logits = SCALE * heads_q @ heads_k.mT
    slope = 1 / np.cosh(logits / softcap) ** 2 if softcap else 1
    logits = softcap * np.tanh(logits / softcap) if softcap else logits
    weights = np.exp(logits - logits.max()) * dense[:, None]
    weights /= weights.sum(-1, keepdims=True)
    dweights = dout @ heads_v.mT
    dlogits = weights * (dweights - (weights * dweights).sum(-1, keepdims=True))
    dlogits *= slope * SCALE
    out, dq = weights @ heads_v, dlogits @ heads_k
    dk, dv = (x[:, ::2] + x[:, 1::2] for x in (dlogits.mT @ heads_q, weights.mT @ dout))
    return [x.swapaxes(1, 2) for x in (out, dq, dk, dv)]


def make_cotangent(q):
    return np.cos(np.arange(q.size, dtype=np.float32)).reshape(q.shape)


def check(attend, qkv, mask, dense, softcap=None, tolerance=1e-5):
    def run(qkv, mask):
        function = partial(attend, mask=mask, scale=SCALE, softcap=softcap)
        out, vjp = jax.vjp(function, *qkv)
        return out, *vjp(make_cotangent(out).astype(out.dtype))

    expected = attend_in_numpy(*qkv, dense, softcap)
    for ours, theirs in zip(jax.jit(run)(qkv, mask), expected, strict=True):
        assert ours.dtype == qkv[0].dtype
        atol = tolerance * max(np.abs(theirs).max(), 1)
        np.testing.assert_allclose(np.float32(ours), theirs, atol=atol)


def flash_by_xla(q, k, v, **options):
    """Stands for cuDNN: it has the same interface, and checks cuDNN's limits."""
    assert q.shape[1] % 2 == k.shape[1] % 2 == q.shape[3] % 8 == 0
    if "mask" in options:
        assert "local_window_size" not in options
        assert options["mask"].shape[1:] == (1, q.shape[1], k.shape[1])
        assert "key_value_seq_lengths" in options or k.shape[1] % 128 == 0
    if (lengths := options.get("key_value_seq_lengths")) is not None:
        is_used = (jnp.arange(k.shape[1])[None] < lengths[:, None])[..., None, None]
        k, v = (spoil_gradient(x, is_used) for x in (k, v))
    return jax.nn.dot_product_attention(q, k, v, **options)


@jax.custom_vjp
def spoil_gradient(x, is_written):
    return x


spoil_gradient.defvjp(
    lambda x, is_written: (x, is_written),
    lambda is_written, dx: (jnp.where(is_written, dx, jnp.nan), None),
)


def flash_with_offsets_by_xla(q, k, v, lengths_bm, offsets_bn, *, scale, window):
    """Attends within each document, as JAX's docstring of `q_offsets` describes."""
    index = jnp.arange(q.shape[1])[None, None]
    starts = offsets_bn[:, :-1, None]
    inside_bmt = (starts <= index) & (index < starts + lengths_bm[..., None])
    mask = (inside_bmt[..., None] & inside_bmt[:, :, None]).any(1)[:, None]
    sizes = window and (window - 1, 0)
    out = jax.nn.dot_product_attention(
        q, k, v, mask=mask, is_causal=True, scale=scale, local_window_size=sizes
    )
    # cuDNN leaves the tokens outside all documents unwritten.
    return jnp.where(inside_bmt.any(1)[..., None, None], out, jnp.nan)


@pytest.mark.parametrize("kind", slow_after(1, KINDS))
@pytest.mark.parametrize("window, softcap", slow_after(1, [(3, 2.0), (None, None)]))
def test_plain_attention_matches_the_formula(kind, window, softcap):
    check(kernels.attention, *draw_case(kind, 11, window=window), softcap)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["tree", "prefill", "packed"])
def test_large_logits_are_computed_in_blocks(monkeypatch, kind):
    monkeypatch.setattr(plain, "MAX_LOGITS", 100)
    qkv, mask, dense = draw_case(kind, 11, window=5)
    check(kernels.attention, qkv, mask, dense)
    gradient = jax.grad(lambda qkv: kernels.attention(*qkv, mask).sum())
    logits = f"f32[2,2,2,11,{dense.shape[2]}]"
    assert logits not in str(jax.make_jaxpr(gradient)(qkv))
    monkeypatch.undo()
    assert logits in str(jax.make_jaxpr(lambda x: gradient(x))(qkv))


def test_fully_masked_query_is_finite():
    x = jnp.ones((1, 2, 1, 4))
    mask = Mask(allowed_bts=jnp.array([[[False, False], [True, True]]]))
    out, vjp = jax.vjp(jax.jit(lambda q: kernels.attention(q, x, x, mask)), x)
    assert np.isfinite(out).all() and np.isfinite(vjp(out)).all()


@pytest.mark.parametrize("kind", slow_after(2, KINDS))
@pytest.mark.parametrize("t, window", slow_after(1, [(11, 3), (12, None)]))
def test_padding_for_cudnn_changes_nothing(kind, t, window):
    attend = partial(cudnn.attend, flash=flash_by_xla)
    check(attend, *draw_case(kind, t, window=window))


@pytest.mark.parametrize(
    "kind, t, window",
    slow_after(
        1,
        [("packed", 21, 3), ("packed", 40, None), ("many", 99, 1), ("repeated", 13, 9)],
    ),
)
def test_offsets_for_cudnn_change_nothing(kind, t, window):
    attend = partial(
        cudnn.attend_packed,
        flash=flash_by_xla,
        flash_with_offsets=flash_with_offsets_by_xla,
    )
    check(attend, *draw_case(kind, t, window=window))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["tree", "prefill"])
def test_each_gpu_gets_its_shard_of_the_mask(monkeypatch, kind):
    attend = partial(cudnn.attend, flash=flash_by_xla)
    monkeypatch.setitem(dispatch.GPU_KERNELS, "cudnn", attend)
    monkeypatch.setattr(dispatch, "get_target_platform", lambda: "gpu")
    monkeypatch.setattr(dispatch, "_choose_kernel", lambda *_: "cudnn")
    with jax.set_mesh(make_mesh(MeshShape(data=4, tensor=2))):
        check(kernels.attention, *draw_case(kind, 21, window=5, b=4))


def test_documents_have_the_offsets_that_cudnn_expects():
    find = jax.jit(partial(cudnn.find_documents, limit=3))
    lengths, offsets, is_complete = find(np.array([[1, 1, 2, 2, 2], [4, 5, 5, 0, 0]]))
    np.testing.assert_array_equal(lengths, [[2, 3, -1], [1, 2, 2]])
    np.testing.assert_array_equal(offsets, [[0, 2, 5, -1], [0, 1, 3, 5]])
    assert is_complete
    assert not find(np.array([[1, 1, 1, 1, 1], [1, 2, 3, 4, 4]]))[2]
    assert not find(np.array([[1, 1, 1, 1, 1], [1, 2, 2, 1, 1]]))[2]


@pytest.mark.slow
@pytest.mark.requires("tokamax")
@pytest.mark.parametrize("kind", ["tree", "causal", "prefill"])
def test_tokamax_gets_the_same_mask_and_cap(kind):
    qkv, mask, dense = draw_case(kind, 11, window=3)
    attend = partial(mosaic.attend, implementation="xla")
    with jax.numpy_rank_promotion("allow"):  # JAX's default, which tokamax needs
        check(attend, [x.astype(jnp.bfloat16) for x in qkv], mask, dense, 2.0, 0.03)


@pytest.mark.slow
@pytest.mark.requires("tokamax")
def test_padding_for_the_grouped_matmul_changes_nothing():
    x, w = verification.draw_normal(jnp.bfloat16, (13, 8), (3, 8, 16))
    kernel = partial(mosaic.multiply_groups, implementation="xla")
    sizes = np.array([4, 9, 0], np.int32)
    comparison = verification.Comparison(kernel, jax.lax.ragged_dot, (x, w), [sizes])
    assert verification.measure_error(comparison) < 0.01


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind, t, e, window, softcap",
    [
        ("causal", 256, 64, None, None),
        ("packed", 191, 64, 100, None),
        *(
            pytest.param(*case, marks=pytest.mark.campaign)
            for case in [
                ("causal", 255, 20, 100, None),
                ("packed", 256, 128, None, None),
                ("many", 255, 64, None, None),
                ("tree", 192, 64, 50, None),
                ("packed", 191, 256, 100, 2.0),
                ("causal", 256, 128, 100, 2.0),
                ("prefill", 33, 64, None, None),
                ("prefill", 33, 256, 20, 2.0),
                ("decode", 247, 64, None, None),
                ("decode", 247, 128, 20, None),
                ("decode", 247, 256, None, 2.0),
                ("padded", 63, 80, None, None),
                ("full", 169, 72, None, None),
                ("dense", 191, 64, None, None),
            ]
        ),
    ],
)
def test_selected_kernel_matches_float32_attention(kind, t, e, window, softcap):
    """Under `make test-device`, this runs the accelerator's kernels in all cases."""
    qkv, mask, dense = draw_case(kind, t, e, window, b=max(jax.device_count(), 2))
    qkv = [x.astype(jnp.bfloat16) for x in qkv]
    with jax.set_mesh(make_mesh(MeshShape())):
        check(kernels.attention, qkv, mask, dense, softcap, 0.03)  # 8 bits
