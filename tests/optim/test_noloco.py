"""Tests NoLoCo against its equations, with replicas simulated by vmap."""

import contextlib
import doctest
import importlib
import warnings
from functools import partial

import hypothesis
import hypothesis.strategies as st
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxlab.optim import (
    diloco,
    gamma_max,
    mean_params,
    noloco,
    outer_step,
    partners,
    replica_axes,
    replicate,
    resize,
)
from tests.optim.support.noloco_reference import groups_of, outer_round
from tests.support.cases import campaign, slow_after

TREE = {"a": (3, 4), "b": {"c": (5,), "d": ()}}


def random_tree(rng, replicas):
    return jax.tree.map(
        lambda shape: rng.normal(size=(replicas, *shape)),
        TREE,
        is_leaf=lambda x: isinstance(x, tuple),
    )


def flatten(tree):
    """Flattens a stacked tree to float64[replicas, elements]."""
    leaves = [np.asarray(x, np.float64) for x in jax.tree.leaves(tree)]
    return np.concatenate([x.reshape(len(x), -1) for x in leaves], axis=1)


def init_replicas(tx, params):
    """Returns the stacked state of all replicas, and its vmap axes."""
    single = jax.eval_shape(tx.init, jax.tree.map(lambda x: x[0], params))
    axes = replica_axes(single)
    return jax.jit(jax.vmap(tx.init, out_axes=axes))(params), axes


def make_step(tx, axes, **fixed):
    """Returns a jitted, vmapped step that takes explicit gradients."""

    def step(params, state, grads):
        updates, state = tx.update(grads, state, params, **fixed)
        return optax.apply_updates(params, updates), state

    return jax.jit(
        jax.vmap(step, in_axes=(0, axes, 0), out_axes=(0, axes), axis_name="replica")
    )


def float_type(x64):
    return jax.enable_x64(True) if x64 else contextlib.nullcontext()


@pytest.mark.parametrize(
    ("x64", "pairing", "group", "replicas", "nesterov", "exchange"),
    [
        *slow_after(
            1,
            [
                (True, "round_robin", 2, 7, True, "pair"),
                (False, "random", 4, 8, False, "fused"),
                (True, "all", 2, 5, True, "fused"),
                (True, "round_robin", 4, 10, True, "pair"),
                (True, "round_robin", 2, 1, False, "fused"),
            ],
        ),
        campaign(False, "round_robin", 2, 7, True, "pair"),
        campaign(True, "random", 4, 8, False, "fused"),
        campaign(True, "round_robin", 2, 8, False, "fused"),
        campaign(True, "random", 2, 6, False, "pair"),
        campaign(False, "all", 2, 5, True, "fused"),
        campaign(True, "random", 8, 8, False, "fused"),
    ],
)
def test_matches_the_reference_equations(
    x64, pairing, group, replicas, nesterov, exchange
):
    rounds, inner_steps, lr = 20, 3, 0.1
    rates = dict(alpha=0.4, beta=0.8, gamma=0.6)
    rng = np.random.default_rng(replicas)
    with float_type(x64):
        dtype = jnp.float64 if x64 else jnp.float32
        tx = noloco(
            optax.sgd(lr),
            inner_steps=inner_steps,
            outer_lr=0.8,
            momentum=0.4,
            gamma=0.6,
            nesterov=nesterov,
            axis_size=replicas,
            pairing=pairing,
            group_size=group,
            seed=3,
            exchange=exchange,
            slow_dtype=dtype,
        )
        params = jax.tree.map(
            partial(jnp.asarray, dtype=dtype), random_tree(rng, replicas)
        )
        state, axes = init_replicas(tx, params)
        step = make_step(tx, axes)
        phi, m = flatten(params), np.zeros_like(flatten(params))
        theta = phi
        for outer in range(rounds):
            for _ in range(inner_steps):
                grads = jax.tree.map(
                    partial(jnp.asarray, dtype=dtype), random_tree(rng, replicas)
                )
                params, state = step(params, state, grads)
                theta = theta - lr * flatten(grads)
            if pairing == "all":
                groups = [list(range(replicas))] * replicas
            else:
                row = partners(pairing, replicas, 3, outer, group_size=group)
                groups = groups_of(row)
            phi, m = outer_round(theta, phi, m, groups, nesterov=nesterov, **rates)
            theta = phi
        tolerance = 1e-12 if x64 else 1e-5
        np.testing.assert_allclose(flatten(state.slow), phi, atol=tolerance)
        np.testing.assert_allclose(flatten(state.momentum), m, atol=tolerance)
        np.testing.assert_allclose(flatten(params), phi, atol=tolerance)
        assert int(state.count) == rounds * inner_steps


