"""Tests steps with host callbacks and Equinox's loops, against each replica alone."""

from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.experimental import io_callback
from jax.sharding import AxisType, NamedSharding

from jaxlab.optim import noloco, replicate_step
from jaxlab.optim.loop import _compat
from tests.optim.support.replicas import check_collectives, make_mesh

pytestmark = pytest.mark.slow

W = np.linspace(0.5, 1, 4, dtype="float32")[None]
X = np.linspace(0.3, 2, 32, dtype="float32").reshape(8, 4)
LAYOUTS = {
    "shared": (AxisType.Auto, {}),
    "own": (AxisType.Explicit, {"replica": 2}),
    "sharded": (AxisType.Auto, {"replica": 2, "data": 2, "model": 2}),
    "explicit": (AxisType.Explicit, {"replica": 2, "data": 2}),
}


@pytest.fixture
def replicas(request, monkeypatch):
    """Returns a mesh of two replicas, or their number if they are to share a device."""
    kind, sizes = LAYOUTS[request.param]
    if sizes:
        return make_mesh(kind, **sizes)
    devices = jax.devices()[:1]
    monkeypatch.setattr(jax, "devices", lambda: devices)
    return 2


def on(*layouts):
    return pytest.mark.parametrize("replicas", layouts, indirect=True)


def differentiate(model):
    return jax.grad(lambda w, x: jnp.mean(model(w, x) ** 2))


def replicate(model, replicas, x=X):
    """Returns the step, whose last result is the gradient, and its arguments."""
    tx = noloco(optax.sgd(0.1), axis_size=2, inner_steps=2)

    def step(w, state, x):
        grads = differentiate(model)(w, x)
        updates, state = tx.update(grads, state, w)
        return optax.apply_updates(w, updates), state, grads

    if "data" in getattr(replicas, "shape", ()):
        x = jax.device_put(x, NamedSharding(replicas, jax.P(("replica", "data"))))
    return replicate_step(step, replicas), (W, tx.init(W), x)


def compute_gradients(model, replicas, x=X):
    step, arguments = replicate(model, replicas, x)
    grads = np.asarray(step(*arguments)[-1].stacked)
    jax.effects_barrier()
    return grads


def compute_alone(model):
    gradient = jax.jit(differentiate(model))
    grads = np.stack([gradient(W, x) for x in np.split(X, 2)])
    jax.effects_barrier()
    return grads


def check_calls(model, replicas):
    """Checks the gradients of `model(record, w, x)`, and what reaches the host."""
    calls = []

    def record(x=1.0):
        calls.append(np.asarray(x).tolist())

    expected = compute_alone(lambda w, x: model(record, w, x))
    expected_calls = sorted(calls, key=str)
    calls.clear()
    grads = compute_gradients(lambda w, x: model(record, w, x), replicas)
    np.testing.assert_allclose(grads, expected, rtol=1e-5)
    assert sorted(calls, key=str) == expected_calls


def call_host(record, w, x):
    def compare(x):
        record(x)
        return np.asarray(x) > np.mean(x)

    # Both results depend on all of the replica's examples, and on no others.
    like = jax.ShapeDtypeStruct(x.shape, x.dtype)
    sums = jax.pure_callback(lambda x: np.cumsum(np.asarray(x), 0), like, x)
    is_large = io_callback(compare, jax.ShapeDtypeStruct(x.shape, bool), x)
    io_callback(record, None)
    jax.debug.callback(record, -x)
    return w * sums * is_large


def call_in_order(record, w, x):
    io_callback(record, None, x, ordered=True)
    return w * x


def call_in_loop(record, w, x):
    def advance(t):
        io_callback(record, None, t)
        return t + 1

    jax.lax.while_loop(lambda t: t < x.mean(), advance, 0.0)
    return w * x


def print_in_order(record, w, x):
    jax.debug.callback(record, x, ordered=True)
    return w * x


