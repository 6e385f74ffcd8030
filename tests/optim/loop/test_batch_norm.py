"""With steered gossip, BatchNorm has the statistics of the global batch."""

import jax
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx

from jaxlab import optim

X = np.repeat(np.float32([[0, 1], [4, -3]]), 4, axis=0)  # each replica has one kind
X += np.random.default_rng(0).normal(size=X.shape).astype("float32")
TX = optim.compressed_gossip(optax.sgd(0.1), axis_size=2)


def run_nnx(**options):
    model = nnx.BatchNorm(2, momentum=0.0, rngs=nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, TX, wrt=nnx.Param)

    @nnx.jit
    def step(model, optimizer, x):
        grads, y = nnx.grad(lambda m: ((y := m(x)).sum(), y), has_aux=True)(model)
        optimizer.update(model, grads)
        return y

    y = optim.replicate_step(step, 2, **options)(model, optimizer, X)
    assert model.axis_name is None
    return y


def run_linen(**options):
    model = nn.BatchNorm(use_running_average=False)
    variables = model.init(jax.random.key(0), X)

    @jax.jit
    def step(params, opt_state, x):
        y, _ = model.apply(variables | {"params": params}, x, mutable="batch_stats")
        _, opt_state = TX.update(params, opt_state, params)
        return opt_state, y

    params = variables["params"]
    return optim.replicate_step(step, 2, **options)(params, TX.init(params), X)[1]


def run_equinox(**options):
    import equinox as eqx

    model, state = eqx.nn.make_with_state(eqx.nn.BatchNorm)(2, "batch", mode="batch")

    @eqx.filter_jit
    def step(model, state, opt_state, x):
        y, state = jax.vmap(model, (0, None), (0, None), axis_name="batch")(x, state)
        params = eqx.filter(model, eqx.is_array)
        updates, opt_state = TX.update(params, opt_state, params)
        return eqx.apply_updates(model, updates), state, opt_state, y

    opt_state = TX.init(eqx.filter(model, eqx.is_array))
    replicated = optim.replicate_step(step, 2, **options)
    model, *_, y = replicated(model, state, opt_state, X)
    assert model.axis_name == "batch"
    return y


def normalize(x):
    return (x - x.mean(-2, keepdims=True)) / x.std(-2, keepdims=True)


LIBRARIES = [
    run_nnx,
    pytest.param(run_linen, marks=pytest.mark.slow),
    pytest.param(
        run_equinox, marks=[pytest.mark.slow, pytest.mark.requires("equinox")]
    ),
]


@pytest.mark.parametrize("run", LIBRARIES)
def test_replicas_normalize_as_one_batch_does(run):
    np.testing.assert_allclose(run().stacked.reshape(X.shape), normalize(X), atol=1e-3)


@pytest.mark.slow
def test_each_can_keep_its_own_statistics():
    y = run_nnx(sync_batch_norm=False)
    np.testing.assert_allclose(y.stacked, normalize(X.reshape(2, 4, 2)), atol=1e-3)


@pytest.mark.slow
def test_a_count_is_not_summed_if_examples_were_repeated():
    def step(w, state, x):
        return w, TX.update(w, state, w)[1], (x[:, 0] < 99).sum()

    replicated = optim.replicate_step(step, 2)
    w = np.ones(2, "float32")
    *_, count = replicated(w, TX.init(w), X[:7])
    with pytest.raises(ValueError, match="count some examples twice"):
        count.sum()
