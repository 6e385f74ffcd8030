"""Tests that `overlap` preserves a function's mutations of its arguments."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax import lax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from jaxlab.overlap import OverlapSkipped, Policy, overlap

RING = Policy(mode="ring")
X, W = jnp.ones((8, 8)), jnp.ones((8, 16)) / 8


def mesh():
    return jax.make_mesh(
        (4,), ("t",), axis_types=(AxisType.Auto,), devices=jax.devices()[:4]
    )


def up(x):
    def gathered(x, w):
        return lax.all_gather(x, "t", tiled=True) @ w

    columns = P(None, "t")
    f = jax.shard_map(
        gathered, mesh=mesh(), in_specs=(P("t"), columns), out_specs=columns
    )
    return f(x, W)


class Block(nnx.Module):
    """A module with a shared RNG, batch statistics and a non-array attribute."""

    def __init__(self):
        rngs = nnx.Rngs(0)
        self.drop = nnx.List(nnx.Dropout(0.5, rngs=rngs) for _ in "ab")
        self.norm = nnx.BatchNorm(16, rngs=rngs)
        self.calls = 0

    def __call__(self, x):
        self.calls += 1
        self.last = nnx.Variable(self.drop[0](self.norm(up(x))))
        return self.last[...] + 2 * self.drop[1](up(x))


@pytest.mark.slow
def test_nnx_module_state_updates_as_without_overlap():
    results = []
    for wrap in (lambda f: f, lambda f: overlap(f, policy=RING, on_skip="error")):
        block = Block()
        step = wrap(lambda modules, x, scale: modules["block"](x) * scale)
        outs = [nnx.jit(step)({"block": block}, X, scale=s) for s in (1.0, 2.0)]
        assert block.calls == 2
        results.append((outs, block.norm.mean[...], block.last[...]))
    chex.assert_trees_all_close(*results, rtol=1e-5)


def test_list_and_dict_mutations_reach_the_caller():
    def f(batch, seen, x):
        rows = batch.pop("rows")
        batch["sum"], batch["old"] = rows.sum(), rows
        seen.append({"twice": 2 * x})
        seen[0]["x"] = seen[1]["twice"] * 2
        return x

    def caller(f, x):
        batch, seen = {"rows": x, "name": "a"}, [{"x": x}]
        return f(batch, seen, x=x), batch, seen

    actual = caller(overlap(f, policy=RING), X)
    jax.tree.map(np.testing.assert_array_equal, actual, caller(f, X))


@jax.tree_util.register_pytree_node_class
class Counter:
    def __init__(self, n):
        self.n = n

    def tree_flatten(self):
        return (self.n,), None

    @classmethod
    def tree_unflatten(cls, _, children):
        return cls(*children)


def test_mutating_another_pytree_raises():
    def f(counter, x):
        counter.n += 1
        return x

    with pytest.raises(ValueError, match="mutates an argument of type Counter"):
        overlap(f, policy=RING)(Counter(jnp.zeros(())), X)


@pytest.mark.slow
def test_mutable_array_effects_keep_their_order():
    def body(count, x, w):
        count[...] += x.sum()
        gathered = lax.all_gather(x, "t", tiled=True)
        count[...] += 1.0
        w = w * count[...][0]
        count[...] *= 2.0
        return gathered @ w

    def run(wrap):
        tp_mesh = mesh()
        specs = (P("t"), P("t"), P(None, "t"))
        f = jax.shard_map(body, mesh=tp_mesh, in_specs=specs, out_specs=P(None, "t"))
        count = jax.new_ref(
            jax.device_put(jnp.zeros(4), NamedSharding(tp_mesh, P("t")))
        )
        return jax.jit(wrap(f))(count, X, W), count[...]

    with pytest.warns(OverlapSkipped, match="later access to a mutable array"):
        actual = run(lambda f: overlap(f, policy=RING))
    chex.assert_trees_all_equal(actual, run(lambda f: f))
