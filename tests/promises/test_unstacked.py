"""With `stacked=False`, the loop around a replicated step stays as it is."""

from functools import partial

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training.train_state import TrainState
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from jaxlab.optim import (
    compressed_gossip,
    merge_replicas,
    replicate_state,
    replicate_step,
    stack_replicas,
    unstack_replicas,
)
from jaxlab.overlap import Policy, overlap
from tests.optim.conftest import compiled as compiled
from tests.optim.support.regression import (
    FEATURES,
    INITIAL,
    OUTPUTS,
    make_batches,
    make_optimizer,
    make_step,
    squared_error,
    train_reference,
)
from tests.optim.support.replicas import (
    X,
    Y,
    check_collectives,
    count_distinct,
    make_mesh,
)

pytestmark = pytest.mark.filterwarnings("ignore:with stacked=False")
slow = pytest.mark.slow
EXPECTED, LOSSES = train_reference(4, make_batches())


def start(tx):
    w = jnp.asarray(INITIAL)
    return w, tx.init(w)


@slow
def test_linen_loop_needs_no_change_and_has_no_barrier(compiled):
    @jax.jit
    def train_step(state, x, y):
        def compute_loss(params):
            return squared_error(state.apply_fn(params, x), y)

        loss, grads = jax.value_and_grad(compute_loss)(state.params)
        return state.apply_gradients(grads=grads), loss

    model = nn.Dense(OUTPUTS, use_bias=False)
    params = {"params": {"kernel": jnp.asarray(INITIAL)}}
    state = TrainState.create(apply_fn=model.apply, params=params, tx=make_optimizer(4))
    step = replicate_step(train_step, 4, stacked=False)
    for x, y in make_batches():
        state, loss = step(state, x, y)

    assert compiled.count("jit(train_step)") == 1
    assert int(state.step) == 7
    assert f"{loss:.3f}" == f"{LOSSES[0]:.3f}"
    assert sum(x.size for x in jax.tree.leaves(state.params)) == INITIAL.size
    np.testing.assert_allclose(model.apply(state.params, X), X @ EXPECTED[0], atol=1e-5)
    check_collectives(step.lower(state, X, Y), 2)

    params, losses = stack_replicas((state.params, loss), 4)
    np.testing.assert_allclose(params["params"]["kernel"], EXPECTED, atol=1e-5)
    np.testing.assert_allclose(losses, LOSSES, rtol=1e-5)
    stack_replicas((state.params, loss), 4)
    assert compiled.count("jit(_stack_arrays)") <= 1
    merged = merge_replicas(params)["params"]["kernel"]
    np.testing.assert_allclose(merged, EXPECTED.mean(0), atol=1e-5)


@slow
def test_nnx_objects_keep_their_replicas_through_an_evaluation(compiled):
    @nnx.jit
    def train_step(model, optimizer, metrics, batch, rngs):
        x, y = batch
        loss, grads = nnx.value_and_grad(lambda m: squared_error(m(x), y))(model)
        optimizer.update(model, grads)
        metrics.update(values=loss)
        return rngs.uniform((len(x),))

    @nnx.jit
    def eval_step(model, metrics):
        metrics.update(values=squared_error(model(X), Y))

    model = nnx.Linear(FEATURES, OUTPUTS, use_bias=False, rngs=nnx.Rngs(0))
    model.kernel[...] = INITIAL
    optimizer = nnx.Optimizer(model, make_optimizer(4), wrt=nnx.Param)
    metrics = nnx.metrics.Average()
    rngs = nnx.Rngs(0)
    step = replicate_step(train_step, 4, stacked=False)
    noise = []
    for batch in make_batches():
        noise.append(step(model, optimizer, metrics, batch, rngs))
        metrics.reset()
        eval_step(model, metrics)

    assert compiled.count("jit(train_step)") == 1
    assert len(np.unique(noise)) == 7 * len(X)
    expected = np.mean((X @ EXPECTED[0] - Y) ** 2)
    np.testing.assert_allclose(float(metrics.compute()), expected, rtol=1e-5)
    np.testing.assert_allclose(
        stack_replicas(model, 4).kernel[...], EXPECTED, atol=1e-5
    )


