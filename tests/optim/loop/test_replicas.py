"""A step that receives a plain state returns `Replicas`, which are never one model."""

import contextlib
import pickle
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

from jaxlab import health
from jaxlab.optim import (
    Replicas,
    compressed_gossip,
    mean_params,
    merge_replicas,
    replicate_state,
    replicate_step,
    resize,
    select_replica,
)
from jaxlab.optim.loop import _compat
from jaxlab.overlap import Policy, overlap
from jaxlab.overlap.analysis.hlo_collectives import collectives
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
from tests.support.cases import campaign, each_value_once

slow = pytest.mark.slow
EXPECTED, LOSSES = train_reference(4, make_batches())
REMEDY = "merge_replicas"


def start(tx, w=INITIAL):
    w = jnp.asarray(w)
    return w, tx.init(w)


def train(step, state, batches=None):
    for batch in batches or make_batches():
        *state, loss = step(*state, *batch)
    return *state, loss


def test_linen_loop_matches_the_reference_and_has_no_barrier(compiled):
    @jax.jit
    def train_step(state, x, y):
        def compute_loss(params):
            return squared_error(state.apply_fn(params, x), y)

        loss, grads = jax.value_and_grad(compute_loss)(state.params)
        return state.apply_gradients(grads=grads), {"loss": loss}

    model = nn.Dense(OUTPUTS, use_bias=False)
    params = {"params": {"kernel": jnp.asarray(INITIAL)}}
    state = TrainState.create(apply_fn=model.apply, params=params, tx=make_optimizer(4))
    step = replicate_step(train_step, make_mesh(replica=4))
    for x, y in make_batches():
        state, metrics = step(state, x, y)

    assert compiled.count("jit(train_step)") == 1
    assert int(state.step) == 7
    assert f"{metrics['loss']:.3f}" == f"{LOSSES.mean():.3f}"
    kernel = state.params["params"]["kernel"]
    np.testing.assert_allclose(kernel.stacked, EXPECTED, atol=1e-5)
    np.testing.assert_allclose(merge_replicas(kernel), EXPECTED.mean(0), atol=1e-5)
    np.testing.assert_allclose(select_replica(kernel, 2), EXPECTED[2], atol=1e-5)
    check_collectives(step.lower(state, X, Y), 1)
    for apply in model.apply, jax.jit(model.apply):
        with pytest.raises(TypeError, match=REMEDY):
            apply(state.params, X)


@pytest.mark.parametrize(
    "use",
    [
        lambda w: X @ w,
        lambda w: jnp.asarray(X) @ w,
        lambda w: jnp.dot(X, w),
        lambda w: jax.lax.dot(jnp.asarray(X), w),
        lambda w: jax.jit(lambda w: w * 2)(w),
        lambda w: w[0],
        lambda w: w.T,
        lambda w: w.shape,
        lambda w: w.mean(),
        np.asarray,
        list,
    ],
)
def test_use_as_one_array_names_the_remedy(use):
    with pytest.raises((TypeError, AttributeError, ValueError), match=REMEDY):
        use(Replicas(jnp.zeros((2, *INITIAL.shape))))


def test_a_scalar_reads_as_the_mean_unless_it_is_a_count_that_differs():
    loss = Replicas(np.float32([1, 2]))
    assert float(loss) == loss.item() == np.mean([loss, loss]) == 1.5
    assert (1 + loss, loss * loss, 3 / loss, str(loss)) == (2.5, 2.25, 2, "1.5")
    assert loss < 2 and float(pickle.loads(pickle.dumps(loss))) == 1.5
    assert int(Replicas(np.int32([7, 7]))) == 7
    correct = Replicas(np.int32([3, 4]))
    assert correct.sum() == 7
    with pytest.raises(TypeError, match=r"\[3, 4\]: call sum"):
        correct + 1


def test_merging_before_the_first_step_gives_the_model_or_raises(caplog):
    square = {"kernel": jnp.eye(4), "bias": jnp.arange(4.0)}
    state = square, make_optimizer(4).init(square)
    layers = {"kernel": jnp.asarray(INITIAL), "bias": jnp.zeros(OUTPUTS)}
    for plain in state, layers:
        for model in merge_replicas(plain), select_replica(plain, 1):
            jax.tree.map(
                partial(np.testing.assert_array_equal, strict=True), model, plain
            )
    stacked = replicate_state(square, make_mesh(replica=4))
    np.testing.assert_array_equal(merge_replicas(stacked)["kernel"], np.eye(4))
    assert not caplog.text
    # These could also be four replicas on one device.
    for bare in square, jnp.zeros(8):
        with pytest.raises(ValueError, match="together with the optimizer's state"):
            merge_replicas(bare)


