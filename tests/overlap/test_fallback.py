"""Tests that `overlap` neither crashes nor does nothing in silence."""

import functools
import inspect

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.experimental.xla_metadata import set_xla_metadata
from jax.sharding import AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jaxlab.overlap import (
    OverlapSkipped,
    Policy,
    explain,
    interpreter,
    overlap,
    primitives,
)
from tests.overlap.support.checks import RING, assert_same, check_rewritten, with_rings
from tests.overlap.support.programs import compiled

ARGS = tuple(np.random.default_rng(0).normal(size=(3, 4, 4)).astype("float32") / 2)
SPECS = P("t"), P(None, "t"), P("t")


def make_mesh(*kinds: AxisType, size: int = 2) -> Mesh:
    devices = np.array(jax.devices()[: size ** len(kinds)]).reshape([size] * len(kinds))
    return Mesh(devices, ("t", "d")[: len(kinds)], axis_types=kinds)


def place(mesh: Mesh):
    return jax.device_put(ARGS, tuple(NamedSharding(mesh, spec) for spec in SPECS))


def shard(x, *spec, size: int = 2):
    mesh = make_mesh(AxisType.Auto, size=size)
    return lax.with_sharding_constraint(x, NamedSharding(mesh, P(*spec)))


def mlp(x, up, down):
    hidden = jnp.tanh(shard(x, "t") @ shard(up, None, "t"))
    return shard(shard(hidden, None, "t") @ shard(down, "t"), "t")


def manual(before=lambda x: x):
    def local(x, up, down):
        hidden = before(lax.all_gather(x, "t", tiled=True)) @ up
        return lax.psum_scatter(hidden @ down, "t", tiled=True)

    mesh = make_mesh(AxisType.Auto)
    return jax.shard_map(local, mesh=mesh, in_specs=SPECS, out_specs=P("t"))


def list_sites(fn, *args):
    return explain(fn, *args, policy=RING, log=lambda text: None)


def check_reported(fn, args, reason: str):
    """Checks that the warning, the error and `explain` agree, and the values."""
    assert any(reason in site.reason for site in list_sites(fn, *args).skipped)
    with pytest.raises(ValueError, match=reason):
        jax.eval_shape(with_rings(fn), *args)
    with pytest.warns(OverlapSkipped) as caught:
        actual = compiled(overlap(fn, policy=RING))(*args)
    assert any(reason in str(warning.message) for warning in caught)
    assert_same(actual, compiled(fn)(*args))


def fail(*args):
    raise KeyError("planted")


@pytest.mark.falls_back
@pytest.mark.parametrize("style", ["automatic", "manual"])
def test_original_runs_if_rewriting_fails(style, monkeypatch):
    monkeypatch.setattr(interpreter, "emit", fail)
    fn = mlp if style == "automatic" else manual()
    check_reported(fn, ARGS, "KeyError: 'planted'")


@pytest.mark.slow
@pytest.mark.falls_back
def test_original_backward_pass_runs_if_rewriting_it_fails(monkeypatch):
    def gradient(wrap, *args):
        y, backward = jax.vjp(wrap(mlp), *args)
        monkeypatch.setattr(interpreter, "emit", fail)
        return backward(y)

    with pytest.warns(OverlapSkipped, match="planted"):
        check_rewritten(gradient, *ARGS, wrap=functools.partial(overlap, policy=RING))


@pytest.mark.falls_back
def test_function_that_cannot_be_traced_runs_unchanged():
    with pytest.warns(OverlapSkipped, match="TracerBoolConversionError"):
        assert overlap(lambda x: x if x > 0 else -x)(np.float32(-2)) == 2


def test_error_of_the_function_itself_is_raised_without_a_warning():
    with pytest.raises(KeyError, match="planted"):
        overlap(fail)(ARGS[0])


def test_unknown_on_skip_raises():
    """The TypeError is from the tests' check of annotations."""
    with pytest.raises((ValueError, TypeError), match="on_skip"):
        overlap(mlp, on_skip="raise")


@pytest.mark.parametrize("transform", [overlap, explain])
def test_mode_in_place_of_a_policy_raises_with_the_remedy(transform):
    unchecked = inspect.unwrap(transform)  # without the tests' check of annotations
    with pytest.raises(TypeError, match=r'pass policy=Policy\(mode="ring"\)'):
        unchecked(mlp, policy="ring")


@pytest.mark.slow
@pytest.mark.parametrize("style", ["automatic", "manual"])
def test_parameter_that_no_rule_lists_stays_with_xla(style, monkeypatch):
    """As when a later JAX adds one."""
    known = tuple(p for p in primitives.PARAMETERS["dot_general"] if p != "precision")
    monkeypatch.setitem(primitives.PARAMETERS, "dot_general", known)
    fn = mlp if style == "automatic" else manual()
    assert not list_sites(fn, *ARGS).rewritten
    check_reported(fn, ARGS, "dot_general has the parameter precision")


