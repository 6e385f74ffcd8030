"""`overlap(step)` behaves as the jitted step does, and costs no more.

The oracle is the step itself, and XLA's program for it.
"""

import contextlib
import doctest
import functools
import random
import re
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax import lax
from jax.experimental.layout import Format, Layout
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P

from jaxlab.overlap import (
    OverlapSkipped,
    Policy,
    _compat,
    collective_matmul,
    explain,
    exposed,
    overlap,
    schedule_report,
    tune,
)
from jaxlab.overlap.collective_matmul import permute
from tests.overlap.support.checks import RING, assert_same, with_rings
from tests.overlap.support.networks import Network, draw_network
from tests.overlap.tuning.planted import plant_times
from tests.support.cases import campaign, campaign_except, slow_after

MLP = Network()
LOOPS = "scanned", "rematerialized"
OPTIONS = {"xla_gpu_enable_latency_hiding_scheduler": True}


class Case(NamedTuple):
    """A train step, with the options of its jit."""

    network: Network = MLP
    is_nnx: bool = False
    number: type = float
    """The type of the learning rate."""
    static: type = int
    """The type of the static argument."""
    donates: bool = False
    memory_kind: str | None = None
    """That of `out_shardings`; None: the step has none."""
    has_options: bool = False
    has_gradient: bool = True


def draw_case(seed):
    rng = random.Random(seed)
    is_nnx = rng.random() < 0.3
    memory_kind = rng.choice([None, "device", "pinned_host"])
    return Case(
        # With few tokens and this constraint, XLA gathers next to a matmul.
        network=draw_network(seed)._replace(tokens=8, constrains_hidden=True),
        is_nnx=is_nnx,
        number=rng.choice([float, int, np.float32, jnp.float32]),
        static=rng.choice([int, np.int64, str]),
        # On CPU, `jit` itself fails if a host result can reuse a donated argument.
        donates=memory_kind != "pinned_host" and rng.random() < 0.7,
        memory_kind=memory_kind,
        has_options=not is_nnx and rng.random() < 0.5,
    )


class Model(nnx.Module):
    def __init__(self, weights):
        self.weights = nnx.Dict({k: nnx.Param(w) for k, w in weights.items()})
        self.calls = nnx.Variable(jnp.zeros((), int))


def build_step(case):
    """Returns `step(state, x, rate, power)`, and a function that makes its state."""
    network = case.network

    def update(weights, x, rate, power):
        loss, grads = network.compute_loss(weights, x), weights
        if case.has_gradient:
            grads = jax.grad(network.compute_loss)(weights, x)
        scale = rate / 8 ** int(power)  # `int` needs a static value
        new = jax.tree.map(lambda w, g: w - scale * g, weights, grads)
        return new, grads, (loss, rate)

    def update_model(model, x, rate, power):
        weights = {name: w[...] for name, w in model.weights.items()}
        new, grads, rest = update(weights, x, rate, power)
        for name, w in new.items():
            model.weights[name].set_value(w)
        model.calls[...] += 1
        return None, grads, rest

    options = {"static_argnames": "power", "donate_argnums": (0,) * case.donates}
    if case.memory_kind:
        like = network.describe_arguments()[0]
        grads = {
            k: w.sharding.with_memory_kind(case.memory_kind) for k, w in like.items()
        }
        options["out_shardings"] = None, grads, None
    if case.has_options:
        options["compiler_options"] = OPTIONS
    if case.is_nnx:
        step = nnx.jit(update_model, **options)
        return step, lambda: Model(network.make_arguments()[0])
    return jax.jit(update, **options), lambda: network.make_arguments()[0]


@contextlib.contextmanager
def record_compilations():
    """Yields a list that gets the name of each program that is compiled or loaded."""
    names = []

    def record(event, seconds, fun_name="", **rest):
        if event.endswith("backend_compile_duration"):
            names.append(fun_name)

    jax.monitoring.register_event_duration_secs_listener(record)
    try:
        yield names
    finally:
        jax.monitoring.unregister_event_duration_listener(record)


