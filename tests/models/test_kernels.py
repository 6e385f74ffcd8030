"""cuDNN flash attention: its semantics on CPU, and AOT compilation for H100s."""

import re
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import NamedSharding, PartitionSpec

from jaxlab.config import MeshShape
from jaxlab.models import kernels
from jaxlab.overlap import target_mesh
from jaxlab.overlap._compat import absent_gpu_options, assume_cudnn
from jaxlab.parallel import make_mesh

CUDNN_CALL = r"__cudnn\$fmha|CustomSPMDPartitioning"
"""How a call of cuDNN appears before compilation."""


def heads(*shape, seed):
    return jnp.asarray(np.random.default_rng(seed).normal(size=shape), jnp.float32)


@pytest.mark.slow
@pytest.mark.parametrize("window", [None, 1, 3])
@pytest.mark.parametrize("segmented", [False, True])
def test_flash_attention_matches_attention(window, segmented):
    """Runs the same call with XLA's implementation."""
    q, k, v = heads(2, 8, 4, 8, seed=0), *(heads(2, 8, 2, 8, seed=i) for i in (1, 2))
    segments = jnp.array([[1, 1, 1, 2, 2, 2, 2, 0], [1, 2, 3, 3, 3, 3, 3, 3]])
    segments = segments if segmented else None
    flash = kernels.flash_attention(
        q, k, v, segments, window=window, scale=0.3, implementation="xla"
    )
    ours = kernels.attention(q, k, v, segments_bt=segments, window=window, scale=0.3)
    np.testing.assert_allclose(flash, ours, rtol=1e-5, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("window, document", [(None, None), (100, None), (None, 70)])
def test_selected_kernel_matches_float32_attention(window, document):
    """Under `make test-device`, this runs cuDNN's or the splash kernel."""
    b, t = jax.device_count(), 256
    qkv = [
        heads(b, t, h, 64, seed=i).astype("bfloat16") for i, h in enumerate((2, 1, 1))
    ]
    time = jnp.tile(jnp.arange(t), (b, 1))
    segments = document and time // document
    mask = kernels.causal_mask(time, time, segments, window)

    def differentiate(dtype, **options):
        def run(*qkv):
            out, vjp = jax.vjp(partial(kernels.attention, **options), *qkv)
            return out, *vjp(jnp.cos(out))

        return jax.jit(run)(*(np.asarray(x).astype(dtype) for x in qkv))

    with jax.set_mesh(make_mesh(MeshShape())):
        actual = differentiate(jnp.bfloat16, segments_bt=segments, window=window)
    expected = differentiate(jnp.float32, mask_bts=mask, plain=True)
    for ours, theirs in zip(actual, expected, strict=True):
        tolerance = 0.03 * np.abs(theirs).max()  # bfloat16 has 8 bits
        np.testing.assert_allclose(np.float32(ours), theirs, atol=tolerance)


@pytest.fixture
def cudnn(monkeypatch):
    """Yields a setter for the cuDNN version check, the only part compilation needs."""
    module = "jax._src.cudnn.fused_attention_stablehlo"
    kernels._cudnn_supports.cache_clear()
    yield lambda version: monkeypatch.setattr(f"{module}.check_cudnn_version", version)
    kernels._cudnn_supports.cache_clear()


def lower_gradient(
    t=256, width=64, dtype=jnp.bfloat16, segments=False, manual_axes=None, **options
):
    """Lowers attention's gradient for 8 H100s, with the given manual axes."""
    mesh = target_mesh("cuda:h100:8", {"data": 4, "tensor": 2})
    rows = NamedSharding(mesh, PartitionSpec("data"))
    by_head = NamedSharding(mesh, PartitionSpec("data", None, "tensor"))
    q, k = (
        jax.ShapeDtypeStruct((8, t, heads, width), dtype, sharding=by_head)
        for heads in (8, 4)
    )
    segment_args = [jax.ShapeDtypeStruct((8, t), jnp.int32, sharding=rows)] * segments

    def total(q, k, v, segments=None):
        out = kernels.attention(q, k, v, None, True, segments_bt=segments, **options)
        return out.astype(jnp.float32).sum()

    gradient = jax.grad(total, (0, 1, 2))
    with jax.set_mesh(mesh):
        if manual_axes:
            rows = PartitionSpec("data")
            gradient = jax.shard_map(
                gradient, in_specs=rows, out_specs=rows, axis_names=manual_axes
            )
        return jax.jit(gradient).lower(q, k, k, *segment_args)


@pytest.mark.slow
@pytest.mark.requires("jax_cuda13_plugin")
@pytest.mark.parametrize(
    "options, window",
    [
        ({"manual_axes": {"data"}}, 0),
        ({"window": 100}, 100),
        ({"segments": True, "window": 100}, 0),
        ({}, 0),
        ({"segments": True}, 0),
    ],
)
def test_h100_uses_cudnn_without_communication(cudnn, options, window):
    with assume_cudnn((9, 0)):
        lowered = lower_gradient(**options)
    assert re.search(CUDNN_CALL, lowered.as_text())
    text = lowered.compile(absent_gpu_options()).as_text()
    calls = re.findall(r'custom_call_target="__cudnn\$fmha(\w+)', text)
    bias = "ScaleBias" if "segments" in options else ""
    assert calls == [f"{bias}Softmax", f"{bias}SoftmaxBackward"]
    assert set(re.findall(r'"sliding_window_length": (\d+)', text)) == {str(window)}
    assert not re.search(r"all-gather|all-to-all|all-reduce|collective", text)
    assert not re.search(r"\[2,4,256,256\]", text)  # no [b, h, t, t] logits


@pytest.mark.slow
@pytest.mark.requires("jax_cuda13_plugin")
@pytest.mark.parametrize(
    "options",
    [
        {"width": 12},
        {"dtype": jnp.float32},
        {"t": 255, "segments": True},
        {"softcap": 30.0},
    ],
)
def test_unsupported_cases_fall_back_from_cudnn(cudnn, options):
    cudnn(lambda: 91000)
    assert not re.search(CUDNN_CALL, lower_gradient(**options).as_text())


@pytest.mark.slow
@pytest.mark.requires("jax_cuda13_plugin")
def test_gpu_programs_lower_without_cudnn(cudnn):
    def missing():
        raise RuntimeError("cuDNN not found.")

    cudnn(missing)
    assert not re.search(CUDNN_CALL, lower_gradient().as_text())