@on(*LAYOUTS)
def test_each_replica_calls_back_once_with_its_own_arrays(replicas):
    check_calls(call_host, replicas)


@on("sharded")
def test_each_sharded_replica_prints_once(replicas, capsys):
    def model(w, x):
        jax.debug.print("no arrays")
        return w * x

    compute_gradients(model, replicas)
    assert capsys.readouterr().out.count("no arrays") == 2


@on("shared", "own")
def test_ordered_callbacks(replicas):
    check_calls(call_in_order, replicas)


@on("sharded")
def test_ordered_callbacks_never_abort_on_sharded_replicas(replicas):
    if _compat.ORDERS_PARTLY_MANUAL_CALLBACKS:
        check_calls(call_in_order, replicas)
    else:
        with pytest.raises(ValueError, match="omit ordered=True"):
            check_calls(call_in_order, replicas)


@on("own", "sharded")
def test_callbacks_in_loops_of_different_lengths(replicas):
    check_calls(call_in_loop, replicas)


@pytest.mark.parametrize(
    ("replicas", "model", "remedy"),
    [
        ("shared", call_in_loop, "give each replica a device"),
        ("own", print_in_order, "omit ordered=True"),
    ],
    indirect=["replicas"],
)
def test_what_jax_cannot_run_gets_a_remedy(replicas, model, remedy):
    with pytest.raises(Exception, match=remedy):
        check_calls(model, replicas)


def make_solver(kind):
    """Returns Euler's method, which takes 3 steps on one replica and 7 on the other."""
    import equinox as eqx
    import equinox.internal as eqxi

    def solve(w, x):
        def advance(carry):
            t, y = carry
            y = eqx.error_if(y, jnp.any(y < 0), "y is negative")
            return t + 0.25, y - 0.25 * w * y

        def is_running(carry):
            return carry[0] < x.mean()

        start = jnp.float32(0), x
        return eqxi.while_loop(is_running, advance, start, max_steps=8, kind=kind)[1]

    return solve


@pytest.mark.requires("equinox")
@pytest.mark.parametrize("kind", ["checkpointed", "bounded"])
@on("shared", "own", "sharded")
def test_equinox_loops_of_different_lengths(replicas, kind):
    solve = make_solver(kind)
    grads = compute_gradients(solve, replicas)
    np.testing.assert_allclose(grads, compute_alone(solve), rtol=1e-5)
    if replicas != 2:
        step, arguments = replicate(solve, replicas)
        check_collectives(step.lower(*arguments), replicas.size // 2)


@pytest.mark.requires("equinox")
@on("explicit")
def test_equinox_loop_on_explicit_axes_gets_a_remedy(replicas):
    with pytest.raises(Exception, match=r"AxisType\.Auto"):
        compute_gradients(make_solver("checkpointed"), replicas)


@pytest.mark.requires("equinox")
@on("shared", "own", "sharded")
def test_equinox_error_of_one_replica_is_raised(replicas):
    import equinox as eqx

    def model(w, x):
        return w * eqx.error_if(x, jnp.any(x > 1.9), "x is too large")

    # JAX raises the error again in each later `effects_barrier` of the same thread.
    with ThreadPoolExecutor(1) as pool:
        error = pool.submit(compute_gradients, model, replicas).exception()
    assert "x is too large" in str(error)


def test_bare_partition_specs_on_one_device_a_replica():
    def model(w, x):
        y = jax.lax.with_sharding_constraint(w * x, jax.P())
        y = jax.jit(jnp.sin, in_shardings=jax.P(), out_shardings=jax.P())(y)
        return jax.sharding.reshard(y, jax.P())

    mesh = make_mesh(replica=2)
    with jax.set_mesh(mesh):
        grads = compute_gradients(model, mesh)
    expected = compute_alone(lambda w, x: jnp.sin(w * x))
    np.testing.assert_allclose(grads, expected, rtol=1e-5)