def test_infinities_that_all_replicas_share_are_merged():
    mask = jnp.array([[0, -np.inf], [2, -np.inf]])
    assert merge_replicas(Replicas(mask)).tolist() == [1, -np.inf]
    with pytest.raises(ValueError, match="replica 1 is not finite"):
        merge_replicas(Replicas(mask.at[0, 1].set(0)))


def test_an_integer_stays_one_without_jit_and_a_counter_compiles_once_more(compiled):
    kinds = []

    def step(w, opt_state, x, width, counter):
        kinds.append((type(width), type(counter)))
        return w, opt_state, x[:, :width].sum() + counter

    replicated = replicate_step(step, make_mesh(replica=2))
    state = replicated.replicate(start(make_optimizer(2)))
    for counter, width in enumerate([2, 2, 2, 2, 3]):
        *state, total = replicated(*state, X, width, counter)
        expected = X[:, :width].sum() + 2 * counter
        np.testing.assert_allclose(total.sum(), expected, rtol=1e-5)
    assert kinds[0] == (int, int) and kinds[-1][0] is int
    assert compiled.count("jit(step)") == 3


@slow
def test_nnx_objects_are_updated_when_an_integer_changes():
    def step(model, optimizer, x, repeats, counter):
        for _ in range(repeats):
            model.bias[...] += counter

    model = nnx.Linear(FEATURES, OUTPUTS, rngs=nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, make_optimizer(2), wrt=nnx.Param)
    replicated = replicate_step(step, make_mesh(replica=2))
    for counter, repeats in enumerate([1, 1, 1, 2]):
        replicated(model, optimizer, X, repeats, counter)
    np.testing.assert_array_equal(merge_replicas(model).bias[...], 1 + 2 + 2 * 3)


@slow
def test_nnx_objects_hold_their_replicas(compiled):
    @nnx.jit(donate_argnums=(0, 1))
    def train_step(model, optimizer, metrics, batch, rngs):
        x, y = batch
        loss, grads = nnx.value_and_grad(lambda m: squared_error(m(x), y))(model)
        optimizer.update(model, grads)
        metrics.update(values=loss)
        return rngs.uniform((len(x),))

    model = nnx.Linear(FEATURES, OUTPUTS, use_bias=False, rngs=nnx.Rngs(0))
    model.kernel[...] = INITIAL
    optimizer = nnx.Optimizer(model, make_optimizer(4), wrt=nnx.Param)
    metrics = nnx.metrics.Average()
    rngs = nnx.Rngs(0)
    step = replicate_step(train_step, 4)
    noise = []
    for number, batch in enumerate(make_batches()):
        if number:
            metrics.reset()
        noise.append(step(model, optimizer, metrics, batch, rngs).stacked)

    assert compiled.count("jit(train_step)") == 1
    assert len(np.unique(noise)) == 7 * len(X)
    np.testing.assert_allclose(float(metrics.compute()), LOSSES.mean(), rtol=1e-5)
    merged = merge_replicas(model)
    np.testing.assert_allclose(merged(X), X @ EXPECTED.mean(0), atol=1e-5)
    last = select_replica(model, 3)
    np.testing.assert_allclose(last.kernel[...], EXPECTED[3], atol=1e-5)
    for call in model, partial(nnx.jit(lambda m, x: m(x)), model):
        with pytest.raises(TypeError, match=REMEDY):
            call(X)


@slow
@pytest.mark.requires("equinox")
def test_equinox_modules_hold_their_replicas(compiled):
    import equinox as eqx

    class Model(eqx.Module):
        kernel: jax.Array
        loss: object
        scale: float

    tx = make_optimizer(4)

    @eqx.filter_jit
    def train_step(model, opt_state, x, y):
        compute_loss = lambda m: m.scale * m.loss(x @ m.kernel, y)  # noqa: E731
        loss, grads = eqx.filter_value_and_grad(compute_loss)(model)
        updates, opt_state = tx.update(grads, opt_state, model)
        return eqx.apply_updates(model, updates), opt_state, loss

    model = Model(jnp.asarray(INITIAL), squared_error, 1.0)
    state = model, tx.init(eqx.filter(model, eqx.is_array))
    model, _, loss = train(replicate_step(train_step, 4), state)
    assert compiled.count("jit(train_step)") == 1
    np.testing.assert_allclose(loss.stacked, LOSSES, rtol=1e-5)
    merged = merge_replicas(model)
    np.testing.assert_allclose(merged.kernel, EXPECTED.mean(0), atol=1e-5)
    assert merged.scale == 1.0 and merged.loss is squared_error


