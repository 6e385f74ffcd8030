"""The kernels that absent GPUs get, and the memory that they leave alone."""

import dataclasses
import logging
import re
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from gymnasium import spaces
from jax.sharding import NamedSharding, PartitionSpec

from jaxlab import config
from jaxlab.errors import ConfigError
from jaxlab.models import generate, gpt, hf, kernels, kv_cache, train_flops_per_token
from jaxlab.models.kernels import dispatch, grouped_matmul, selection
from jaxlab.models.vlm import vision_encoder
from jaxlab.overlap._compat import absent_gpu_options
from jaxlab.overlap.analysis import aot
from jaxlab.rl.config import VLMPolicy
from tests.models.support.work import abstract, count_work, open_gpu
from tests.support.cases import campaign

pytestmark = [pytest.mark.slow, pytest.mark.requires("jax_cuda13_plugin", "tokamax")]

CUDNN_CALL = r"__cudnn\$fmha|CustomSPMDPartitioning"
"""How a call of cuDNN appears before compilation."""
MODEL = config.GPT(
    layers=2, width=256, heads=4, kv_heads=2, mlp=512, dtype="bfloat16"
).resolved(512)
CAPPED = config.Scales(attention_cap=50.0)


@pytest.fixture
def warnings(caplog):
    """Yields the log, and forgets the choices that were made before and meanwhile."""
    caches = dispatch._choose_kernel, grouped_matmul._find_obstacle, selection.warn_once
    for cache in caches:
        cache.cache_clear()
    with caplog.at_level(logging.WARNING):
        yield caplog
    for cache in caches:
        cache.cache_clear()


def lower_gradient(
    t=256,
    width=64,
    dtype=jnp.bfloat16,
    segments=False,
    window=None,
    softcap=None,
    manual_axes=None,
    card="h100",
    tracing=aot.trace_for,
):
    """Lowers attention's gradient for 8 GPUs, with the given manual axes."""
    mesh = aot.target_mesh(f"cuda:{card}:8", {"data": 4, "tensor": 2})
    rows = NamedSharding(mesh, PartitionSpec("data"))
    by_head = NamedSharding(mesh, PartitionSpec("data", None, "tensor"))
    q, k = (
        jax.ShapeDtypeStruct((8, t, heads, width), dtype, sharding=by_head)
        for heads in (8, 4)
    )
    segment_args = [jax.ShapeDtypeStruct((8, t), jnp.int32, sharding=rows)] * segments

    def total(q, k, v, segments=None):
        mask = kernels.Mask(causal=True, window=window, segments_bt=segments)
        out = kernels.attention(q, k, v, mask, softcap=softcap)
        return out.astype(jnp.float32).sum()

    gradient = jax.grad(total, (0, 1, 2))
    with tracing(mesh):
        if manual_axes:
            heads = by_head.spec if "tensor" in manual_axes else rows.spec
            in_specs = (heads, heads, heads, *[rows.spec] * segments)
            gradient = jax.shard_map(
                gradient, in_specs=in_specs, out_specs=heads, axis_names=manual_axes
            )
        return jax.jit(gradient).lower(q, k, k, *segment_args)


MASKED = {("ScaleBiasSoftmax", "0"), ("ScaleBiasSoftmaxBackward", "0")}


@pytest.mark.parametrize(
    "options, window, further",
    [
        ({"manual_axes": {"data"}}, 0, set()),
        ({"window": 100, "t": 255, "width": 12}, 100, set()),
        ({"segments": True, "window": 100, "t": 255}, 100, MASKED),
        campaign({"segments": True, "manual_axes": {"data", "tensor"}}, 0, MASKED),
        ({"segments": True, "window": 100, "card": "a100"}, None, MASKED),
    ],
)
def test_cudnn_runs_without_communication(options, window, further):
    lowered = lower_gradient(**options)
    assert re.search(CUDNN_CALL, lowered.as_text())
    text = lowered.compile(absent_gpu_options()).as_text()
    call = r'custom_call_target="__cudnn\$fmha(\w+).*"sliding_window_length": (\d+)'
    unmasked = {("Softmax", str(window)), ("SoftmaxBackward", str(window))}
    expected = further if window is None else unmasked | further
    assert set(re.findall(call, text)) == expected
    assert not re.search(r"all-gather|all-to-all|all-reduce|collective", text)
    assert not re.search(r"\[2,(4|2,2),25[56],25[56]\]", text)  # no logits


@pytest.mark.parametrize(
    "options",
    [
        {"softcap": 50.0, "segments": True, "t": 255, "manual_axes": {"data"}},
        {"width": 256, "window": 100, "card": "a100"},
    ],
)
def test_mosaic_takes_what_cudnn_cannot(options, warnings):
    text = lower_gradient(**options).as_text()
    assert "mosaic_gpu" in text
    assert "stablehlo.exponential" not in text
    assert not warnings.messages