def one_exchange(phi, theta, m, replicas, **settings):
    """Runs only the outer step, on [replicas, elements] arrays."""
    runtime_args = {k: settings.pop(k) for k in ("alive", "weight") if k in settings}
    tx = noloco(optax.sgd(0.0), axis_size=replicas, inner_steps=1, **settings)
    state, axes = init_replicas(tx, phi)
    state = state._replace(momentum=m, count=jnp.int32(1))
    exchange = partial(
        outer_step, axis_size=replicas, inner_steps=1, **settings, **runtime_args
    )
    stacked = jax.vmap(
        exchange, in_axes=(0, axes), out_axes=(0, axes), axis_name="replica"
    )
    return jax.jit(stacked)(theta, state)


@pytest.mark.campaign
@pytest.mark.slow
@hypothesis.settings(max_examples=6)  # each compiles
@hypothesis.given(
    seed=st.integers(0, 2**31),
    replicas=st.integers(1, 9),
    alpha=st.floats(0, 0.9),
    gamma_fraction=st.floats(0.01, 0.99),
    wire=st.sampled_from([None, "bfloat16", "int8"]),
    exchange=st.sampled_from(["fused", "pair"]),
    group=st.sampled_from([2, 4]),
    alive=st.booleans(),
)
def test_mean_follows_the_scalar_recursion(
    seed, replicas, alpha, gamma_fraction, wire, exchange, group, alive
):
    """CI checks the whole update, in `test_matches_the_reference_equations`."""
    rng = np.random.default_rng(seed)
    phi, theta, m = (
        jnp.asarray(rng.normal(size=(replicas, 33)), jnp.float32) for _ in range(3)
    )
    settings = {}
    if alive:
        settings["alive"] = jnp.asarray(rng.random(replicas) < 0.6)
    gamma = gamma_fraction * gamma_max(alpha, replicas, group)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the warning about slow contraction
        _, state = one_exchange(
            phi,
            theta,
            m,
            replicas,
            momentum=alpha,
            gamma=gamma,
            outer_lr=0.7,
            wire_dtype=wire,
            exchange=exchange,
            group_size=group,
            seed=seed % 1000,
            **settings,
        )
    expected = alpha * np.mean(m, 0) + 0.7 * np.mean(theta - phi, 0)
    np.testing.assert_allclose(np.mean(state.momentum, 0), expected, atol=2e-6)
    np.testing.assert_allclose(
        np.mean(state.slow, 0), np.mean(phi, 0) + expected, atol=2e-6
    )


@pytest.mark.slow
@pytest.mark.parametrize("pairing", ["round_robin", "all"])
def test_weights_preserve_the_weighted_mean(pairing):
    rng = np.random.default_rng(0)
    phi, theta, m = (
        jnp.asarray(rng.normal(size=(6, 9)), jnp.float32) for _ in range(3)
    )
    weight = jnp.asarray([1.0, 2, 0.5, 4, 0, 1])
    _, state = one_exchange(phi, theta, m, 6, weight=weight, pairing=pairing)
    mean = partial(np.average, axis=0, weights=np.asarray(weight))
    expected = 0.5 * mean(m) + 0.7 * mean(theta - phi)
    np.testing.assert_allclose(mean(state.momentum), expected, atol=1e-6)


