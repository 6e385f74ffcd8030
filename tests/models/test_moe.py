"""Mixture of experts: sharding, gradients and routing."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from jax.sharding import NamedSharding, PartitionSpec

from jaxlab import config
from jaxlab.errors import ConfigError
from jaxlab.models import gpt, train_flops_per_token
from jaxlab.models.kernels import grouped_matmul
from jaxlab.models.moe import Experts, _apply_experts, sort_into_blocks
from jaxlab.parallel.host_batch import batch_sharding
from jaxlab.parallel.mesh import partition_spec
from tests.strategies.support.gradients import (
    SMALL,
    close,
    make_batch,
    manual_gradient,
    mesh_of,
    on_one_device,
    weights,
)
from tests.support.cases import campaign

MIXTURE = dataclasses.replace(SMALL, layers=1, experts=6, experts_per_token=2)


def multiply_groups(x_rd, w_ndf, sizes_n):
    """Stands for the GPU's kernel."""
    return jax.lax.ragged_dot(x_rd, w_ndf, sizes_n)


@pytest.mark.slow
@pytest.mark.parametrize(
    "sizes", [dict(fsdp=2, tensor=2), campaign(dict(tensor=4)), campaign(dict(data=4))]
)
def test_experts_are_sharded_along_width_and_hidden(sizes):
    model = config.resolve_model(MIXTURE, 64)
    params, batch, mesh = weights(model), make_batch(), mesh_of(**sizes)
    shardings = jax.tree.map(
        lambda names: NamedSharding(mesh, partition_spec(names)),
        gpt.param_axis_names(model),
        is_leaf=lambda names: isinstance(names, tuple),
    )
    expected = on_one_device(model)(params, batch)
    with jax.set_mesh(mesh):
        sharded = jax.device_put(params, shardings)
        rows = jax.device_put(batch, batch_sharding(mesh))
        got = on_one_device(model)(sharded, rows)
    close(got, expected, 2e-5)
    tensor, fsdp = sizes.get("tensor", 1), sizes.get("fsdp", 1)
    for name, shape in (
        ("gate", (6, 32 // fsdp, 64 // tensor)),
        ("down", (6, 64 // tensor, 32 // fsdp)),
    ):
        shards = sharded["layer_0"]["mlp"][name].addressable_shards
        assert {shard.data.shape for shard in shards} == {shape}


@pytest.mark.slow
def test_manual_collectives_match_one_device():
    model = config.resolve_model(dataclasses.replace(MIXTURE, scan=True), 64)
    params, batch = weights(model), make_batch()
    got = manual_gradient(model, mesh_of(fsdp=2, tensor=2))(params, batch)
    close(got, on_one_device(model)(params, batch), 2e-5)


@pytest.mark.slow
@pytest.mark.parametrize("manual", [False, True])
def test_each_device_sorts_its_rows_for_a_grouped_matmul(monkeypatch, manual):
    model = config.resolve_model(MIXTURE, 64)
    params, batch, mesh = weights(model), make_batch(), mesh_of(fsdp=2, tensor=2)
    expected = on_one_device(model)(params, batch)
    calls = []

    def kernel(x_rd, w_ndf, sizes_n):
        calls.append(w_ndf.shape)
        return multiply_groups(x_rd, w_ndf, sizes_n)

    monkeypatch.setattr(grouped_matmul, "find_kernel", lambda *_: kernel)
    if manual:
        got = manual_gradient(model, mesh)(params, batch)
    else:
        with jax.set_mesh(mesh):
            rows = jax.device_put(batch, batch_sharding(mesh))
            got = on_one_device(model)(params, rows)
    close(got, expected, 2e-5)
    assert set(calls) == {(6, 32, 32)}  # half of the hidden width


@pytest.mark.slow
def test_independent_replicas_match_one_device():
    """Runs under a `shard_map` over `replica`; the other axes stay automatic."""
    model = config.resolve_model(MIXTURE, 64)
    params, mesh = weights(model), mesh_of(replica=2, tensor=2)
    tokens = jnp.asarray(make_batch().inputs_abt[0])

    def score(params, tokens):
        return jnp.mean(jnp.sin(gpt.GPT(model).apply({"params": params}, tokens)))

    gradient = jax.grad(score)

    def per_replica(params, tokens):
        grads = gradient(jax.tree.map(lambda x: x[0], params), tokens)
        return jax.tree.map(lambda x: x[None], grads)

    along = PartitionSpec("replica")
    local_gradient = jax.shard_map(
        per_replica, mesh=mesh, in_specs=along, out_specs=along, axis_names={"replica"}
    )
    with jax.set_mesh(mesh):
        both = jax.tree.map(lambda x: np.stack([x, x]), params)
        got = jax.device_get(jax.jit(local_gradient)(both, tokens))
    for i, rows in enumerate(jnp.split(tokens, 2)):
        grads = jax.tree.map(lambda x, i=i: x[i], got)
        close(grads, jax.jit(gradient)(params, rows), 2e-5)


@pytest.mark.slow
@pytest.mark.parametrize("width, tokens", [(128, 167), campaign(192, 3)])
def test_selected_matmul_matches_float32_experts(width, tokens):
    """Under `make test-device`, this runs the GPU's grouped matmul."""
    model = config.GPT(width=width, mlp=256, experts=6).resolved(64)
    rng = np.random.default_rng(0)
    x = rng.normal(size=(jax.device_count(), tokens, width)).astype(jnp.bfloat16)
    # These logits are exact in bfloat16, so both dtypes choose the same experts.
    x[..., :6] = rng.permuted(
        np.broadcast_to(np.arange(6) / 4, x[..., :6].shape), axis=2
    )
    params = {
        "router": {"kernel": np.eye(width, 6, dtype="f")},
        "gate": rng.normal(size=(6, width, 256)).astype("f") / 16,
        "up": rng.normal(size=(6, width, 256)).astype("f") / 16,
        "down": rng.normal(size=(6, 256, width)).astype("f") / 16,
    }

    @jax.jit
    def differentiate(params, x):
        experts = Experts(model, model.list_layers()[0].experts)
        y, vjp = jax.vjp(lambda p, x: experts.apply({"params": p}, x), params, x)
        return y, vjp(jnp.ones_like(y))

    with jax.set_mesh(mesh_of(data=jax.device_count())):
        results = [differentiate(params, x.astype(d)) for d in (jnp.bfloat16, "f")]
    for ours, theirs in zip(*map(jax.tree.leaves, results), strict=True):
        error = np.linalg.norm(np.float32(ours) - theirs) / np.linalg.norm(theirs)
        assert error < 0.03  # bfloat16 has 8 bits


@settings(max_examples=25)
@given(
    st.lists(st.integers(0, 2), min_size=30, max_size=30), st.sampled_from([1, 9, 30])
)
def test_each_row_is_in_one_block_of_its_expert(choice, rows):
    choice = np.array(choice[:rows], np.int32)
    blocks = jax.jit(sort_into_blocks, static_argnums=1)(jnp.array(choice), 3)
    slots, size = np.asarray(blocks.place_r), blocks.row_sc.shape[1]
    row_of_slot = np.asarray(blocks.row_sc).reshape(-1)
    np.testing.assert_array_equal(row_of_slot[slots], np.arange(rows))
    assert (row_of_slot < rows).sum() == rows
    np.testing.assert_array_equal(np.asarray(blocks.expert_s)[slots // size], choice)


@pytest.mark.parametrize("kernel", [None, multiply_groups])
def test_routed_values_and_gradients_equal_those_of_dense_experts(kernel):
    rng = np.random.default_rng(0)
    matrices = tuple(rng.normal(size=x) for x in [(3, 2, 4), (3, 2, 4), (3, 4, 2)])
    x_md, prob_mk = rng.random((2, 13, 2))
    choice_mk = jnp.array(rng.integers(0, 3, (13, 2)))  # some blocks need padding

    def routed(matrices, x_md, prob_mk):
        def swiglu(gate, up):
            return jax.nn.silu(gate) * up

        return _apply_experts(swiglu, kernel, matrices, x_md, choice_mk, prob_mk)

    def dense(matrices, x_md, prob_mk):
        gate, up, down = (w[choice_mk] for w in matrices)
        h_mkf = jax.nn.silu(jnp.einsum("md,mkdf->mkf", x_md, gate))
        h_mkf *= jnp.einsum("md,mkdf->mkf", x_md, up)
        return jnp.einsum("mkf,mkfd,mk->md", h_mkf, down, prob_mk)

    def differentiate(layer, *inputs):
        y_md, backward = jax.vjp(layer, *inputs)
        return y_md, backward(jnp.cos(y_md))

    both = jax.jit(lambda *x: (differentiate(routed, *x), differentiate(dense, *x)))
    close(*both(matrices, x_md, prob_mk), 2e-5)


def test_flops_count_only_active_experts():
    model = config.resolve_model(MIXTURE, 64)
    dense = dataclasses.replace(model, experts=0)
    flops = [train_flops_per_token(m, 16) for m in (model, dense)]
    assert flops[0] - flops[1] == 6 * (3 * 32 * 64 + 32 * 6)


@pytest.mark.parametrize(
    "changes,message",
    [
        ({"experts_per_token": 7}, "experts_per_token 7 is not between 1 and .* 6"),
        ({"activation": "gelu"}, "model.activation swiglu or geglu"),
    ],
)
def test_invalid_moe_configs_raise(changes, message):
    with pytest.raises(ConfigError, match=message):
        config.resolve_model(dataclasses.replace(MIXTURE, **changes), 64)
