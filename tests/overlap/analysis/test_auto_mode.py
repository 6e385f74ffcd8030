"""Tests the choices of mode "auto", for single sites and for whole programs."""

import dataclasses
import types

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P

from benchmarks.overlap import predict as bench
from jaxlab.overlap import Policy, explain, overlap, policy, schedule_report
from jaxlab.overlap.analysis import calibration
from jaxlab.overlap.analysis.cost_model import H100
from jaxlab.overlap.analysis.matmul_flops import count_flops, independent_flops

DATA_SHEET = dataclasses.replace(H100, calibration=None)
AUTO = Policy(hardware=DATA_SHEET)
SPECS = P("t"), P(None, "t"), P("t")


def make_mesh(size=8):
    return jax.make_mesh(
        (size,), ("t",), (AxisType.Auto,), devices=jax.devices()[:size]
    )


def manual_mlp(*arrays):
    def per_device(x, up, down):
        hidden = jnp.tanh(lax.all_gather(x, "t", tiled=True) @ up)
        return lax.psum_scatter(hidden @ down, "t", tiled=True)

    return jax.shard_map(per_device, in_specs=SPECS, out_specs=P("t"))(*arrays)


def automatic_mlp(*arrays):
    x, up, down = map(lax.with_sharding_constraint, arrays, SPECS, strict=True)
    hidden = jnp.tanh(lax.with_sharding_constraint(x, P()) @ up)
    return lax.with_sharding_constraint(hidden @ down, P("t"))


STYLES = pytest.mark.parametrize("mlp", [manual_mlp, automatic_mlp])


def abstract_args(tokens=8192, width=8192, hidden=28672):
    shapes = (tokens, width), (width, hidden), (hidden, width)
    return [jax.ShapeDtypeStruct(shape, jnp.bfloat16) for shape in shapes]


def explain_and_trace(f, args, options=AUTO):
    """Returns the sites of `f`, and whether the rewritten program has a ring."""
    with jax.set_mesh(make_mesh()):
        sites = explain(f, *args, policy=options, log=lambda text: None).sites
        jaxpr = jax.make_jaxpr(overlap(f, policy=options))(*args)
    return sites, "ppermute" in str(jaxpr)


@STYLES
def test_small_matmuls_stay_with_xla(mlp):
    sites, has_ring = explain_and_trace(mlp, abstract_args(512, 768, 2048))
    assert [s.form for s in sites] == ["plain", "plain"] and not has_ring
    assert all("predicted" in s.reason for s in sites)


@STYLES
@pytest.mark.parametrize(("layers", "gains"), [(1, False), (64, True)])
def test_rings_must_speed_up_the_whole_program(mlp, layers, gains):
    def program(x, up, down):
        x = lax.scan(lambda x, _: (mlp(x, up, down), None), x, length=layers)[0]
        local = jax.shard_map(
            lambda x: lax.scan(lambda x, _: (x @ x.T @ x, None), x, length=2000)[0],
            in_specs=P("t"),
            out_specs=P("t"),
        )
        return local(x)

    sites, has_ring = explain_and_trace(program, abstract_args())
    assert has_ring == gains and [s.times for s in sites] == [layers] * 2
    assert any(s.form == "ring" for s in sites) == gains
    assert any("XLA's program is kept" in s.reason for s in sites) != gains


@STYLES
def test_h100_keeps_xlas_program_with_permutes_by_nccl(mlp):
    sites, has_ring = explain_and_trace(mlp, abstract_args(), Policy(hardware=H100))
    assert not has_ring and all("model error" in str(s) for s in sites)


@pytest.mark.parametrize(("error", "gains"), [(0.01, True), (0.3, False)])
def test_gain_must_exceed_the_models_error(error, gains):
    rates = calibration.H100._replace(error=error)
    gpu = dataclasses.replace(H100, calibration=rates, copy_engines=True)
    args = abstract_args(32768)
    sites, has_ring = explain_and_trace(manual_mlp, args, Policy(hardware=gpu))
    assert has_ring == gains != any("model's error of 30%" in s.reason for s in sites)


def test_baseline_is_credited_with_what_xla_can_hide():
    def project(x, up, down):
        return lax.all_gather(x, "t", tiled=True) @ up

    def predict_baseline(f):
        mapped = jax.shard_map(f, in_specs=SPECS, out_specs=P("t"))
        sites, _ = explain_and_trace(mapped, abstract_args())
        assert sites[0].plain_seconds is not None
        return sites[0].plain_seconds

    alone = predict_baseline(project)
    assert predict_baseline(lambda x, up, down: project(x, up, down) @ down) == alone
    assert predict_baseline(lambda *a: (project(*a), a[1] @ a[2])) < alone