@pytest.mark.parametrize("group", slow_after(1, [2, 4]))
def test_weighted_exchange_matches_the_reference(group):
    rng = np.random.default_rng(1)
    phi, theta, m = (
        jnp.asarray(rng.normal(size=(8, 9)), jnp.float32) for _ in range(3)
    )
    weight = np.asarray([1.0, 2, 0.5, 4, 3, 1, 1, 7])
    _, state = one_exchange(
        phi, theta, m, 8, weight=jnp.asarray(weight), group_size=group, seed=2
    )
    groups = groups_of(partners("round_robin", 8, 2, 0, group_size=group))
    expected, _ = outer_round(
        *(np.asarray(x, np.float64) for x in (theta, phi, m)),
        groups,
        alpha=0.5,
        beta=0.7,
        gamma=0.7,
        weight=weight,
    )
    np.testing.assert_allclose(state.slow, expected, atol=2e-6)


def quadratic(replicas, seed=0, dim=12):
    """Curvatures and minima of f_i(x) = sum a (x - c_i)^2 / 2."""
    rng = np.random.default_rng(seed)
    a = jnp.asarray(rng.uniform(0.2, 1.0, dim), jnp.float32)
    c = jnp.asarray(rng.normal(size=(replicas, dim)), jnp.float32)
    return a, c


def run_quadratic(tx, steps, replicas=8):
    a, c = quadratic(replicas)
    params = replicate(jnp.ones(12), replicas)
    state, axes = init_replicas(tx, params)
    step = make_step(tx, axes)
    path = []
    for _ in range(steps):
        params, state = step(params, state, a[None] * (params - c))
        path.append(np.asarray(params))
    return np.stack(path), np.asarray(state.slow)


def test_diloco_matches_outer_nesterov_sgd():
    """Outer SGD with Nesterov momentum on the mean of (phi - theta), by optax."""
    ours, slow = run_quadratic(
        diloco(
            optax.sgd(0.05), axis_size=8, inner_steps=5, momentum=0.9, nesterov=True
        ),
        120,
    )
    a, c = quadratic(8)
    phi, outer = jnp.ones(12), optax.sgd(0.7, momentum=0.9, nesterov=True)
    outer_state = outer.init(phi)
    for _ in range(24):
        theta = jnp.tile(phi, (8, 1))
        for _ in range(5):
            theta = theta - 0.05 * a[None] * (theta - c)
        updates, outer_state = outer.update(phi - theta.mean(0), outer_state)
        phi = phi + updates
    np.testing.assert_allclose(ours[-1], np.tile(phi, (8, 1)), atol=2e-6)
    assert np.ptp(slow, axis=0).max() == 0  # bitwise identical on all replicas


@pytest.mark.slow
def test_gossip_mean_equals_diloco_while_replicas_differ():
    both = dict(axis_size=8, inner_steps=5, momentum=0.5)
    gossip, _ = run_quadratic(noloco(optax.sgd(0.05), **both), 120)
    central, slow = run_quadratic(diloco(optax.sgd(0.05), **both), 120)
    np.testing.assert_allclose(gossip.mean(1), central.mean(1), atol=2e-6)
    after_exchange = slice(4, None, 5)
    assert gossip[after_exchange].std(1).mean() > 0.03
    assert central[after_exchange].std(1).max() < 1e-6
    assert np.ptp(slow, axis=0).max() == 0


@pytest.mark.slow
def test_gossip_finds_the_minimum_of_the_mean_loss():
    """Each replica has its own minimum; the global one is their mean."""
    a, c = quadratic(8)

    def loss(**settings):
        tx = noloco(optax.sgd(0.05), axis_size=8, check=False, **settings)
        path, _ = run_quadratic(tx, 120)
        return float(
            np.mean((path[-1] - np.mean(np.asarray(c), 0)) ** 2 @ np.asarray(a))
        )

    gossip = loss(inner_steps=5)
    assert gossip < 0.5 * loss(inner_steps=None)
    assert gossip < 0.5 * loss(inner_steps=5, gamma=0.0)