def train(step, state, case, powers):
    """Returns all that a caller can observe of each call, and which calls compiled."""
    network = case.network
    observations, compilations = [], []
    for i, power in enumerate(powers):
        if network.spelling is not None:  # each batch has another
            network = network._replace(spelling=network.spelling + 1)
        x = network.make_arguments()[1]
        args = x, case.number(i + 1), case.static(power)
        before = jax.tree.leaves(state)
        with record_compilations() as names:
            new, *results = step(state, *args)
        state = state if case.is_nnx else new
        arrays = jax.tree.leaves((state, results))
        observations.append(
            {
                "values": [np.array(a) for a in arrays],
                "types": [
                    (a.dtype, a.weak_type, a.sharding.memory_kind) for a in arrays
                ],
                "shards": [a.sharding.devices_indices_map(a.shape) for a in arrays],
                "donated": [a.is_deleted() for a in before],
            }
        )
        compilations.append(len(names))
    return observations, compilations


def assert_same_calls(actual, expected):
    for ours, theirs in zip(actual, expected, strict=True):
        for a, b in zip(ours.pop("values"), theirs.pop("values"), strict=True):
            np.testing.assert_allclose(a, b, atol=2e-5 * np.abs(b).max())
        assert ours == theirs


@pytest.fixture
def rings(monkeypatch):
    """A list that grows whenever a ring is traced."""
    calls, run_steps = [], permute._run_steps
    monkeypatch.setattr(
        permute, "_run_steps", lambda *a: calls.append(1) or run_steps(*a)
    )
    return calls


def compare(case, rings, powers=(1, 1, 1)):
    step, make_state = build_step(case)
    expected, baseline = train(step, make_state(), case, powers)
    actual, counts = train(overlap(step, policy=RING), make_state(), case, powers)
    assert rings
    assert_same_calls(actual, expected)
    # Around a loop, only XLA's own program may tell how the gradients are sharded.
    programs = 2 if case.network.layers in LOOPS else 1
    assert all(n <= programs * m for n, m in zip(counts, baseline, strict=True)), counts


CASES = {
    "offloaded": Case(
        static=np.int64, memory_kind="pinned_host", has_options=True, has_gradient=False
    ),
    "donated": Case(Network(spelling=0), donates=True, number=int),
    "nnx": Case(is_nnx=True, donates=True, memory_kind="device", has_gradient=False),
}


@pytest.mark.parametrize("name", slow_after(1, ["offloaded", "donated"]))
def test_step_keeps_the_options_of_its_jit(name, rings):
    compare(CASES[name], rings)


@pytest.mark.slow
def test_nnx_step_compiles_again_only_for_another_static_value(rings):
    compare(CASES["nnx"], rings, powers=(1, 1, 2, 1))


@pytest.mark.slow
def test_jax_jit_neither_returns_nor_rebinds_an_nnx_state(rings):
    @functools.partial(jax.jit, donate_argnums=0)
    def step(state, x):
        weights = nnx.to_pure_dict(state)["weights"]
        return jax.tree.map(lambda w: w + MLP.compute_loss(weights, x), state)

    weights, x = MLP.make_arguments()
    state = nnx.state(Model(weights), nnx.Param)
    overlap(step, policy=RING)(state, x)
    assert rings and all(w.is_deleted() for w in jax.tree.leaves(state))


class Scorer(Model):
    @nnx.jit
    def score(self, x):
        self.calls[...] += 1
        return MLP.compute_loss({name: w[...] for name, w in self.weights.items()}, x)


@pytest.mark.slow
def test_bound_nnx_method_updates_its_module(rings):
    weights, x = MLP.make_arguments()
    model = Scorer(weights)
    assert explain(model.score, x, policy=RING, log=len).rewritten
    loss = overlap(model.score, policy=RING)(x)
    np.testing.assert_allclose(loss, model.score(x), rtol=2e-5)
    assert model.calls[...] == 2
    with pytest.raises(ValueError, match="pass the step itself"):
        tune(model.score, x)


@pytest.mark.slow
@pytest.mark.campaign
@pytest.mark.seeds(0, 1, 2, 3)
def test_random_step_behaves_as_its_jit(seed, rings):
    """CI runs `test_step_keeps_the_options_of_its_jit`."""
    compare(draw_case(seed), rings)


def project(x, w):
    return lax.with_sharding_constraint(x, MLP.on()) @ w


