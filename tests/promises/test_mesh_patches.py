"""The released forms of `replicate_step` warn, and keep their patches to themselves."""

import threading

import flax.linen as nn
import jax
import jax.numpy as jnp
import optax
import pytest
from flax.core import meta
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jaxlab import optim
from jaxlab._legacy import mesh_patches
from tests.optim.support.regression import INITIAL
from tests.optim.support.replicas import X, make_mesh

slow = pytest.mark.slow
released = pytest.mark.filterwarnings("ignore:with stacked=False")


def make_gossip_step(during_trace):
    tx = optim.compressed_gossip(optax.sgd(0.1), axis_size=2)

    def step(w, opt_state, x):
        updates, opt_state = tx.update(during_trace(w) - x.mean(), opt_state, w)
        return w + updates, opt_state

    w = jnp.asarray(INITIAL)
    return step, (w, tx.init(w), X)


def test_the_released_form_warns_of_what_it_gets_wrong(pytestconfig):
    step, _ = make_gossip_step(lambda w: w)
    with pytest.warns(FutureWarning, match="sharded evaluation") as warnings:
        optim.replicate_step(step, 2, stacked=False)
    (warning,) = warnings
    # Python shows it once for each line that it names. The type checks add frames.
    assert warning.filename == __file__ or pytestconfig.getoption("check_types")


@slow
@released
def test_the_released_form_may_name_a_mesh_of_only_the_replicas():
    mesh = make_mesh(replica=2)
    double = jax.shard_map(lambda w: w * 2, mesh=mesh, in_specs=P(), out_specs=P())
    results = []
    for function in double, lambda w: w * 2:
        step, arguments = make_gossip_step(function)
        results.append(optim.replicate_step(step, mesh, stacked=False)(*arguments)[0])
    assert jnp.array_equal(*results)


@slow
@released
def test_the_released_form_leaves_no_patched_trace_in_a_cache():
    mesh = make_mesh(replica=2, model=2)
    layer = jax.jit(lambda w: nn.Partitioned(w, ("model",)).unbox() * 2)
    step, arguments = make_gossip_step(layer)
    optim.replicate_step(step, mesh, stacked=False)(*arguments)
    specs = dict(in_specs=P(), out_specs=P(), axis_names={"replica"}, check_vma=False)
    own = jax.jit(jax.shard_map(layer, mesh=mesh, **specs))
    w = jax.device_put(arguments[0], NamedSharding(mesh, P()))
    assert "sharding_constraint" in str(jax.make_jaxpr(own)(w))


@slow
@released
def test_the_released_form_patches_for_one_thread_at_a_time():
    original = meta.get_global_mesh
    results = []

    def start_other_threads(w):
        mesh = jax.sharding.get_abstract_mesh()

        def read_mesh():
            with jax.sharding.use_abstract_mesh(mesh):
                results.append(meta.get_global_mesh() == mesh)

        reader = threading.Thread(target=read_mesh)
        reader.start()
        reader.join()
        if not tracer.ident:
            tracer.start()
        return w

    def trace(during_trace):
        step, arguments = make_gossip_step(during_trace)
        optim.replicate_step(step, 2, stacked=False).lower(*arguments)
        results.append(True)

    unbox = lambda w: nn.Partitioned(w, ("embed",)).unbox()  # noqa: E731
    tracer = threading.Thread(target=trace, args=(unbox,))
    trace(start_other_threads)
    tracer.join()
    assert results == [True] * 3 and meta.get_global_mesh is original


@slow
@released
def test_without_the_private_names_the_released_form_names_the_remedy(monkeypatch):
    replace = mesh_patches._replace
    monkeypatch.setattr(mesh_patches, "_replace", lambda m, _, f: replace(m, "gone", f))
    step, arguments = make_gossip_step(lambda w: w)
    optim.replicate_step(step, 2, stacked=False).lower(*arguments)
    step, arguments = make_gossip_step(lambda w: nn.Partitioned(w, ("embed",)).unbox())
    with pytest.raises(ValueError, match="with_logical_partitioning"):
        optim.replicate_step(step, 2, stacked=False).lower(*arguments)
