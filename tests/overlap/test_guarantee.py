"""T3's guarantee: values and gradients equal those of the plain program.

The inputs are small integers, for which the order of additions does not matter. So the
results must equal float64 NumPy's exactly, after one rounding to their dtype.
"""

import random
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jaxlab.overlap import all_gather_matmul, matmul_all_reduce, matmul_reduce_scatter
from jaxlab.overlap.collective_matmul import concurrency, permute, ring
from tests.overlap.support.programs import compiled


class Case(NamedTuple):
    """A tensor-parallel MLP, and all that selects a path through the rings."""

    devices: int = 3
    rows: int = 1
    """Rows in each chunk."""
    chunks: int = 1
    bidirectional: bool = False
    save_gathered: bool = False
    all_reduce: bool = False
    remat: bool = False
    has_large_weights: bool = False
    has_blocking_transfers: bool = False
    is_looped: bool = False


def draw_case(seed):
    rng = random.Random(seed)
    sizes = rng.randint(2, 8), rng.randint(1, 5), rng.randint(1, 2)
    return Case(*sizes, *(rng.random() < 0.5 for _ in Case._fields[len(sizes) :]))


def select_path(case, monkeypatch):
    """Makes small arrays in one process take the paths of larger jobs."""
    if case.has_large_weights:
        monkeypatch.setattr(ring, "MAX_BLOCKWISE_GRAD_BYTES", 0)
    if case.has_blocking_transfers:
        monkeypatch.setattr(concurrency, "has_blocking_transfers", lambda: True)
    if case.is_looped:
        monkeypatch.setattr(permute, "MAX_UNROLLED", 1)
        monkeypatch.setattr(ring, "MAX_UNROLLED", 1)


def run_rings(case, inputs, cotangents):
    """Returns the MLP's output, its gathered input, and the gradients."""
    options = {"chunks": case.chunks, "bidirectional": case.bidirectional}
    reduce = matmul_all_reduce if case.all_reduce else matmul_reduce_scatter

    def mlp(x, up, bias, down):
        hidden, gathered = all_gather_matmul(
            x,
            up,
            "t",
            epilogue=lambda y: jax.nn.relu(y + bias),
            return_gathered=True,
            save_gathered=case.save_gathered,
            **options,
        )
        return reduce(hidden, down, "t", **options), gathered[None]

    sharded = jax.shard_map(
        jax.checkpoint(mlp) if case.remat else mlp,
        mesh=Mesh(jax.devices()[: case.devices], ("t",)),
        in_specs=(P("t"), P(None, "t"), P(None, "t"), P("t")),
        out_specs=(P() if case.all_reduce else P("t"), P("t")),
    )

    def differentiate(inputs, cotangents):
        outputs, backward = jax.vjp(sharded, *inputs)
        return *outputs, *backward(cotangents)

    return compiled(differentiate)(inputs, cotangents)


def run_reference(inputs, cotangents):
    x, up, bias, down = inputs
    dy, dgathered = cotangents
    hidden = np.maximum(x @ up + bias, 0)
    dhidden = (dy @ down.T) * (hidden > 0)
    return {
        "y": hidden @ down,
        "gathered": np.broadcast_to(x, dgathered.shape),
        "dx": dhidden @ up.T + dgathered.sum(0),
        "dup": x.T @ dhidden,
        "dbias": dhidden.sum(0, keepdims=True),
        "ddown": hidden.T @ dy,
    }


def compare(case, monkeypatch, dtype=np.float32, names=None):
    select_path(case, monkeypatch)
    rng = np.random.default_rng(0)

    def draw(*shape):
        return rng.integers(-2, 4, shape).astype(np.float64)

    tokens = case.devices * case.chunks * (1 + case.bidirectional) * case.rows
    width = 2 * case.devices
    inputs = draw(tokens, 5), draw(5, width), draw(1, width), draw(width, 3)
    cotangents = draw(tokens, 3), draw(case.devices, tokens, 5)
    expected = run_reference(inputs, cotangents)
    arguments = jax.tree.map(lambda x: x.astype(dtype), (inputs, cotangents))
    actual = dict(zip(expected, run_rings(case, *arguments), strict=True))
    for name in names or expected:
        rounded = expected[name].astype(dtype)
        np.testing.assert_array_equal(actual[name], rounded, f"{name} of {case}")


# Two transfers do not divide the three tokens of the case with blocking transfers.
PATHS = {
    "regathered": Case(bidirectional=True),
    "saved": Case(save_gathered=True, all_reduce=True, chunks=2),
    "large": Case(has_large_weights=True, is_looped=True, devices=4),
    "blocking": Case(save_gathered=True, has_blocking_transfers=True),
}


@pytest.mark.parametrize("path", PATHS)
def test_each_backward_path_is_exact(path, monkeypatch):
    compare(PATHS[path], monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("path", ["regathered", "blocking"])
def test_bfloat16_weight_gradients_are_rounded_once(path, monkeypatch):
    case = PATHS[path]._replace(rows=101)  # for sums that bfloat16 cannot represent
    compare(case, monkeypatch, jnp.bfloat16, names=["dup", "ddown"])


@pytest.mark.slow
@pytest.mark.seeds(0)
def test_random_combination_is_exact(seed, monkeypatch):
    compare(draw_case(seed), monkeypatch)