def make_projection_args():
    weights, x = MLP.make_arguments()
    return x, weights["up"]


def test_compiler_options_reach_the_compiler():
    step = jax.jit(project, compiler_options={"xla_no_such_option": True})
    x, w = make_projection_args()
    for fn, args in (step, (x, w)), (functools.partial(step, x), (w,)):
        with pytest.raises(jax.errors.JaxRuntimeError, match="xla_no_such_option"):
            with_rings(fn)(*args)
    shardings = x.sharding, w.sharding
    annotated = jax.jit(project, in_shardings=shardings, compiler_options=OPTIONS)
    assert explain(annotated, x, w, policy=RING, log=lambda text: None).rewritten


@pytest.mark.falls_back
def test_nested_jit_with_options_runs_unchanged():
    step = jax.jit(project, compiler_options=OPTIONS)
    args = make_projection_args()
    if jax.__version_info__ < (0, 12, 2):
        with pytest.raises(ValueError, match="only be passed to top-level"):
            jax.jit(overlap(step))(*args)
        return
    with pytest.warns(OverlapSkipped, match="compiler_options"):
        result = jax.jit(overlap(step, policy=RING))(*args)
    np.testing.assert_array_equal(result, jax.jit(step)(*args))


@pytest.mark.falls_back
def test_options_that_jax_does_not_reveal_are_not_dropped(monkeypatch):
    monkeypatch.setattr(_compat, "_JIT_INFO", "_renamed")
    step = jax.jit(project, compiler_options={"xla_no_such_option": True})
    with pytest.raises(jax.errors.JaxRuntimeError, match="xla_no_such_option"):
        with_rings(step)(*make_projection_args())
    x = np.ones(2, "float32")
    with pytest.raises(ValueError, match="does not reveal the static arguments"):
        tune(jax.jit(jnp.sum, static_argnums=1), x, 0)


@pytest.mark.parametrize("policy", [None, Policy("ring", min_bytes=2**30)])
def test_step_without_rings_compiles_once_and_keeps_its_layout(policy):
    transposed = Format(Layout((2, 1, 0)), MLP.on())
    step = jax.jit(project, out_shardings=transposed, compiler_options=OPTIONS)
    args = make_projection_args()
    with record_compilations() as names:
        y = overlap(step, policy=policy, on_skip="ignore")(*args)
    assert len(names) == 1 and y.format == step(*args).format


@pytest.mark.parametrize("axis_type", [AxisType.Auto, AxisType.Explicit])
def test_first_call_compiles_one_program(axis_type, rings):
    is_explicit = axis_type == AxisType.Explicit
    annotate = jax.reshard if is_explicit else lax.with_sharding_constraint

    @jax.jit
    def step(x, w, key):
        return annotate(x, P()) @ w, jax.random.fold_in(key, 1), x.reshape(4, 2, 8)

    with jax.set_mesh(jax.make_mesh((4,), ("t",), (axis_type,))):
        x = np.eye(8, dtype="f4")
        args = *jax.device_put((x, x), (P("t"), P(None, "t"))), jax.random.key(0)
        with record_compilations() as names:
            results = with_rings(step)(*args)
        assert len(names) == 1 and rings
        for ours, xlas in zip(results, step(*args), strict=True):
            assert ours.sharding.is_equivalent_to(xlas.sharding, xlas.ndim)


def test_result_on_a_part_of_an_axis_is_sharded_as_by_xla(rings):
    step = jax.jit(lambda x, w: (project(x, w), x.reshape(2, 8, -1)))
    args = make_projection_args()
    for ours, xlas in zip(with_rings(step)(*args), step(*args), strict=True):
        assert ours.sharding.is_equivalent_to(xlas.sharding, xlas.ndim)
    assert rings


def test_results_keep_their_shardings_without_shardys_bindings(monkeypatch, rings):
    find = _compat.find_private
    monkeypatch.setattr(
        _compat, "find_private", lambda name: None if "sdy" in name else find(name)
    )
    step = jax.jit(project)
    args = make_projection_args()
    assert with_rings(step)(*args).sharding == step(*args).sharding and rings