@slow
@pytest.mark.parametrize(
    ("order", "devices"),
    each_value_once(["w s x y", "w x y s", "x y w s", "w s ema x y"], [1, 8]),
)
def test_the_batch_is_found_wherever_it_is(order, devices, monkeypatch):
    monkeypatch.setattr(jax, "devices", lambda: jax.local_devices()[:devices])
    tx = make_optimizer(4)
    names = order.split()

    def step(*args):
        given = dict(zip(names, args, strict=True))
        x, y, params = given["x"], given["y"], given["w"]
        grads = jax.grad(lambda p: squared_error(x @ p["kernel"], y))(params)
        updates, opt_state = tx.update(grads, given["s"], params)
        return optax.apply_updates(params, updates), opt_state, given.get("ema")

    params = {"kernel": jnp.asarray(INITIAL), "unused": jnp.zeros(16)}
    values = {"w": params, "s": tx.init(params), "ema": params}
    replicated = replicate_step(step, 4)
    for values["x"], values["y"] in make_batches():
        results = replicated(*(values[name] for name in names))
        values["w"], values["s"], values["ema"] = results
    np.testing.assert_allclose(values["w"]["kernel"].stacked, EXPECTED, atol=1e-5)


@slow
def test_a_call_that_differs_from_the_last_is_not_taken_for_it():
    tx = make_optimizer(4)

    @partial(jax.jit, static_argnames="sign")
    def step(w, opt_state, x, scale, sign, negate):
        total = jnp.where(negate, -1, 1) * sign * scale * x.sum()
        return w, opt_state, total

    replicated = replicate_step(step, 4)
    state = start(tx)
    on_one_device = jax.device_put(X, jax.devices()[5])
    for x in X, X, jnp.asarray(X), on_one_device, X[:8], np.ones((16, 6), int), X:
        for scale, sign, negate in (2, 1, False), (0.5, 1, False), (0.5, -1, True):
            *state, total = replicated(*state, x, scale, sign=sign, negate=negate)
            np.testing.assert_allclose(total.sum(), scale * x.sum(), rtol=1e-4)
        state = jax.device_get(state) if x is on_one_device else state


@slow
def test_the_step_runs_in_a_scan_and_with_a_short_batch(caplog):
    tx = make_optimizer(4)
    step = replicate_step(make_step(tx), make_mesh(replica=4, model=2))
    batches = tuple(map(np.stack, zip(*make_batches(), strict=True)))
    scan = partial(jax.lax.scan, lambda s, b: (step(*s, *b)[:2], None))
    (w, _), _ = jax.jit(scan)(step.replicate(start(tx)), batches)
    np.testing.assert_allclose(w.stacked, EXPECTED, atol=1e-5)

    w, _, _ = step(*start(tx), X[:13], Y[:13])
    order = np.arange(16) % 13
    expected, _ = train_reference(4, [(X[order], Y[order])])
    np.testing.assert_allclose(w.stacked, expected, atol=1e-5)
    assert "a batch of 13 examples equally, so 3" in caplog.text


def predict_under_shard_map(mesh, w, x):
    specs = dict(in_specs=(P("data"), P(None, "model")), out_specs=P("data", "model"))
    return jax.shard_map(jnp.matmul, mesh=mesh, **specs)(x, w)


def predict_with_out_sharding(mesh, w, x):
    spec = P("data")
    return jnp.dot(x, w, out_sharding=NamedSharding(mesh, spec) if mesh else spec)


def predict_with_a_constraint(_, w, x):
    sharding = NamedSharding(make_mesh(replica=2, data=2, model=2), P("data"))
    return jax.lax.with_sharding_constraint(x @ w, sharding)