@pytest.mark.slow
def test_dead_replica_gets_a_bye_and_the_survivors_mean_is_exact():
    rng = np.random.default_rng(4)
    phi, theta, m = (
        jnp.asarray(rng.normal(size=(8, 9)), jnp.float32) for _ in range(3)
    )
    alive = jnp.arange(8) != 3
    row = partners("round_robin", 8, 0, 0)
    _, state = one_exchange(phi, theta, m, 8, alive=alive)
    unpaired = 0.5 * m + 0.7 * (theta - phi)
    for i in (3, int(row[3])):
        np.testing.assert_allclose(state.momentum[i], unpaired[i], atol=1e-6)
        assert np.isnan(state.replica_std[i])
    survivors = np.asarray(alive)
    np.testing.assert_allclose(
        np.asarray(state.momentum)[survivors].mean(0),
        np.asarray(unpaired)[survivors].mean(0),
        atol=1e-6,
    )


@pytest.mark.parametrize("dead_value", [1.0, np.nan])
def test_all_reduce_excludes_dead_replicas(dead_value):
    rng = np.random.default_rng(5)
    phi, theta, m = (
        jnp.asarray(rng.normal(size=(4, 9)), jnp.float32) for _ in range(3)
    )
    theta = theta.at[2, 0].set(dead_value)
    _, state = one_exchange(
        phi, theta, m, 4, alive=jnp.arange(4) != 2, pairing="all", gamma=0.0
    )
    delta = np.asarray(theta - phi)
    mean = delta[[0, 1, 3]].mean(0)
    for i in range(4):
        expected = 0.5 * m[i] + 0.7 * (delta[2] if i == 2 else mean)
        np.testing.assert_allclose(state.momentum[i], expected, atol=1e-6)


@pytest.mark.slow
def test_replica_std_estimates_the_spread_of_fast_weights():
    rng = np.random.default_rng(6)
    phi = jnp.zeros((8, 20_000), jnp.float32)
    theta = jnp.asarray(rng.normal(size=(8, 20_000)) * 0.3, jnp.float32)
    for settings in ({}, {"exchange": "pair"}, {"pairing": "all"}, {"group_size": 4}):
        _, state = one_exchange(phi, theta, phi, 8, **settings)
        np.testing.assert_allclose(state.replica_std, 0.3, rtol=0.03)


@pytest.mark.parametrize("wire", slow_after(1, ["bfloat16", "int8"]))
def test_error_feedback_cancels_quantization_error(wire):
    """With a constant payload, the sum of the messages approaches the exact sum."""
    rng = np.random.default_rng(7)
    phi = jnp.asarray(rng.normal(size=(2, 64)), jnp.float32)
    settings = dict(wire_dtype=wire, momentum=0.0, gamma=0.5, axis_size=2)

    def drift(feedback):
        tx = noloco(optax.sgd(0.0), inner_steps=1, error_feedback=feedback, **settings)
        state, axes = init_replicas(tx, phi)
        exchange = jax.jit(
            jax.vmap(
                partial(outer_step, inner_steps=1, error_feedback=feedback, **settings),
                in_axes=(0, axes),
                out_axes=(0, axes),
                axis_name="replica",
            )
        )
        total = 0
        for count in range(1, 33):
            # Delta = 0 and phi is reset, so the payload is constant.
            state = state._replace(slow=phi, count=jnp.int32(count))
            _, state = exchange(phi, state)
            total = total + np.asarray(state.slow - phi)
        exact = 32 * 0.5 * 0.5 * np.asarray(phi[::-1] - phi)
        return np.abs(total - exact).max()

    assert drift(True) < 0.15 * drift(False)