def test_unreduced_reduce_scatter_costs_as_a_reduce_scatter():
    def predict(scatter):
        mapped = jax.shard_map(
            lambda x, w: scatter(x @ w), in_specs=SPECS[1:], out_specs=P("t")
        )
        (site,), _ = explain_and_trace(mapped, abstract_args()[1:])
        return site.seconds, site.plain_seconds

    def scatter(y):
        return lax.psum_scatter(y, "t", tiled=True)

    expected = predict(scatter)
    assert None not in expected
    assert predict(lambda y: scatter(lax.pcast(y, "t", to="unreduced"))) == expected


def test_unknown_accelerator_is_reported_and_not_probed(monkeypatch):
    mesh, device = make_mesh(), dict(platform="gpu", device_kind="NVIDIA A100")
    fake = types.SimpleNamespace(**device)
    monkeypatch.setattr(policy, "get_target_device", lambda: fake)
    with jax.set_mesh(mesh):
        sites = explain(manual_mlp, *abstract_args(), log=lambda text: None).sites
    assert [s.form for s in sites] == ["plain", "plain"]
    assert all("no cost model for NVIDIA A100" in s.reason for s in sites)


@pytest.mark.slow
@STYLES
def test_gradient_sends_no_more_bytes_than_xlas(mlp):
    slow = dict(peak=1e6, link_rate=5e4, latency=0.0, launch=0.0, tile=1)
    options = Policy(hardware=dataclasses.replace(DATA_SHEET, **slow))
    rng = np.random.default_rng(0)
    args = [rng.normal(size=a.shape).astype("f4") / 4 for a in abstract_args(8, 16, 32)]

    def run(f):
        grad = jax.grad(lambda *a: jnp.sum(f(*a) ** 2), (0, 1, 2))
        with jax.set_mesh(make_mesh(2)):
            placed = list(map(jax.device_put, args, SPECS, strict=True))
            compiled = jax.jit(grad).lower(*placed).compile()
            return compiled(*placed), schedule_report(compiled)

    (expected, baseline), (actual, report) = run(mlp), run(overlap(mlp, policy=options))
    assert "collective-permute" in {t.kind for t in report.transfers}
    assert report.sent_bytes <= baseline.sent_bytes
    for a, b in zip(actual, expected, strict=True):
        np.testing.assert_allclose(a, b, atol=1e-5)


@pytest.mark.parametrize(
    ("forms", "saved", "words"),
    [
        (("ring", "ring", "plain", "alone", "alone"), None, ""),
        (("ring", "plain"), None, "most collectives"),
        (("ring",), jax.checkpoint_policies.dots_saveable, "checkpoint policy"),
    ],
)
def test_manual_collectives_are_chosen_only_if_hidden(forms, saved, words):
    jaxpr = jax.make_jaxpr(jax.jit(jax.checkpoint(jnp.sin, policy=saved)))(1.0).jaxpr
    sites = [policy.Site("", "", form) for form in forms]
    reason = policy.reject_manual_collectives(sites, jaxpr)
    assert words in reason and bool(reason) == bool(words)


def test_flops_count_loops_and_independent_matmuls():
    def f(x):
        first, side = x @ x, x.T @ x
        looped = lax.scan(lambda y, _: (y @ x, None), first, length=3)[0]
        return looped + side

    jaxpr = jax.make_jaxpr(f)(jnp.ones((4, 4))).jaxpr
    names, one = [e.primitive.name for e in jaxpr.eqns], 2 * 4**3
    assert names == ["dot_general", "transpose", "dot_general", "scan", "add"]
    assert count_flops(jaxpr, 2) == 5 * one / 2
    assert [independent_flops(jaxpr, [i]) for i in (0, 2, 3)] == [one, 4 * one, one]
    assert independent_flops(jaxpr, [0, 2]) == 0


@pytest.mark.campaign
@pytest.mark.slow
@pytest.mark.requires("jax_cuda13_plugin")
@pytest.mark.parametrize("case", bench.CASES)
def test_h100_schedule_is_not_slower_than_xlas(case):
    """CI runs `test_rings_must_speed_up_the_whole_program`."""
    xla, auto = bench.predict_case(case, ("maxtext", "auto")).values()
    assert auto["predicted_ms"] <= xla["predicted_ms"]