@pytest.mark.slow
@pytest.mark.parametrize("style", ["automatic", "manual"])
def test_transposing_reshape_is_not_taken_for_a_plain_one(style):
    def transpose(x):
        return lax.reshape(x, x.shape, dimensions=(1, 0))

    def automatic(x, up, down):
        return mlp(x, up, down) + transpose(shard(shard(x, "t"))) @ shard(up, None, "t")

    fn = automatic if style == "automatic" else manual(transpose)
    wrap = functools.partial(overlap, policy=RING, on_skip="ignore")
    check_rewritten(lambda wrap, *args: wrap(fn)(*args), *ARGS, wrap=wrap)


def test_matmul_with_metadata_stays_with_xla():
    def f(*args):
        with set_xla_metadata(group="a"):
            return mlp(*args)

    check_reported(f, ARGS, "set_xla_metadata")


def test_shardings_that_jit_hides_are_reported():
    args = place(make_mesh(AxisType.Auto))
    check_reported(lambda x, up, down: x @ up @ down, args, "annotate the weights")


@pytest.mark.slow
@pytest.mark.parametrize("scanned", [False, True])
def test_weights_that_are_only_assumed_replicated_are_reported(scanned):
    """The other matmuls get rings, so nothing else would show it."""

    def layer(x, w):
        return shard(shard(x) @ w), None

    def f(x, up, down, w):
        y = mlp(x, up, down)
        return lax.scan(layer, y, w[None])[0] if scanned else layer(y, w)[0]

    args = place(make_mesh(AxisType.Auto))
    check_reported(f, (*args, args[1]), "annotate the weights")


@pytest.mark.parametrize(
    ("fn", "policy", "reason"),
    [
        (lambda x, up, down: x @ up @ down, RING, "sees no collective"),
        (manual(), Policy(mode="ring", min_bytes=2**20), "smaller than min_bytes"),
        (manual(), Policy(mode="ring", axes=("typo",)), "over the axes .'typo',"),
    ],
)
def test_function_without_any_ring_is_reported(fn, policy, reason):
    with pytest.warns(OverlapSkipped, match=f"unchanged: .*{reason}"):
        jax.eval_shape(overlap(fn, policy=policy), *ARGS)
    jax.eval_shape(overlap(fn, policy=policy, on_skip="ignore"), *ARGS)


@pytest.mark.slow  # CI checks types in the quick tests
@pytest.mark.parametrize("option", [{"mode": "rings"}, {"chunks": 0}, {"axes": "tp"}])
def test_invalid_policy_is_an_error(option, pytestconfig):
    if pytestconfig.getoption("check_types"):
        pytest.skip("the type checks intercept the call")
    ((name, value),) = option.items()
    with pytest.raises(ValueError, match=f"Policy.{name} is {value!r}"):
        Policy(**option)


@pytest.mark.parametrize("fn", [mlp, manual()])
def test_default_policy_logs_a_warning_if_it_changes_nothing(fn, caplog):
    jax.eval_shape(overlap(fn), *ARGS)
    (record,) = caplog.records
    assert record.levelname == "WARNING" and "call tune" in record.message


def test_nothing_is_reported_on_a_mesh_of_one_device():
    with jax.set_mesh(make_mesh(AxisType.Auto, size=1)):
        jax.eval_shape(with_rings(lambda x, up, down: x @ up @ down), *ARGS)


def test_collective_without_a_matmul_is_logged(caplog):
    @jax.shard_map(mesh=make_mesh(AxisType.Auto), in_specs=P("t"), out_specs=P())
    def total(y):
        return lax.psum(y, "t")

    with caplog.at_level("INFO", "jaxlab.overlap"):
        jax.eval_shape(with_rings(lambda *args: total(manual()(*args))), *ARGS)
    (message,) = caplog.messages
    assert message.startswith("not overlapped: all-reduce")


def test_jitted_function_is_rewritten_once_for_its_arguments_shardings(monkeypatch):
    emitted = []
    emit = interpreter.emit
    monkeypatch.setattr(interpreter, "emit", lambda *a: emitted.append(a) or emit(*a))

    def step(x, up, down):
        return x @ up @ down, down + 1

    mesh = make_mesh(AxisType.Auto)
    overlapped = with_rings(jax.jit(step, donate_argnums=2))
    x = jax.device_put(ARGS[0], NamedSharding(mesh, P()))
    _, up, down = place(mesh)
    for count in range(3):
        donated = down
        y, down = overlapped(x, up, down)
        np.testing.assert_allclose(y, ARGS[0] @ ARGS[1] @ (ARGS[2] + count), atol=1e-5)
        assert donated.is_deleted() and len(emitted) == 1
    with pytest.warns(OverlapSkipped, match="sees no collective"):
        overlapped(*jax.device_put(ARGS, NamedSharding(mesh, P())))


