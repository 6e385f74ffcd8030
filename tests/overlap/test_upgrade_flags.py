"""`overlap` with the flags on that JAX will turn on by default in a later release."""

import functools
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import P, lax
from jax._src.config import UPGRADE_BOOL_HELP
from jax.ad_checkpoint import checkpoint_name
from jax.sharding import Mesh

from tests.overlap.support.checks import assert_same, with_rings
from tests.overlap.support.programs import compiled

SPECS = P("tp"), P(None, "tp"), P("tp")


def find_upgrade_flags():
    """Returns the flags that are defined with `upgrade=True`, which marks the help."""
    helps = {name: meta[2].get("help", "") for name, meta in jax.config.meta.items()}
    return [name for name, text in helps.items() if UPGRADE_BOOL_HELP in text]


def redefine_custom_vjps(monkeypatch):
    """Decorates overlap's functions again, since `custom_vjp` reads its flag then."""
    modules = [m for name, m in sys.modules.items() if "jaxlab.overlap." in name]
    for module in modules:
        for name, old in list(vars(module).items()):
            if isinstance(old, jax.custom_vjp):
                new = jax.custom_vjp(old.fun, nondiff_argnums=old.nondiff_argnums)
                new.defvjp(old.fwd, old.bwd, symbolic_zeros=old.symbolic_zeros)
                monkeypatch.setattr(module, name, new)


@pytest.fixture(autouse=True)
def upgrade_flags(monkeypatch):
    before = {name: jax.config.values[name] for name in find_upgrade_flags()}
    assert before
    try:
        for name in before:
            jax.config.update(name, True)
        redefine_custom_vjps(monkeypatch)
        yield
    finally:
        for name, value in before.items():
            jax.config.update(name, value)


def double_vjp(f):
    """Gives `f` a wrong derivative, so that a dropped rule changes the result."""

    def backward(args, cotangent):
        return jax.vjp(f, *args)[1](2 * cotangent)

    custom = jax.custom_vjp(f)
    custom.defvjp(lambda *args: (f(*args), args), backward)
    return custom


def remat(f):
    policy = jax.checkpoint_policies.save_only_these_names("hidden")
    return jax.checkpoint(f, policy=policy)


def activate(x):
    tanh = jax.custom_jvp(jnp.tanh)
    tanh.defjvps(lambda tangent, y, x: tangent * y)  # wrong too
    return checkpoint_name(tanh(x), "hidden")


def make_auto_mlp(wrap, activation):
    def mlp(x, up, down):
        x = lax.with_sharding_constraint(x, P())
        return lax.with_sharding_constraint(activation(x @ up) @ down, P("tp"))

    return jax.jit(wrap(mlp), in_shardings=SPECS)


def make_manual_mlp(wrap, activation):
    def mlp(x, up, down):
        x = lax.all_gather(x, "tp", tiled=True)
        return lax.psum_scatter(activation(x @ up) @ down, "tp", tiled=True)

    return jax.jit(jax.shard_map(wrap(mlp), in_specs=SPECS, out_specs=P("tp")))


def differentiate(f):
    return jax.value_and_grad(lambda *args: jnp.sum(f(*args) ** 2), (0, 1, 2))


USES = {
    "forward": lambda transform, f: transform(f),
    "grad outside": lambda transform, f: differentiate(transform(f)),
    "grad inside": lambda transform, f: transform(differentiate(f)),
}
slow = functools.partial(pytest.param, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    "make_mlp, wrap, activation, use",
    [
        (make_auto_mlp, jax.jit, jnp.tanh, "forward"),
        (make_auto_mlp, remat, activate, "forward"),
        slow(make_auto_mlp, double_vjp, activate, "grad outside"),
        (make_manual_mlp, double_vjp, activate, "forward"),
        slow(make_manual_mlp, double_vjp, activate, "grad outside"),
        (make_manual_mlp, remat, activate, "grad outside"),
        slow(make_auto_mlp, remat, activate, "grad outside"),
        slow(make_auto_mlp, remat, activate, "grad inside"),
        slow(make_manual_mlp, remat, activate, "grad inside"),
    ],
)
def test_rings_replace_the_collectives(make_mlp, wrap, activation, use):
    rng = np.random.default_rng(0)
    args = [rng.standard_normal(shape, "float32") for shape in [(6, 4), (4, 8), (8, 4)]]
    with jax.set_mesh(Mesh(jax.devices()[:2], "tp")):
        mlp = make_mlp(wrap, activation)
        expected = compiled(USES[use](lambda f: f, mlp))(*args)
        program = compiled(USES[use](with_rings, mlp)).lower(*args).compile()
        assert_same(program(*args), expected)
    text = program.as_text()
    # Each pass has two rings, of one permute each.
    assert text.count(" collective-permute(") >= (2 if use == "forward" else 4)
    assert " all-gather(" not in text
    assert " reduce-scatter(" not in text