@pytest.mark.slow
@pytest.mark.seeds(0, 2, 3)
@pytest.mark.parametrize("updates", [False, True])
def test_results_of_a_random_step_are_sharded_as_by_xla(seed, updates):
    network = draw_network(seed)

    @jax.jit
    def step(weights, x):
        grads = jax.grad(network.compute_loss)(weights, x)
        return jax.tree.map(jnp.subtract, weights, grads) if updates else grads

    args = network.make_arguments()
    with record_compilations() as names:
        actual = overlap(step, policy=RING, on_skip="ignore")(*args)
    assert len(names) == 1 or (network.layers in LOOPS and not updates)
    expected = step(*args)
    for name, x in expected.items():
        assert actual[name].sharding.is_equivalent_to(x.sharding, x.ndim)
        np.testing.assert_allclose(actual[name], x, atol=1e-4 * np.abs(x).max())


def test_function_that_is_not_jitted_is_reported_once(caplog):
    overlapped = overlap(lambda x, w: x @ w, on_skip="ignore")
    for _ in range(2):
        overlapped(np.eye(2, dtype="f4"), np.eye(2, dtype="f4"))
    (message,) = caplog.messages
    assert "is not one jitted call, so overlap compiles it again" in message


def test_layers_that_each_prepare_one_input_share_its_ring():
    def layers(x, w):
        return [project(x.astype("float16"), v.astype("float16")) for v in (w, 2 * w)]

    args = make_projection_args()
    step = jax.jit(layers, in_shardings=[x.sharding for x in args])
    assert len(explain(step, *args, policy=RING, log=lambda text: None).rewritten) == 1


@pytest.mark.slow
@pytest.mark.parametrize("axis_type", [AxisType.Auto, AxisType.Explicit])
def test_equal_shardings_share_one_ring(axis_type):
    mesh = jax.make_mesh((1, 4), ("unit", "tensor"), (axis_type,) * 2)
    is_explicit = axis_type == AxisType.Explicit
    annotate = jax.reshard if is_explicit else lax.with_sharding_constraint

    def layers(x, w):
        return annotate(x, P()) @ w, annotate(x, P("unit", None)) @ (2 * w)

    specs = P(("unit", "tensor")), P("unit", "tensor")
    step = jax.jit(layers, in_shardings=specs)
    with jax.set_mesh(mesh):
        args = [jax.device_put(np.eye(8, dtype="f4"), spec) for spec in specs]
        sites = explain(step, *args, policy=RING, log=lambda text: None).sites
        assert_same(with_rings(step)(*args), step(*args))
    assert [site.form for site in sites] == ["ring"]


def test_equal_shardings_compile_once():
    overlapped = with_rings(jax.jit(project))
    x, w = make_projection_args()
    overlapped(x, w)
    for spec in (None, "tensor", None), (None, ("data", "tensor")):  # data has size 1
        respelled = jax.device_put(x, MLP.on(*spec))
        with record_compilations() as names:
            overlapped(respelled, w)
        assert not names


def test_ring_sends_the_dtype_that_is_gathered():
    @jax.jit
    def step(x, w):
        return lax.with_sharding_constraint(x, MLP.on()).astype(w.dtype) @ w

    x, w = make_projection_args()
    args = x.astype("bfloat16"), w
    annotated = jax.jit(step, in_shardings=(x.sharding, w.sharding))
    lowered = jax.jit(with_rings(annotated)).lower(*args)
    permutes = re.findall(r"collective_permute.*x(\w+)>$", lowered.as_text(), re.M)
    assert permutes == ["bf16"] * 3
    np.testing.assert_allclose(lowered.compile()(*args), step(*args), atol=1e-5)


@pytest.mark.parametrize("sharded", ["input", "weights"])
def test_small_operand_is_gathered_rather_than_a_large_result_summed(sharded):
    shardings = MLP.on(None, "tensor"), MLP.on()
    if sharded == "weights":
        shardings = MLP.on(), MLP.on("tensor")
    step = jax.jit(lambda x, w: x @ w, in_shardings=shardings)
    args = [jax.ShapeDtypeStruct(shape, "float32") for shape in [(64, 8), (8, 64)]]
    overlapped = jax.jit(overlap(step, policy=RING, on_skip="ignore"))
    ours, xlas = (schedule_report(f.lower(*args).compile()) for f in (overlapped, step))
    assert ours.sent_bytes <= xlas.sent_bytes