@slow
@pytest.mark.parametrize("order", ["w s x y", "w x y s", "x y w s", "w s ema x y"])
def test_the_batch_is_found_wherever_it_is(order):
    tx = make_optimizer(4)
    names = order.split()

    def step(*args):
        given = dict(zip(names, args, strict=True))
        params = given["w"]
        grads = jax.grad(lambda p: squared_error(given["x"] @ p["kernel"], given["y"]))(
            params
        )
        updates, opt_state = tx.update(grads, given["s"], params)
        return optax.apply_updates(params, updates), opt_state, given.get("ema")

    params = {"kernel": jnp.asarray(INITIAL), "unused": jnp.zeros(16)}
    values = {"w": params, "s": tx.init(params), "ema": params}
    replicated = replicate_step(step, 4, stacked=False)
    for values["x"], values["y"] in make_batches():
        values["w"], values["s"], _ = replicated(*(values[name] for name in names))
    kernels = stack_replicas(values["w"], 4)["kernel"]
    np.testing.assert_allclose(kernels, EXPECTED, atol=1e-5)


@slow
def test_results_for_each_example_cover_the_global_batch():
    tx = make_optimizer(4)

    def step(w, opt_state, x, y):
        # `square` has as many rows as a replica has examples, but none for each.
        results = {"rows": x @ w, "columns": y.T, "flat": x.ravel(), "square": w.T @ w}
        return *make_step(tx)(w, opt_state, x, y), results

    *_, results = replicate_step(step, 4, stacked=False)(*start(tx), X, Y)
    expected = {"rows": X @ INITIAL, "columns": Y.T, "flat": X.ravel()}
    expected["square"] = INITIAL.T @ INITIAL
    jax.tree.map(partial(np.testing.assert_allclose, atol=1e-5), results, expected)


@slow
def test_gradient_and_update_may_be_separate_steps():
    tx = make_optimizer(4)

    def compute_grads(params, opt_state, x, y):
        return jax.grad(lambda p: squared_error(x @ p["w"] + 0 * p["b"], y))(params)

    def apply_grads(params, opt_state, grads):
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    params = {"w": jnp.asarray(INITIAL), "b": jnp.zeros((1, OUTPUTS))}
    state = params, tx.init(params)
    compute = replicate_step(compute_grads, 4, stacked=False)
    apply = replicate_step(apply_grads, 4, stacked=False)
    for batch in make_batches():
        state = apply(*state, compute(*state, *batch))
    np.testing.assert_allclose(stack_replicas(state, 4)[0]["w"], EXPECTED, atol=1e-5)


@slow
def test_replicas_survive_stacking_and_a_scan():
    tx = make_optimizer(4)
    mesh = make_mesh(replica=4, model=2)
    step = replicate_step(make_step(tx), mesh, stacked=False)
    batches = tuple(map(np.stack, zip(*make_batches(), strict=True)))

    @jax.jit
    def train(state, batches):
        return jax.lax.scan(lambda s, b: (step(*s, *b)[:2], None), state, batches)[0]

    state = train(start(tx), jax.tree.map(lambda x: x[:3], batches))
    saved = jax.device_get(stack_replicas(state, mesh))
    state = train(unstack_replicas(saved, mesh), jax.tree.map(lambda x: x[3:], batches))
    np.testing.assert_allclose(stack_replicas(state[0], mesh), EXPECTED, atol=1e-5)


@slow
def test_replicas_that_restart_from_one_model_draw_different_numbers():
    tx = make_optimizer(4)

    def step(key, w, opt_state):
        key, sample_key = jax.random.split(key)
        return key, w, opt_state, jax.random.uniform(sample_key)

    replicated = replicate_step(step, 4, stacked=False)
    *state, _ = replicated(jax.random.PRNGKey(0), *start(tx))
    *_, noise = replicated(*jax.device_get(state))
    assert count_distinct(stack_replicas(noise, 4)) == 4
    assert noise == step(*step(jax.random.PRNGKey(0), *start(tx))[:3])[3]


