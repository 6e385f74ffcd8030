"""Tests the quantized all-reduce of DiLoCo."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxlab.optim.all_reduce import average_all
from jaxlab.optim.noloco import exchange_bytes
from tests.support.cases import slow_after

TREE = {"a": (40, 30), "b": (7,), "c": ()}


def random_tree(replicas, dtype, seed=0):
    rng = np.random.default_rng(seed)
    values = {k: rng.normal(size=(replicas, *shape)) for k, shape in TREE.items()}
    if dtype == "complex64":
        values = {k: x + 1j * rng.normal(size=x.shape) for k, x in values.items()}
    return {k: jnp.asarray(x, dtype) for k, x in values.items()}


def all_reduce(tree, wire, residual=(), **membership):
    replicas = len(tree["b"])
    membership = {"alive": None, "weight": None} | membership

    def per_replica(tree, residual):
        return average_all(
            tree, residual, wire, "replica", replicas, *membership.values()
        )[:3]

    return jax.jit(jax.vmap(per_replica, axis_name="replica"))(tree, residual)


@pytest.mark.parametrize(
    ("wire", "dtype", "error"),
    slow_after(
        2,
        [
            ("int8", "float32", 0.03),
            ("bfloat16", "float32", 0.02),
            ("int8", "complex64", 0.04),
        ],
    ),
)
def test_all_replicas_get_a_bitwise_identical_mean(wire, dtype, error):
    tree = random_tree(5, dtype)
    mean, _, _ = all_reduce(tree, wire)
    for name, x in jax.tree.map(np.asarray, mean).items():
        assert (x == x[0]).all() and x.dtype == dtype
        np.testing.assert_allclose(x[0], tree[name].mean(0), atol=error)


@pytest.mark.slow
def test_dead_replica_keeps_its_values_and_weights_apply():
    tree = random_tree(4, "float32")
    tree["b"] = tree["b"].at[1].set(jnp.nan)
    weight = jnp.array([1.0, 1.0, 2.0, 3.0])
    mean, _, _ = all_reduce(tree, "int8", alive=jnp.arange(4) != 1, weight=weight)
    for name, x in tree.items():
        expected = (x[0] + 2 * x[2] + 3 * x[3]) / 6
        np.testing.assert_allclose(mean[name][3], expected, atol=0.03)
        np.testing.assert_array_equal(mean[name][1], x[1])


@pytest.mark.slow
def test_error_feedback_cancels_quantization_error():
    """For a constant payload, the running mean approaches the exact mean."""
    tree, rounds = random_tree(4, "float32"), 40
    residual, total = jax.tree.map(jnp.zeros_like, tree), 0.0
    jitted = jax.jit(all_reduce, static_argnums=1)
    for _ in range(rounds):
        mean, residual, _ = jitted(tree, "int8", residual)
        total += np.asarray(mean["a"][0], np.float64)
    expected = np.asarray(tree["a"], np.float64).mean(0)
    single_round_error = np.abs(
        np.asarray(all_reduce(tree, "int8")[0]["a"][0]) - expected
    ).max()
    assert np.abs(total / rounds - expected).max() < 3 * single_round_error / rounds


def test_int8_sends_about_a_quarter_of_the_bytes():
    params = {"w": jnp.zeros((512, 512))}
    full, quantized = (
        exchange_bytes(params, axis_size=8, pairing="all", gamma=0.0, wire_dtype=wire)
        for wire in (None, "int8")
    )
    assert 0.25 * full < quantized < 0.27 * full