def gather_twice(operation):
    """XLA gathers the operand once, but cannot merge a gather and a ring."""

    @jax.jit
    def step(x, w):
        again = lax.with_sharding_constraint(operation(x), MLP.on())
        return project(operation(x), w), again

    return step


def test_operand_that_is_computed_twice_is_sent_once():
    step = gather_twice(lambda x: jnp.tanh(2 * x))
    args = make_projection_args()
    report = explain(step, *args, policy=RING, log=len)
    assert report.rewritten and not report.excess
    assert_same(with_rings(step)(*args), step(*args))


def test_explain_reports_rings_that_send_more_than_xla():
    x, w = make_projection_args()
    report = explain(gather_twice(jnp.sort), x, w, policy=RING, log=len)
    gather = x.nbytes * 3 // 4
    assert f"sends {2 * gather:,} bytes (XLA's program: {gather:,})" in str(report)


@pytest.mark.slow
@pytest.mark.parametrize("is_faster", [True, False])
def test_default_mode_takes_what_tune_has_measured(
    is_faster, rings, monkeypatch, tmp_path, caplog
):
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path))
    step = jax.jit(project)
    args = make_projection_args()
    overlap(step)(*args)
    assert not rings and "call tune" in caplog.text
    with plant_times(ring=0.5 if is_faster else 2.0):
        tune(step, *args, candidates={"ring": RING}, seconds=0, log=None)
    rings.clear()
    caplog.clear()
    assert_same(overlap(step)(*args), step(*args))
    assert bool(rings) == is_faster and "call tune" not in caplog.text

    rings.clear()
    overlap(step)(args[0], args[1][:, :8])  # other shapes were not measured
    for path in (tmp_path / "overlap").iterdir():
        path.write_text('{"policy": 1}')
    assert_same(overlap(step)(*args), step(*args))
    assert not rings and "ignoring the tuning result" in caplog.text


@pytest.mark.slow
def test_cotangent_gets_its_ring_before_the_recomputed_forward_pass():
    """Its weight gradient comes first in the jaxpr, but has to wait for that pass."""
    network = Network(stream="width", constrains_hidden=True, layers="rematerialized")
    step = jax.jit(jax.grad(network.compute_loss))
    report = explain(step, *network.make_arguments(), policy=RING, log=len)
    lines = [site.where for site in report.rewritten if "all-gather" in site.what]
    assert len(set(lines)) == 2  # of the input, and of the output's cotangent


@pytest.mark.slow
def test_gathers_of_fsdp_are_not_skipped_where_rings_sum_the_gradients():
    def loss(weights, x):
        def layer(x, w):
            return jnp.einsum("btd,df->btf", x, w, out_sharding=P("data")), None

        x, _ = lax.scan(layer, x, weights.astype("bfloat16"), unroll=2)
        return jnp.sum(x.astype("float32") ** 2)

    with jax.set_mesh(jax.make_mesh((2,), ("data",), (AxisType.Explicit,))):
        weights = jnp.ones((4, 8, 8), out_sharding=P(None, "data"))
        x = jnp.ones((2, 16, 8), "bfloat16", out_sharding=P("data"))
        report = explain(jax.jit(jax.grad(loss)), weights, x, policy=RING, log=len)
    assert report.rewritten and not report.skipped
    assert str(report).count("FSDP") == 1


@pytest.mark.slow
def test_gathers_of_fsdp_get_one_line(caplog):
    network = Network("gated", data=2, fsdp=True, layers="unrolled")
    step = jax.jit(network.compute_loss)
    args = network.make_arguments()
    assert str(explain(step, *args, policy=RING, log=len)).count("FSDP") == 1
    with caplog.at_level("INFO", "jaxlab.overlap"):
        overlap(step, policy=RING)(*args)
    assert sum("all-gather" in message for message in caplog.messages) == 1