def test_mixed_axis_types_are_reported():
    mesh = make_mesh(AxisType.Explicit, AxisType.Auto)
    with jax.set_mesh(mesh):
        f = lambda x, up, down: jax.reshard(x, P()) @ up  # noqa: E731
        check_reported(f, place(mesh), "mixes explicit and automatic")


def test_several_meshes_are_reported():
    report = list_sites(lambda *args: shard(mlp(*args), "t", size=4), *ARGS)
    assert "apply overlap to each part" in report.skipped[0].reason


@pytest.mark.slow
def test_mutable_array_is_reported():
    def f(*args):
        total = jax.new_ref(jnp.zeros(()))
        total[...] += 1.0
        with pytest.warns(OverlapSkipped, match="takes a mutable array"):
            return overlap(lambda *args: mlp(*args) + total[...], policy=RING)(*args)

    assert_same(compiled(f)(*ARGS), compiled(lambda *args: mlp(*args) + 1)(*ARGS))


@pytest.mark.slow
def test_program_has_the_rings_that_explain_finds_by_in_shardings():
    mesh = make_mesh(AxisType.Auto)
    ins = [NamedSharding(mesh, spec) for spec in (P(), *SPECS[1:])]
    f = jax.jit(
        lambda x, up, down: x @ up @ down, in_shardings=ins, out_shardings=ins[2]
    )
    assert len(list_sites(f, *ARGS).rewritten) == 1
    check_rewritten(lambda wrap, *args: wrap(f)(*args), *ARGS)


def test_explain_keeps_other_arguments_static():
    f = lambda name, n, *args: {name: mlp(*args)[:n], "unit": "m"}  # noqa: E731
    assert len(list_sites(f, "y", 2, *ARGS).rewritten) == 2


@pytest.mark.slow
def test_manual_and_implicit_collectives_are_both_overlapped():
    def f(x, up, down):
        return manual()(mlp(x, up, down), up, down).sum()

    assert len(list_sites(f, *ARGS).rewritten) == 4
    check_rewritten(lambda wrap, *args: jax.grad(wrap(f), (0, 1))(*args), *ARGS)


def test_effects_and_constants_of_inner_jits_survive():
    seen = []

    @jax.jit
    def layer(x, up, down):
        y = mlp(x + ARGS[1], up, down)
        jax.debug.callback(seen.append, y.sum())
        return y

    def use(wrap, *args):
        return jax.grad(wrap(lambda *a: jax.checkpoint(layer)(*a).sum()))(*args)

    check_rewritten(use, *ARGS)
    jax.effects_barrier()
    assert len(seen) % 2 == 0 and seen
    np.testing.assert_allclose(seen, seen[0], rtol=1e-5)


@pytest.mark.slow
def test_unreduced_sums_and_reduced_weights_are_overlapped():
    def f(x, up, down):
        up = jax.reshard(up, P(None, "t", reduced={"d"}))
        hidden = jnp.tanh(jax.reshard(jax.reshard(x, P(("d", "t"))), P("d")) @ up)
        partial = P("d", None, unreduced={"t"})
        a, b = (jnp.matmul(h, down, out_sharding=partial) for h in (hidden, hidden**2))
        return jnp.sum(jax.reshard(a + b, P("d", "t")) ** 2)

    mesh = make_mesh(AxisType.Explicit, AxisType.Explicit)
    wrap = functools.partial(overlap, policy=RING, on_skip="ignore")
    with jax.set_mesh(mesh):
        report = list_sites(f, *place(mesh))
        # The others reshard the input, and sum the loss over each axis.
        assert [site.form for site in report.sites] == ["ring"] * 2 + ["alone"] * 3
        use = lambda wrap, *args: jax.value_and_grad(wrap(f), (0, 1, 2))(*args)  # noqa: E731
        check_rewritten(use, *place(mesh), wrap=wrap)


@pytest.mark.parametrize("style", ["automatic", "manual"])
def test_equal_layers_are_traced_once(style, monkeypatch):
    emitted, emit = [], interpreter.emit
    monkeypatch.setattr(interpreter, "emit", lambda *a: emitted.append(a) or emit(*a))
    layer = mlp if style == "automatic" else manual()

    def model(x, up, down):
        for _ in range(5):
            x = x + layer(x, up, down)
        return x

    assert len(list_sites(model, *ARGS).rewritten) == 10
    assert len(emitted) == 2