@slow
@pytest.mark.parametrize(
    "kind, predict",
    [
        (AxisType.Auto, predict_with_a_constraint),
        (AxisType.Auto, predict_under_shard_map),
        (AxisType.Explicit, predict_under_shard_map),
        (AxisType.Explicit, predict_with_out_sharding),
    ],
)
def test_a_sharded_step_works_once_it_does_not_name_its_mesh(kind, predict):
    mesh = make_mesh(kind, replica=2, data=2, model=2)
    tx = make_optimizer(2)

    def step(named_mesh, w, opt_state, x, y):
        compute_loss = lambda w: squared_error(predict(named_mesh, w, x), y)  # noqa: E731
        loss, grads = jax.value_and_grad(compute_loss)(w)
        updates, opt_state = tx.update(grads, opt_state, w)
        return optax.apply_updates(w, updates), opt_state, loss

    state = start(tx, jax.device_put(INITIAL, NamedSharding(mesh, P(None, "model"))))
    batches = jax.device_put(make_batches(), NamedSharding(mesh, P("data")))
    if predict is not predict_with_a_constraint:
        with pytest.raises(ValueError, match="must not name its mesh"):
            train(replicate_step(partial(step, mesh), mesh), state, batches)
    replicated = replicate_step(partial(step, None), mesh)
    w, opt_state, _ = train(replicated, state, batches)
    expected, _ = train_reference(2, make_batches())
    np.testing.assert_allclose(w.stacked, expected, atol=1e-5)
    assert merge_replicas(w).sharding.is_equivalent_to(state[0].sharding, 2)
    check_collectives(replicated.lower(w, opt_state, *batches[0]), 4)


@slow
@pytest.mark.parametrize("names", [("data", None, None), ("embed", "heads", "kv")])
def test_linen_annotations_that_fail_under_a_mesh_name_the_remedy(names):
    tx = make_optimizer(4)

    def run(annotate):
        init = annotate(lambda *_: jnp.asarray(INITIAL), names)
        model = nn.DenseGeneral((2, 2), use_bias=False, kernel_init=init)

        def step(params, opt_state, x, y):
            predict = lambda p: model.apply(p, x).reshape(y.shape)  # noqa: E731
            grads = jax.grad(lambda p: squared_error(predict(p), y))(params)
            updates, opt_state = tx.update(grads, opt_state, params)
            return optax.apply_updates(params, updates), opt_state, 0.0

        params = model.init(jax.random.key(0), X)
        return train(replicate_step(step, 4), (params, tx.init(params)))[0]

    with pytest.raises(ValueError, match="by nn.with_logical_partitioning"):
        run(nn.with_partitioning)
    (kernel,) = jax.tree.leaves(run(nn.with_logical_partitioning))
    np.testing.assert_allclose(kernel.reshape(EXPECTED.shape), EXPECTED, atol=1e-5)


@slow
def test_overlap_and_the_monitor_wrap_the_step(compiled):
    mesh = make_mesh(replica=2, model=2)
    tx = make_optimizer(2)
    state = start(tx, jax.device_put(INITIAL, NamedSharding(mesh, P("model"))))
    step = replicate_step(make_step(tx), mesh)
    step = overlap(step, policy=Policy(mode="ring"), on_skip="error")
    with health.monitor() as monitor:
        w, opt_state, _ = train(monitor.wrap(step), state)
        *_, loss = monitor.wrap(step)(w, opt_state, X, np.where(Y == Y[-1], np.nan, Y))
        monitor.record_loss(loss)
    assert compiled.count("jit(step)") == 1, compiled
    expected, _ = train_reference(2, make_batches())
    np.testing.assert_allclose(w.stacked, expected, atol=1e-5)
    assert "nan" in str(monitor.findings).lower()


