"""Tests that derivatives under `overlap` are those of the original function."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.sharding import AxisType, Mesh
from jax.sharding import PartitionSpec as P

from jaxlab.overlap import Policy, overlap
from tests.overlap.support.checks import check_rewritten, with_rings
from tests.support.cases import slow_after

shard = lax.with_sharding_constraint
X, UP, DOWN = np.random.default_rng(0).normal(size=(3, 4, 4)).astype("float32") / 2


@pytest.fixture(autouse=True)
def mesh():
    with jax.set_mesh(Mesh(jax.devices()[:2], ("t",), axis_types=(AxisType.Auto,))):
        yield


def mlp(x, up, down):
    hidden = jnp.tanh(shard(x, P("t")) @ shard(up, P(None, "t")))
    return shard(shard(hidden, P(None, "t")) @ shard(down, P("t")), P("t"))


def loss(x, up, down):
    return jnp.sum(mlp(x, up, down) ** 2)


def halve_until_small(x):
    return lax.while_loop(lambda x: jnp.abs(x).max() > 0.2, lambda x: x / 2, x)


def call_back(x):
    return jax.pure_callback(np.sin, jax.ShapeDtypeStruct(x.shape, x.dtype), x)


def metrics_without_derivatives(wrap, x, up, down):
    def f(up, zeros):
        step = lambda total, row: (total + jnp.linalg.norm(row), None)  # noqa: E731
        metrics = jnp.linalg.norm(zeros), lax.scan(step, 0.0, zeros)[0]
        return loss(x, up, down), (metrics, halve_until_small(up))

    # The root has no finite derivative, so even a zero must not flow back into it.
    outer = lambda up, zeros: wrap(f)(up, jnp.sqrt(zeros))  # noqa: E731
    return jax.grad(outer, (0, 1), has_aux=True)(up, 0 * down)


def inputs_without_derivatives(wrap, x, up, down):
    f = wrap(lambda x, up: loss(call_back(halve_until_small(x)), up, down))
    return jax.grad(f, 1)(x, up)


def constant_output(wrap, x, up, down):
    def outer(up):
        value, batch = wrap(lambda x, up: (loss(x, up, down), 2 * x))(x, up)
        return value + halve_until_small(batch).sum()

    return jax.grad(outer)(up)


def one_trace_for_several_arguments(wrap, x, up, down):
    f = jax.jit(wrap(loss))
    first = jax.vjp(lambda x: f(x, up, down), x)[1]
    second = jax.vjp(lambda *ws: f(x, *ws), up, down)[1]
    return first(1.0), second(1.0)


def custom_rule_of_second_order(wrap, x, up, down):
    rounded = jax.custom_jvp(lambda x: jnp.round(x))
    rounded.defjvps(lambda t, y, x: t * rounded(3 * x))
    f = wrap(lambda up: loss(x, up + rounded(up), down))
    return jax.grad(lambda up: jnp.sum(jax.grad(f)(up) ** 2))(up)


def forward_mode(wrap, x, up, down):
    return jax.jvp(wrap(mlp), (x, up, down), (down, x, up))


def hessian_vector_product(wrap, x, up, down):
    return jax.jvp(jax.grad(lambda up: wrap(loss)(x, up, down)), (up,), (x,))


def gradient_of_vmap(wrap, x, up, down):
    batched = jax.vmap(wrap(loss), (0, None, None))
    return jax.grad(lambda *a: batched(*a).sum(), (0, 1))(jnp.stack([x, -x]), up, down)


def jacobians(wrap, x, up, down):
    f = lambda up: wrap(mlp)(x, up, down)[0]  # noqa: E731
    tangents = jax.vmap(lambda t: jax.jvp(f, (up,), (t,))[1])(jnp.stack([x, down]))
    return jax.jacrev(f)(up), tangents


def inside_scan_and_remat(wrap, x, up, down):
    def model(up):
        layer = jax.checkpoint(lambda x, _: (wrap(mlp)(x, up, down), None))
        return lax.scan(layer, x, None, length=2)[0].sum()

    return jax.grad(model)(up)


USES = [
    metrics_without_derivatives,
    inputs_without_derivatives,
    constant_output,
    one_trace_for_several_arguments,
    custom_rule_of_second_order,
    forward_mode,
    hessian_vector_product,
    gradient_of_vmap,
    jacobians,
    inside_scan_and_remat,
]


@pytest.mark.parametrize("use", slow_after(2, USES), ids=lambda f: f.__name__)
def test_derivative_matches(use):
    check_rewritten(use, X, UP, DOWN)


@pytest.mark.slow
def test_backward_pass_reuses_a_gathered_operand():
    """The two passes have one gather and one sum each, as XLA's program has."""
    step = jax.jit(jax.grad(with_rings(loss), (0, 1, 2)))
    args = jax.device_put((X, UP, DOWN), (P("t"), P(None, "t"), P("t")))
    text = step.lower(*args).compile().as_text()
    assert text.count(" collective-permute(") == 4 and " all-gather(" not in text


def manual_mlp(x, up, down):
    @jax.shard_map(in_specs=(P("t"), P(None, "t"), P("t")), out_specs=P("t"))
    def local(x, up, down):
        hidden = jnp.tanh(lax.all_gather(x, "t", tiled=True) @ up)
        return lax.psum_scatter(hidden @ down, "t", tiled=True)

    return local(x, up, down)


def lower_gradient(wrapped, argnums):
    gradient = jax.grad(lambda *args: jnp.sum(wrapped(*args) ** 2), argnums)
    return jax.jit(gradient).lower(X, UP, DOWN)


@pytest.mark.slow
@pytest.mark.parametrize("layer", [mlp, manual_mlp])
def test_frozen_weights_cost_no_matmuls(layer):
    """Each ring has two blocks, and the gradient of `x` needs four rings."""
    text = lower_gradient(with_rings(layer), 0).compile().as_text()
    assert text.count(" dot(") == 4 * 2


@pytest.mark.slow
def test_equal_layers_may_differ_in_their_frozen_weights():
    def model(x, *weights):
        return manual_mlp(manual_mlp(x, *weights[:2]), *weights[2:]).sum()

    def use(wrap, *args):
        return jax.grad(wrap(model), (1, 4))(*args)

    check_rewritten(use, X, UP, DOWN, DOWN, UP)


@pytest.mark.slow
def test_ring_gathers_again_only_on_request():
    def count_permutes(**options):
        wrapped = overlap(manual_mlp, policy=Policy(mode="ring", **options))
        return lower_gradient(wrapped, (0, 1, 2)).as_text().count("collective_permute")

    assert count_permutes() == 4
    assert count_permutes(save_gathered=False) == 5