def test_program_that_holds_more_than_xla_is_reported():
    x = jax.ShapeDtypeStruct((64, 2), "float32")
    large = jax.jit(lambda x: (x @ x.T) @ x).lower(x).compile()
    small = jax.jit(lambda x: x @ (x.T @ x)).lower(x).compile()
    assert "temporary memory" in exposed.describe_excess(large, small, rings=[])
    assert not exposed.describe_excess(small, large, rings=[])


def check_costs(network, inside):
    """Compares the programs for a gradient under `jit`, where nothing would warn.

    Returns the bytes that the rings send.
    """
    args = network.describe_arguments()
    shardings = jax.tree.map(lambda x: x.sharding, args)
    jit = functools.partial(jax.jit, in_shardings=shardings)

    def compile_gradient(wrap):
        gradient = wrap(jit(jax.value_and_grad(network.compute_loss)))
        if inside:
            gradient = jax.value_and_grad(wrap(jit(network.compute_loss)))
        return jax.jit(gradient).lower(*args).compile()

    baseline = compile_gradient(lambda fn: fn)
    ours = compile_gradient(functools.partial(overlap, policy=RING, on_skip="ignore"))
    assert schedule_report(ours).sent_bytes <= schedule_report(baseline).sent_bytes
    sizes = [x.memory_analysis().output_size_in_bytes for x in (ours, baseline)]
    assert sizes[0] <= sizes[1]
    return schedule_report(ours).sent_bytes


def test_results_are_sharded_as_by_xla():
    """With this many tokens, XLA replicates a gradient that the rings leave sharded."""
    network = Network(tokens=256, residual=True)
    step = jax.jit(jax.grad(network.compute_loss))
    args = network.make_arguments()
    expected, actual = step(*args), with_rings(step)(*args)
    assert any(x.is_fully_replicated for x in expected.values())
    for name, x in expected.items():
        assert actual[name].sharding.is_equivalent_to(x.sharding, x.ndim)


def test_gradient_under_jit_leaves_large_weights_sharded():
    check_costs(Network(gathers_input=False), inside=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("network", "inside"),
    [
        (MLP, False),
        (Network(gathers_input=False), True),
        (Network(stream="width", tokens=1024), False),
        campaign(Network("attention", repeats_gather=True), True),
        campaign(Network("gated", 64, 2, fsdp=True, residual=True), False),
    ],
)
def test_gradient_under_jit_sends_no_more_than_xla(network, inside):
    check_costs(network, inside)


@pytest.mark.slow
@pytest.mark.campaign
@pytest.mark.seeds(0, 2, 12, 13, 18, 24, 26)
def test_random_gradient_under_jit_sends_no_more_than_xla(seed):
    """CI runs `test_gradient_under_jit_sends_no_more_than_xla`."""
    network = draw_network(seed)
    sent = check_costs(network, inside=seed % 2)
    if network.spelling is not None:
        assert sent == check_costs(network._replace(spelling=None), inside=seed % 2)


def compare_tuned(case, rings, monkeypatch, tmp_path):
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path))
    step, make_state = build_step(case)
    state, x = make_state(), case.network.make_arguments()[1]
    args = state, x, case.number(1), case.static(1)
    with plant_times(ring=0.5):
        tuning = tune(step, *args, candidates={"ring": RING}, seconds=0, log=None)
    assert tuning.winner == "ring" and rings, tuning
    powers = 1, 1, 2
    expected, _ = train(step, make_state(), case, powers)
    actual, _ = train(tuning.step, state, case, powers)  # `tune` has left it as it was
    assert_same_calls(actual, expected)


@pytest.mark.slow
@pytest.mark.parametrize("name", campaign_except(CASES, "offloaded", "nnx"))
def test_tune_accepts_the_same_steps(name, rings, monkeypatch, tmp_path):
    compare_tuned(CASES[name], rings, monkeypatch, tmp_path)


@pytest.mark.slow
@pytest.mark.campaign
@pytest.mark.seeds(0, 1, 2)
def test_tune_accepts_random_steps(seed, rings, monkeypatch, tmp_path):
    """CI runs `test_tune_accepts_the_same_steps`."""
    compare_tuned(draw_case(seed), rings, monkeypatch, tmp_path)


def test_plain_ring_of_the_docstring():
    result = doctest.testmod(collective_matmul)
    assert result.attempted and not result.failed