@pytest.mark.slow
def test_masked_leaves_are_not_exchanged():
    params = {
        "shared": jnp.asarray([[0.0], [2.0]]),
        "own": jnp.asarray([[0.0], [2.0]]),
    }
    tx = noloco(
        optax.sgd(1.0),
        inner_steps=1,
        axis_size=2,
        momentum=0.0,
        gamma=1.0,
        mask=lambda p: {"shared": True, "own": False},
    )
    state, axes = init_replicas(tx, params)
    assert jax.tree.leaves(state.slow)[0].shape == (2, 1)
    assert len(jax.tree.leaves(state.slow)) == 1
    grads = jax.tree.map(jnp.zeros_like, params)
    params, state = make_step(tx, axes)(params, state, grads)
    np.testing.assert_array_equal(params["own"], [[0.0], [2.0]])
    np.testing.assert_array_equal(params["shared"], [[1.0], [1.0]])


@pytest.mark.slow
def test_bfloat16_weights_keep_float32_slow_weights():
    params = jnp.ones((2, 4), jnp.bfloat16)
    tx = noloco(optax.sgd(0.01), inner_steps=1, axis_size=2)
    state, axes = init_replicas(tx, params)
    step = make_step(tx, axes)
    for _ in range(20):  # each step is below a quarter of bf16's last bit
        params, state = step(params, state, jnp.full((2, 4), 0.01, jnp.bfloat16))
    assert params.dtype == jnp.bfloat16
    assert state.slow.dtype == state.momentum.dtype == jnp.float32


@pytest.mark.slow
def test_schedules_are_indexed_by_outer_round():
    seen = []
    tx = noloco(
        optax.sgd(1.0),
        inner_steps=2,
        axis_size=2,
        momentum=0.0,
        gamma=0.5,
        outer_lr=lambda outer: jnp.asarray([1.0, 10.0, 100.0])[outer],
        check=False,
    )
    params = jnp.zeros((2, 1))
    state, axes = init_replicas(tx, params)
    step = make_step(tx, axes)
    for _ in range(6):
        params, state = step(params, state, jnp.full((2, 1), -0.5))
        seen.append(float(params[0, 0]))
    np.testing.assert_allclose(seen[1::2], [1.0, 11.0, 111.0])


@pytest.mark.slow
def test_inner_optimizer_gets_extra_args_and_is_not_reset():
    def update(grads, state, params, *, scale):
        return jax.tree.map(lambda g: g * scale, grads), state + 1

    inner = optax.GradientTransformationExtraArgs(lambda p: jnp.int32(0), update)
    tx = noloco(inner, inner_steps=2, axis_size=2)
    params = jnp.zeros((2, 1))
    state, axes = init_replicas(tx, params)
    step = make_step(tx, axes, scale=2.0)
    for _ in range(4):
        params, state = step(params, state, jnp.ones((2, 1)))
    np.testing.assert_array_equal(state.inner, [4, 4])


@pytest.mark.slow
def test_resize_keeps_survivors_and_clones():
    tx = noloco(optax.adam(0.1), axis_size=8)
    params = jnp.arange(16.0).reshape(8, 2)
    state, _ = init_replicas(tx, params)
    state = state._replace(count=jnp.int32(7), momentum=params * 3)
    fewer = resize((params, state), 6)
    np.testing.assert_array_equal(fewer[1].momentum, params[:6] * 3)
    assert int(fewer[1].count) == 7 and fewer[1].key.shape == (2,)
    np.testing.assert_allclose(mean_params(fewer[0]), params[:6].mean(0))
    again = resize(fewer, 8)
    np.testing.assert_array_equal(again[0][6:], params[:2])
    np.testing.assert_array_equal(again[1].inner[0].mu.shape, (8, 2))