@slow
@pytest.mark.parametrize("stacked", [False, True])
def test_gossip_leaves_the_state_sharded_as_it_was(stacked, compiled):
    mesh = make_mesh(replica=2, data=2, model=2)
    tx = compressed_gossip(optax.adam(0.1), axis_size=2)
    params = {"sharded": jnp.ones((8, 512)), "replicated": jnp.ones((8, 512))}
    columns = NamedSharding(mesh, P(None, "model"))
    params["sharded"] = jax.device_put(params["sharded"], columns)

    def train(params, opt_state, x):
        grads = jax.tree.map(lambda w: w * x.mean(), params)
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    state = params, tx.init(params)
    state = replicate_state(state, mesh) if stacked else state
    step = replicate_step(train, mesh, stacked=stacked)
    for _ in range(3):
        state = step(*state, X)
    assert compiled.count("jit(train)") == 1
    shapes = {k: x.sharding.shard_shape(x.shape)[-2:] for k, x in state[0].items()}
    assert shapes == {"sharded": (8, 256), "replicated": (8, 512)}


@slow
def test_unsharded_moments_of_a_jitted_init_follow_their_weights():
    mesh = make_mesh(replica=2, model=2)
    tx = compressed_gossip(optax.adam(0.1), axis_size=2)
    w = jax.device_put(INITIAL, NamedSharding(mesh, P(None, "model")))
    opt_state = jax.device_put(tx.init(w), NamedSharding(mesh, P()))
    _, opt_state, _ = replicate_step(make_step(tx), mesh, stacked=False)(
        w, opt_state, X, Y
    )
    assert optax.tree.get(opt_state, "nu").sharding.is_equivalent_to(w.sharding, 2)


def predict_under_shard_map(mesh, w, x):
    specs = P("data"), P(None, "model")
    matmul = jax.shard_map(
        jnp.matmul, mesh=mesh, in_specs=specs, out_specs=P("data", "model")
    )
    return matmul(x, w)


def predict_with_out_sharding(mesh, w, x):
    return jnp.dot(x, w, out_sharding=NamedSharding(mesh, P("data")))


def predict_with_a_constraint_over_all_axes(mesh, w, x):
    everywhere = NamedSharding(mesh, P(("replica", "data")))
    constrain = jax.jit(lambda x: x + 0, in_shardings=everywhere)
    return jax.lax.with_sharding_constraint(constrain(x) @ w, everywhere)


@slow
@pytest.mark.parametrize(
    "kind, predict",
    [
        (AxisType.Auto, predict_with_a_constraint_over_all_axes),
        (AxisType.Auto, predict_under_shard_map),
        (AxisType.Explicit, predict_under_shard_map),
        (AxisType.Explicit, predict_with_out_sharding),
    ],
)
def test_the_step_may_name_its_mesh(kind, predict):
    mesh = make_mesh(kind, replica=2, data=2, model=2)
    tx = make_optimizer(2)

    def step(w, opt_state, x, y):
        grads = jax.grad(lambda w: squared_error(predict(mesh, w, x), y))(w)
        updates, opt_state = tx.update(grads, opt_state, w)
        return optax.apply_updates(w, updates), opt_state

    w = jax.device_put(INITIAL, NamedSharding(mesh, P(None, "model")))
    state = w, tx.init(w)
    replicated = replicate_step(step, mesh, stacked=False)
    for batch in make_batches():
        state = replicated(
            *state, *jax.device_put(batch, NamedSharding(mesh, P("data")))
        )
    expected, _ = train_reference(2, make_batches())
    np.testing.assert_allclose(stack_replicas(state[0], mesh), expected, atol=1e-5)