@pytest.mark.parametrize(
    "options, cause",
    [
        ({"dtype": jnp.float32}, "it takes bfloat16, not float32"),
        ({"card": "t4"}, "it needs an Ampere or later GPU"),
    ],
)
def test_the_log_has_the_cause_of_a_missing_kernel(options, cause, warnings):
    assert not re.search(CUDNN_CALL, lower_gradient(**options).as_text())
    (message,) = warnings.messages
    assert "no fused kernel" in message and cause in message


def test_gpu_programs_lower_without_cudnn(monkeypatch, warnings):
    def missing():
        raise RuntimeError("cuDNN not found.")

    module = "jax._src.cudnn.fused_attention_stablehlo"
    monkeypatch.setattr(f"{module}.check_cudnn_version", missing)
    monkeypatch.setenv("JAXLAB_DISABLE_KERNELS", "mosaic_attention")
    assert not re.search(CUDNN_CALL, lower_gradient(tracing=jax.set_mesh).as_text())
    assert "cudnn: cuDNN not found" in warnings.text


def test_the_variable_turns_kernels_off(monkeypatch):
    def count_conditionals():
        return lower_gradient(segments=True).as_text().count("stablehlo.case")

    assert count_conditionals()
    monkeypatch.setenv("JAXLAB_DISABLE_KERNELS", "CUDNN_PACKED, mosaic_matmul")
    assert not count_conditionals()
    monkeypatch.setenv("JAXLAB_DISABLE_KERNELS", "all")
    assert not re.search(CUDNN_CALL, lower_gradient().as_text())
    monkeypatch.setenv("JAXLAB_DISABLE_KERNELS", "flash")
    with pytest.raises(ConfigError, match="names 'flash'; choose all, or some of cud"):
        lower_gradient()


def trace_sampling(model, mesh, rows=4, slots=1001):
    """Returns the cache's shapes, and the traced `prefill` and `decode`."""
    params = jax.tree.map_with_path(
        lambda path, x: x.update(dtype=generate.choose_param_dtype(path, model.dtype)),
        gpt.param_shapes(model),
    )
    with aot.trace_for(mesh):
        cache = jax.eval_shape(
            lambda: kv_cache.empty_sampling_cache(model, rows, slots)
        )
    key = jax.eval_shape(lambda: jax.random.key(0))
    ids = [jax.ShapeDtypeStruct(x, jnp.int32) for x in [(rows, 33), (), (rows,)]]
    params, cache, key, (chunk, start, token) = abstract(
        (params, cache, key, ids), mesh
    )
    with aot.trace_for(mesh):
        prefill = generate.prefill.trace(model, params, cache, chunk, start)
        decode = generate.decode.trace(model, params, cache, token, token, key)
    return cache, prefill, decode


@pytest.mark.parametrize(
    "fields",
    [
        {"scan": True, "window": 100, "pattern": ("window", "full")},
        {"scales": CAPPED},
    ],
)
def test_sampling_stores_no_logits(fields):
    mesh = open_gpu()
    _, *programs = trace_sampling(dataclasses.replace(MODEL, **fields), mesh)
    for work in map(count_work, programs):
        assert (work["forward"], work["logits"]) == (MODEL.layers, 0)


@pytest.mark.parametrize("scan, rows", [(True, 8), campaign(False, 1)])
def test_decoding_copies_no_cache(scan, rows):
    mesh = open_gpu()
    model = dataclasses.replace(MODEL, scan=scan)
    cache, _, decode = trace_sampling(model, mesh, rows, slots=8191)
    with aot.trace_for(mesh):
        compiled = decode.lower().compile(absent_gpu_options())
    sizes = [x.size * x.dtype.itemsize for x in jax.tree.leaves(cache)]
    memory = compiled.memory_analysis()
    assert memory.alias_size_in_bytes == sum(sizes)
    assert memory.temp_size_in_bytes < min(sizes)
    # With this mask type, cuDNN stops at each sequence's last filled slot.
    assert compiled.as_text().count('"mask_type": "PADDING"') == MODEL.layers


def test_the_vision_encoder_stores_no_logits():
    sizes = vision_encoder.VisionSizes(
        layers=2, width=160, heads=2, deep=(), merge=1, window=112, full=(1,)
    )
    encoder = vision_encoder.VisionTower(sizes, "bfloat16")
    grids = ((9, 11),)
    patches = jax.ShapeDtypeStruct((99, 3 * sizes.frames * sizes.patch**2), "float32")
    params = jax.eval_shape(
        lambda: vision_encoder.init_params(sizes, jax.random.key(0))
    )
    gradient = jax.grad(lambda p, x: encoder.apply({"params": p}, x, grids)[0].sum())
    mesh = open_gpu()
    with aot.trace_for(mesh):
        work = count_work(jax.jit(gradient).trace(*abstract((params, patches), mesh)))
    assert (work["forward"], work["backward"], work["logits"]) == (2, 2, 0)


