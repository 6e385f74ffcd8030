"""`explain` and `on_skip` account for each collective of the compiled program.

The oracle is the text of that program.
"""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax import lax
from jax.sharding import AbstractMesh, AxisType
from jax.sharding import PartitionSpec as P

from jaxlab.overlap import OverlapSkipped, all_gather_matmul, explain, overlap
from tests.overlap.support.checks import RING, assert_same, with_rings

FEATURES = P(None, None, "tensor")
COLUMNS = P(None, "tensor")


def use_mesh(axis_type):
    return jax.set_mesh(jax.make_mesh((1, 4), ("data", "tensor"), (axis_type,) * 2))


def make_arrays(*layout):
    rng = np.random.default_rng(0)
    return [
        jax.device_put(rng.normal(size=shape).astype("f4") / 4, spec)
        for shape, spec in layout
    ]


def list_exposed(fn, *args):
    report = explain(fn, *args, policy=RING, log=len)
    sites = [site for site in report.sites if site not in report.rewritten]
    return sorted((site.what.split()[0], site.form) for site in sites)


def list_compiled(fn, *args):
    overlapped = jax.jit(overlap(fn, policy=RING, on_skip="ignore"))
    text = overlapped.lower(*args).compile().as_text()
    return sorted(re.findall(r" (all-\w+|reduce-scatter)\(", text))


@pytest.mark.slow
def test_gather_that_a_weight_gradient_also_uses_gets_its_ring():
    def loss(x, up, down):
        hidden = jnp.tanh(jnp.einsum("bsi,io->bso", x, up, out_sharding=FEATURES))
        y = jnp.einsum("bsi,io->bso", hidden, down, out_sharding=FEATURES)
        return jnp.sum(y**2)

    step = jax.jit(jax.value_and_grad(loss, (0, 1, 2)))
    with use_mesh(AxisType.Explicit):
        layout = ((2, 4, 8), FEATURES), ((8, 16), COLUMNS), ((16, 8), P("tensor"))
        args = make_arrays(*layout)
        assert list_compiled(step, *args) == ["all-reduce"]  # of the loss
        *rings, loss_sum = explain(step, *args, policy=RING, log=len).sites
        assert [site.form for site in (*rings, loss_sum)] == ["ring"] * 4 + ["alone"]
        assert "test_exposed.py" in loss_sum.where
        assert_same(with_rings(step)(*args), step(*args))


def test_gather_that_the_rewrite_misses_is_listed_and_reported():
    def project(x, y, w):
        ring = lax.with_sharding_constraint(x, P()) @ w
        return ring, lax.with_sharding_constraint(y, P())[:, :4] @ w[:4]

    with use_mesh(AxisType.Auto):
        rows = (8, 8), P("tensor")
        args = make_arrays(rows, rows, ((8, 16), COLUMNS))
        step = jax.jit(project, in_shardings=[x.sharding for x in args])
        assert list_compiled(step, *args) == ["all-gather"]
        assert list_exposed(step, *args) == [("all-gather", "skipped")]
        with pytest.warns(OverlapSkipped, match=r"all-gather of f32\[2,8\]"):
            overlap(step, policy=RING)(*args)
        overlapped = with_rings(step)
        for _ in range(2):  # the rejected program must not be cached
            with pytest.raises(ValueError, match="no ring replaces it"):
                overlapped(*args)


def test_axis_of_size_one_has_no_collective():
    def project(x, w):
        return x @ jax.reshard(w, COLUMNS)

    with use_mesh(AxisType.Explicit):
        args = make_arrays(((8, 8), P("data")), ((8, 16), P("data", "tensor")))
        assert not explain(project, *args, policy=RING, log=len).sites


def test_all_reduce_leaves_a_gather_exposed_and_a_direct_ring_nothing():
    @jax.shard_map(in_specs=(P("tensor"), COLUMNS, P("tensor")), out_specs=P())
    def mlp(x, up, down):
        return lax.psum(all_gather_matmul(x, up, "tensor") @ down, "tensor")

    with use_mesh(AxisType.Auto):
        layout = ((8, 8), P("tensor")), ((8, 16), COLUMNS), ((16, 8), P("tensor"))
        args = make_arrays(*layout)
        assert list_compiled(mlp, *args) == ["all-gather"]
        assert list_exposed(mlp, *args) == [("all-gather", "plain")]


def test_collectives_that_only_update_a_module_are_listed():
    @nnx.jit
    def step(total, x):
        total[...] += x.sum()

    with use_mesh(AxisType.Explicit):
        total, x = make_arrays(((), P()), ((8,), P("tensor")))
        assert list_exposed(step, nnx.Variable(total), x) == [("all-reduce", "alone")]


def test_report_states_that_a_mesh_without_devices_was_not_compiled():
    @jax.shard_map(in_specs=(P("tensor"), COLUMNS), out_specs=COLUMNS)
    def project(x, w):
        return lax.all_gather(x, "tensor", tiled=True) @ w

    x = jax.ShapeDtypeStruct((16, 16), "float32")
    with jax.sharding.use_abstract_mesh(
        AbstractMesh((16,), ("tensor",), (AxisType.Auto,))
    ):
        report = explain(project, x, x, policy=RING, log=len)
    assert len(report.rewritten) == 1
    assert "not compiled" in str(report)