@pytest.mark.slow
def test_training_continues_after_resizing():
    """The surviving replicas' mean follows the recursion through 8, 6, 8 replicas."""
    params, state = replicate(jnp.ones(12), 8), None
    for replicas in (8, 6, 8):
        tx = noloco(optax.sgd(0.05), axis_size=replicas, inner_steps=5)
        if state is None:
            state, axes = init_replicas(tx, params)
        params, state = resize((params, state), replicas)
        a, c = quadratic(replicas)
        step = make_step(tx, axes)
        for _ in range(5):
            before = params, state
            params, state = step(params, state, a[None] * (params - c))
        theta = before[0] - 0.05 * a[None] * (before[0] - c)
        delta = np.mean(theta - before[1].slow, 0)
        expected = 0.5 * np.mean(before[1].momentum, 0) + 0.7 * delta
        np.testing.assert_allclose(np.mean(state.momentum, 0), expected, atol=1e-6)
    assert int(state.count) == 15


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (dict(momentum=0.9, gamma=0.7), "it must be below 0.3800"),
        (dict(momentum=0.5, gamma=-0.1), "unstable"),
        (dict(gamma=1.4, nesterov=True), "with Nesterov momentum 0.5"),
        (dict(momentum=1.0), "momentum is 1.0"),
        (dict(gamma=lambda t: 0.1 + t), "unstable"),
        (dict(group_size=3), "power of 2"),
        (dict(pairing="ring"), "unknown pairing 'ring'"),
        (dict(pairing=np.asarray([[1, 2, 0] + list(range(3, 10**4))])), "inverse"),
        (dict(pairing=np.asarray([[1, 0]])), "instead of"),
        (dict(wire_dtype="float16"), "wire_dtype is float16"),
        (dict(exchange="both"), "exchange is 'both'"),
        (dict(error_feedback=True), "error_feedback requires wire_dtype"),
        (dict(error_feedback=True, wire_dtype="int8", group_size=4), "group_size 2"),
        (dict(pairing="all", exchange="pair"), "for gossip"),
        (dict(axis_size=0), "axis_size is 0"),
        (dict(inner_steps=0), "inner_steps is 0"),
    ],
)
def test_invalid_settings_raise_at_construction(settings, message):
    with pytest.raises(ValueError, match=message):
        noloco(optax.sgd(0.1), **{"axis_size": 10**4} | settings)


def test_slow_contraction_warns():
    with pytest.warns(UserWarning, match="barely keeps 8 replicas together"):
        noloco(optax.sgd(0.1), axis_size=8, gamma=0.01)
    noloco(optax.sgd(0.1), axis_size=8, gamma=0.01, check=False)


@pytest.mark.slow
def test_unbound_or_mismatched_axis_raises():
    tx = noloco(optax.sgd(0.1), axis_size=4)
    params = jnp.ones(3)
    with pytest.raises(ValueError, match="axis 'replica' is not bound"):
        tx.update(params, tx.init(params), params)
    stacked = replicate(params, 2)
    state, axes = init_replicas(noloco(optax.sgd(0.1), axis_size=2), stacked)
    with pytest.raises(ValueError, match="is 4, but axis 'replica' has size 2"):
        make_step(tx, axes)(stacked, state, stacked)
    with pytest.raises(ValueError, match="needs the parameters"):
        tx.update(params, tx.init(params))


def test_a_fresh_state_can_be_donated_with_its_parameters():
    tx = noloco(optax.adam(0.1), axis_size=1, error_feedback=True, wire_dtype="int8")
    params = {"w": jnp.ones((4, 4))}
    state = tx.init(params)

    @partial(jax.jit, donate_argnums=(0, 1))
    def step(params, state):
        updates, state = tx.update(params, state, params)
        return optax.apply_updates(params, updates), state

    step(params, state)


def test_plain_form_of_the_docstring():
    module = importlib.import_module("jaxlab.optim.noloco")
    (example,) = doctest.DocTestFinder(recurse=False).find(module, globs={})
    result = doctest.DocTestRunner().run(example)
    assert result.attempted and not result.failed