@pytest.mark.parametrize("method", ["act", "score"])
def test_a_vlm_policy_stores_no_logits_at_an_odd_length(method):
    image = spaces.Box(0, 255, (96, 96, 3), np.uint8)
    space = {"image": image, "instruction": spaces.Box(0, 9, (200,), np.int32)}
    text = dict(layers=1, width=128, heads=2, max_new_tokens=8, dtype="bfloat16")
    vision = dict(vision_layers=1, vision_width=128, vision_heads=2)
    policy = VLMPolicy(**text, **vision).build(space)
    params = jax.eval_shape(policy.init, jax.random.key(0))
    inputs = [np.zeros((1, *image.shape), np.uint8), np.ones((1, 200), np.int32)]
    if method == "act":
        inputs += [jax.eval_shape(lambda: jax.random.split(jax.random.key(0), 1)), 1.0]
    else:
        inputs += [np.ones((1, 8), np.int32), np.ones((1, 8), bool)]
    with aot.trace_for(open_gpu()):
        work = count_work(jax.jit(getattr(policy, method)).trace(params, *inputs))
    assert work["logits"] == 0 and work["forward"] >= 2


@pytest.mark.parametrize("axes", [{}, {"data": 2, "tensor": 2}])
def test_experts_do_the_work_of_a_dense_layer(axes):
    mesh = open_gpu(count=4 if axes else 1, **axes)

    def count_gradient(model):
        tokens = jax.ShapeDtypeStruct((2, 999), jnp.int32)
        apply = gpt.GPT(model).apply
        gradient = jax.grad(lambda p, x: apply({"params": p}, x).sum())
        arguments = abstract((gpt.param_shapes(model), tokens), mesh)
        with aot.trace_for(mesh):
            traced = jax.jit(gradient).trace(*arguments)
            traced.lower()
        return count_work(traced)

    base = dataclasses.replace(MODEL, layers=1, remat="dots")
    routed = count_gradient(dataclasses.replace(base, experts=16, mlp=256))
    dense = count_gradient(base)
    assert dense["flops"] < routed["flops"] <= 1.05 * dense["flops"]
    # Each shard permutes its rows there and back, in both passes and once for remat.
    rows = 2 * 999 * 2 * axes.get("tensor", 1)
    assert routed["gathered"] - dense["gathered"] < 6.1 * rows * MODEL.width


def test_experts_without_a_kernel_never_multiply_by_all(warnings):
    mesh = open_gpu("a100")
    model = dataclasses.replace(MODEL, layers=1, experts=16)
    tokens = jax.ShapeDtypeStruct((2, 999), jnp.int32)
    arguments = abstract(({"params": gpt.param_shapes(model)}, tokens), mesh)
    with aot.trace_for(mesh):
        traced = jax.jit(gpt.GPT(model).apply).trace(*arguments)
    active = 2 * tokens.size * model.experts_per_token * 3 * model.width * model.mlp
    assert active < count_work(traced)["flops"] < 1.6 * active
    assert "the experts have no grouped matmul" in warnings.text


@pytest.mark.parametrize("name", hf.config.FAMILIES)
def test_released_families_fuse_attention_and_waste_no_matmuls(name):
    values = {
        "architectures": [name],
        "vocab_size": 512,
        "num_hidden_layers": 6 if "Gemma" in name else 4,
        "hidden_size": 2560,
        "intermediate_size": 9216,
        "num_attention_heads": 32 if name.startswith(("Phi", "Olmo")) else 16,
        "num_local_experts": 32,
        "num_experts": 32,
        "num_experts_per_tok": 8,
        "moe_intermediate_size": 512,
        "shared_expert_intermediate_size": 512,
    }
    model = hf.config.from_hf_config(values, Path("config.json"))
    model = dataclasses.replace(model, dtype="bfloat16", scan=True)
    mesh = open_gpu()
    x = jax.ShapeDtypeStruct((1, 2048), jnp.int32)

    def total(params, x, segments):
        return gpt.GPT(model).apply({"params": params}, x, segments_bt=segments).sum()

    arguments = abstract((gpt.param_shapes(model), x, x), mesh)
    with aot.trace_for(mesh):
        work = count_work(jax.jit(jax.grad(total)).trace(*arguments))
    # Neither count has fused attention or the output matrix.
    needed = train_flops_per_token(model, length=0) - 6 * model.vocab * model.width
    # No kernel takes the heads of 512 in Gemma's one full layer.
    unfused = 16 * 2048**2 if "Gemma" in name else 0
    needed += 12 * 512 * unfused / 2048
    assert work["logits"] == unfused and work["forward"] == work["backward"] > 0
    assert 0.99 < work["flops"] / (2048 * needed) < 1.1