@slow
@pytest.mark.parametrize("spec", [P("model"), P("data", "model")])
def test_a_language_model_trains_with_two_kinds_of_sharding(spec):
    """XLA's partitioner aborts on these lookups unless they are rewritten."""
    mesh = make_mesh(replica=2, data=2, model=2)
    tx = make_optimizer(2)
    tokens = np.arange(8 * 4).reshape(8, 4) % 16

    def compute_loss(table, tokens):
        logits = jnp.take(table, tokens, axis=0) @ table.T
        sharding = NamedSharding(mesh, P("data", None, "model"))
        logits = jax.lax.with_sharding_constraint(logits, sharding)
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens).mean()

    def step(table, opt_state, tokens):
        loss, grads = jax.value_and_grad(jax.checkpoint(compute_loss))(table, tokens)
        return tx.update(grads, opt_state, table)[0], loss

    table = jax.random.normal(jax.random.key(0), (16, 8))
    table = jax.device_put(table, NamedSharding(mesh, spec))
    result = replicate_step(step, mesh, stacked=False)(table, tx.init(table), tokens)
    loss, grads = jax.jit(jax.value_and_grad(compute_loss))(table, tokens[:4])
    np.testing.assert_allclose(result[0], -0.1 * grads, atol=1e-6)
    np.testing.assert_allclose(result[1], loss, rtol=1e-5)


@slow
def test_one_replica_trains_on_one_device(monkeypatch):
    monkeypatch.setattr(jax, "devices", lambda: jax.local_devices()[:1])
    tx = make_optimizer(1)
    state = start(tx)
    step = replicate_step(make_step(tx), 1, stacked=False)
    for batch in make_batches():
        *state, _ = step(*state, *batch)
    w = unstack_replicas(stack_replicas(state[0], 1), 1)
    np.testing.assert_allclose(w, train_reference(1, make_batches())[0][0], atol=1e-5)
    with pytest.raises(ValueError, match="JAX_NUM_CPU_DEVICES=4"):
        replicate_step(make_step(tx), 4, stacked=False)


@slow
def test_misuse_gives_the_remedy():
    tx = make_optimizer(4)
    mesh = make_mesh(replica=4, data=2)

    def call(step, state=None):
        replicate_step(step, mesh, stacked=False)(*state or start(tx), X, Y)

    with pytest.raises(ValueError, match="leave out replicate_state"):
        call(make_step(tx), replicate_state(start(tx), mesh))
    with pytest.raises(TypeError, match="receives 4 of the 16 examples"):
        call(lambda w, opt_state, x, y: x + jnp.zeros(X.shape))
    with pytest.raises(ValueError, match="axis_name must be 'replica'"):
        replicate_step(make_step(tx), mesh, axis_name="data", stacked=False)
    with pytest.raises(ValueError, match="without a leading axis of 4"):
        unstack_replicas(start(tx), mesh)


@slow
def test_overlap_around_the_step_keeps_the_replicas(compiled):
    mesh = make_mesh(replica=2, model=2)
    tx = make_optimizer(2)
    w = jax.device_put(INITIAL, NamedSharding(mesh, P("model")))
    state = w, tx.init(w)
    replicated = replicate_step(make_step(tx), mesh, stacked=False)
    step = overlap(replicated, policy=Policy(mode="ring"), on_skip="error")
    for batch in make_batches():
        *state, _ = step(*state, *batch)
    assert compiled.count("jit(step)") == 1, compiled
    expected, _ = train_reference(2, make_batches())
    np.testing.assert_allclose(stack_replicas(state[0], mesh), expected, atol=1e-5)


@slow
@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit])
@pytest.mark.parametrize("size", [1, 13])
def test_a_short_batch_repeats_its_first_examples(kind, size, caplog):
    mesh = make_mesh(kind, replica=4)
    tx = make_optimizer(4)

    def step(w, opt_state, x, y):
        return *make_step(tx)(w, opt_state, x, y), x @ w

    replicated = replicate_step(step, mesh, stacked=False)
    w, _, _, predictions = replicated(*start(tx), X[:size], Y[:size])
    order = np.arange(size + 3) % size
    expected, _ = train_reference(4, [(X[order], Y[order])])
    np.testing.assert_allclose(stack_replicas(w, mesh), expected, atol=1e-5)
    np.testing.assert_allclose(predictions, X[:size] @ INITIAL, atol=1e-5)
    assert f"a batch of {size} examples equally, so 3" in caplog.text