@slow
@pytest.mark.parametrize("fan_out", [campaign(False), True])
def test_the_same_bytes_cross_replicas_as_with_bare_arrays(fan_out):
    mesh = make_mesh(replica=4, model=2)
    tx = compressed_gossip(optax.adam(0.1), axis_size=4, fan_out=fan_out)
    state = start(tx, jax.device_put(INITIAL, NamedSharding(mesh, P(None, "model"))))

    def list_crossing(state):
        lowered = replicate_step(make_step(tx), mesh).lower(*state, X, Y)
        return sorted(
            (op.kind, op.bytes)
            for op in collectives(lowered.compile().as_text())
            if any(len({d // 2 for d in x}) > 1 for x in (*op.pairs, *op.groups))
        )

    crossing = list_crossing(state)
    assert {kind for kind, _ in crossing} == {"collective-permute"}
    assert crossing == list_crossing(replicate_state(state, mesh))


@slow
def test_compiler_options_and_the_other_options_of_jit_are_kept():
    mesh = make_mesh(replica=4, model=2)
    tx = make_optimizer(4)
    columns = NamedSharding(mesh, P(None, "model"))

    def run(options):
        step = jax.jit(
            lambda w, opt_state, x, y, sign: make_step(tx)(
                w, opt_state, x, int(sign) * y
            ),
            out_shardings=(columns, None, None),
            static_argnums=4,
            donate_argnums=0,
            compiler_options=options,
        )
        step = replicate_step(step, mesh)
        state = step.replicate(start(tx))
        w, *_ = train(step, state, [(x, y, 1) for x, y in make_batches()])
        assert state[0].stacked.is_deleted()
        return w.stacked

    result = run({"xla_gpu_enable_latency_hiding_scheduler": True})
    np.testing.assert_allclose(result, EXPECTED, atol=1e-5)
    with pytest.raises(jax.errors.JaxRuntimeError, match="xla_no_such_option"):
        run({"xla_no_such_option": True})


@slow
def test_without_the_private_options_of_jit_the_step_warns_and_works(monkeypatch):
    monkeypatch.setattr(_compat, "_OPTIONS_ATTRIBUTE", "_removed")
    tx = make_optimizer(4)
    with pytest.warns(UserWarning, match="no argument is donated or static"):
        step = replicate_step(jax.jit(make_step(tx), donate_argnums=0), 4)
    np.testing.assert_allclose(train(step, start(tx))[0].stacked, EXPECTED, atol=1e-5)


@slow
def test_state_in_the_memory_of_the_host_stays_there(compiled):
    mesh = make_mesh(replica=4)
    tx = make_optimizer(4)

    def step(w, opt_state, x, y):
        opt_state = jax.device_put(opt_state, jax.memory.Space.Device)
        w, opt_state, loss = make_step(tx)(w, opt_state, x, y)
        return w, jax.device_put(opt_state, jax.memory.Space.Host), loss

    def list_kinds(shardings):
        return [{x.memory_kind for x in jax.tree.leaves(part)} for part in shardings]

    w, opt_state = start(tx)
    on_host = NamedSharding(mesh, P(), memory_kind="pinned_host")
    state = w, jax.device_put(opt_state, on_host)
    replicated = replicate_step(step, mesh)
    shardings = jax.tree.map(lambda x: x.sharding, replicated.replicate(state))
    assert list_kinds(shardings) == [{"device"}, {"pinned_host"}]
    w, opt_state, _ = train(replicated, state)
    np.testing.assert_allclose(w.stacked, EXPECTED, atol=1e-5)
    shardings = jax.tree.map(lambda x: x.sharding, (w, opt_state))
    assert list_kinds(shardings) == [{"device"}, {"pinned_host"}]
    assert merge_replicas(opt_state).slow.shape == INITIAL.shape


@slow
@pytest.mark.parametrize("change", ["step", "resize", "optimizer"])
def test_gossip_converges_after_a_change_of_replicas_or_optimizer(change):
    def build(replicas, lr):
        tx = compressed_gossip(optax.sgd(lr), axis_size=replicas)
        return tx, replicate_step(make_step(tx), make_mesh(replica=replicas))

    tx, step = build(2, 0.1)
    w, opt_state, _ = train(step, start(tx))
    assert count_distinct(w.stacked) == 2
    mean = mean_params(w)
    tx, step = build(2 if change == "optimizer" else 4, 0.0)
    if change == "optimizer":
        opt_state = tx.init(mean)
    elif change == "resize":
        w, opt_state = resize(w, 4), resize(opt_state, 4)
    w, *_ = train(step, (w, opt_state), make_batches(100))
    assert np.ptp(np.asarray(w.stacked), axis=0).max() < 1e-2


@slow
@pytest.mark.parametrize(
    "check",
    [
        jax.checking_leaks,
        partial(jax.numpy_dtype_promotion, "strict"),
        partial(jax.debug_nans, True),
        campaign(contextlib.nullcontext),
    ],
)
def test_the_step_passes_the_checks_of_jax(check):
    tx = compressed_gossip(optax.sgd(0.1), axis_size=4)
    state = start(tx)
    with check():
        w, *_ = train(replicate_step(make_step(tx), 4), state)
        assert np.isfinite(merge_replicas(w)).all()
