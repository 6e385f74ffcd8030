"""`tune` rejects wrong candidates, picks the fastest other one, and stores it."""

import time
import types
import weakref
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from jaxlab.errors import UserError
from jaxlab.overlap import (
    Policy,
    aot_compile,
    autotune,
    compiler_options,
    target_mesh,
    tune,
)
from jaxlab.overlap.tuning import comparison, result, search, trial
from jaxlab.overlap.tuning._compat import get_compiler_options
from jaxlab.overlap.tuning.xla_options import (
    COPY_ENGINES,
    MAXTEXT,
    SYMMETRIC_MEMORY,
    maxtext_options,
)
from tests.overlap.tuning.planted import plant_times
from tests.support.cases import campaign_except

quick = partial(tune, seconds=0, log=None)
X = np.linspace(-2, 2, 8, dtype=np.float32)


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path))
    return tmp_path / "overlap"


def reasons(tuning):
    return {row.name: row.rejected for row in tuning.rows if row.rejected}


def square(x):
    return x * x


def power(x):
    return x**2


def scale_gradient(x, factor):
    return x + (factor - 1) * (x - jax.lax.stop_gradient(x))


def make_step(tx, dtype, axis_type):
    """Returns a tensor-parallel step whose gradient can be spoiled, and arguments."""
    mesh = jax.make_mesh((2, 4), ("data", "tensor"), axis_types=(axis_type,) * 2)
    tokens = P(("data", "tensor"))
    shard = jax.sharding.reshard
    if axis_type == AxisType.Auto:
        shard = jax.lax.with_sharding_constraint

    def loss(params, x, factor):
        w = jax.tree.map(lambda p: p.astype(dtype), params)
        hidden = jnp.tanh(shard(x.astype(dtype), P("data")) @ w["up"])
        explicit = tokens if axis_type == AxisType.Explicit else None
        y = jnp.dot(hidden, scale_gradient(w["down"], factor), out_sharding=explicit)
        # The softmax ignores `shift`, whose gradient is therefore only rounding noise.
        logits = shard(y, tokens).astype(jnp.float32) + params["shift"]
        return -jnp.mean(jax.nn.log_softmax(logits) * jax.nn.softmax(4 * x))

    def step(state, x, factor=1.0):
        value, gradient = jax.value_and_grad(loss)(state[0], x, factor)
        updates, opt_state = tx.update(gradient, state[1])
        return (optax.apply_updates(state[0], updates), opt_state), value

    def put(spec, *shape):
        values = rng.normal(size=shape).astype(np.float32) / 4
        return jax.device_put(values, NamedSharding(mesh, spec))

    rng = np.random.default_rng(0)
    up, down = put(P(None, "tensor"), 16, 32), put(P("tensor"), 32, 16)
    params = {"up": up, "down": down, "shift": put(P())}
    with jax.set_mesh(mesh):
        return mesh, step, (params, tx.init(params)), put(tokens, 64, 16)


STEPS = [
    (optax.adam(1e-3), jnp.bfloat16, AxisType.Auto),
    (optax.sgd(1e-2), jnp.float32, AxisType.Explicit),
    (optax.adam(1e-3), jnp.float32, AxisType.Explicit),
    (optax.sgd(1.0), jnp.bfloat16, AxisType.Auto),  # a step that bfloat16 resolves
]


@pytest.mark.slow
@pytest.mark.parametrize(("tx", "dtype", "axis_type"), campaign_except(STEPS, STEPS[0]))
def test_train_step_gets_the_fastest_correct_candidate(tx, dtype, axis_type):
    mesh, step, state, x = make_step(tx, dtype, axis_type)
    candidates = {"wrong": partial(step, factor=1.25), "ring": Policy("ring")}
    baseline, lines = jax.jit(step, donate_argnums=0), []
    with jax.set_mesh(mesh), plant_times(wrong=0.1, ring=0.5):
        tuning = quick(baseline, state, x, candidates=candidates, log=lines.append)
        assert tuning.step is not None
        assert "collective_permute" in tuning.step.lower(state, x).as_text()
        expected = baseline(jax.tree.map(jnp.copy, state), x)[1]
        new_state, loss = tuning.step(state, x)  # `tune` has not donated the state
        assert state[0]["up"].is_deleted()
        assert tuning.step(new_state, x)[1] < loss
    np.testing.assert_allclose(loss, expected, rtol=1e-2)  # bfloat16
    assert tuning.winner == "ring" and not tuning.notes
    assert list(reasons(tuning)) == ["wrong"]
    assert "['down'] is off by 2.5e-01" in reasons(tuning)["wrong"]
    assert lines[0].startswith("[1/3] baseline: compiling and checking")
    table = " ".join(lines[-1].split())
    assert "| ring | 500.00 | 2.000 | 2.000 to 2.000 | 7 |" in table
    assert "- Chosen: ring: 2.00 times as fast as baseline" in lines[-1]
    assert "- Devices: 8 x cpu, 1 process(es)" in lines[-1]


def test_slow_candidate_loses_by_the_real_clock():
    def pause(x):
        time.sleep(0.05)
        return x

    def slow(x):
        return jax.pure_callback(pause, x, x) + 1

    tuning = quick(lambda x: x + 1, np.arange(4), candidates={"slow": slow})
    assert tuning.winner == "baseline" and not reasons(tuning)
    assert tuning.rows[1].rounds == result.MIN_ROUNDS


@pytest.mark.slow
def test_each_kind_of_failure_rejects_only_its_candidate():
    def fail(x):
        raise RuntimeError("RESOURCE_EXHAUSTED: 3 GiB\nmore")

    candidates = {
        "value": lambda x: x * x * 1.01,
        "gradient": lambda x: square(scale_gradient(x, 1.01)),
        "nan": lambda x: (x * x).at[3].set(jnp.nan),
        "shape": lambda x: (x * x)[:4],
        "trace": fail,
        "compile": {"xla_no_such_option": True},
        "run": lambda x: jax.pure_callback(fail, x, x),
        "ring": Policy("ring"),
        "correct": jax.jit(power, donate_argnums=0),
    }
    x = jnp.asarray(X)
    with plant_times(correct=0.5):
        tuning = quick(square, x, candidates=candidates)
    expected = {
        "value": "wrong result: output is off by 1.0e-02",
        "gradient": "wrong result: gradient[0] is off by 1.0e-02",
        "nan": "differs in NaNs",
        "shape": "other shapes",
        "trace": "out of memory: RESOURCE_EXHAUSTED: 3 GiB",
        "compile": "xla_no_such_option",
        "run": "callback",
        "ring": "overlaps nothing",
    }
    assert tuning.winner == "correct" and list(reasons(tuning)) == list(expected)
    for name, reason in reasons(tuning).items():
        assert expected[name] in reason and "\n" not in reason
    assert not x.is_deleted()


@pytest.mark.slow
def test_candidate_that_exceeds_the_free_memory_is_not_run(monkeypatch):
    assert (trial.measure_free_bytes() or 1) > 0
    monkeypatch.setattr(trial, "measure_free_bytes", lambda: 1)
    tuning = quick(square, X, candidates={"power": power})
    assert reasons(tuning)["power"].startswith("out of memory: needs")


@pytest.mark.slow
def test_failed_candidate_leaves_no_arguments_in_memory():
    references = []

    def make_args(donated):
        assert not any(reference() is not None for reference in references)
        x = jnp.asarray(X)
        references.append(weakref.ref(x))
        return (x,)

    failing = jax.jit(lambda x: jax.pure_callback(lambda x: 1 // 0, x, x))
    steps = {"baseline": jax.jit(square), "failing": failing, "power": jax.jit(power)}
    builders = {name: partial(steps.get, name) for name in steps}
    workload = trial.Workload((X,), make_args)
    tuning = search.search(builders, workload, {"program": "a"}, seconds=0.0)
    assert list(reasons(tuning)) == ["failing"]


@pytest.mark.slow
def test_large_arrays_are_compared_in_every_element():
    x = np.random.default_rng(0).integers(9, size=(4, 2**17), dtype=np.int32)
    assert x.size > comparison.MAX_VALUES
    candidates = {
        "element": lambda x: x.at[3, -1].add(1),
        "order": lambda x: jnp.roll(x, 2, axis=0),
        "same": lambda x: x + 0,
    }
    assert list(reasons(quick(lambda x: x, x, candidates=candidates))) == [
        "element",
        "order",
    ]


@pytest.mark.slow
def test_keys_nans_and_unselected_outputs_do_not_reject():
    def step(key, x, label=0):
        return jax.random.fold_in(key, 1), jnp.log(x - 1), jnp.asarray(label)

    candidates = {"other": partial(step, label=1)}
    args = jax.random.key(0), X
    tuning = quick(step, *args, candidates=candidates, select=lambda out: out[:2])
    assert not reasons(tuning) and "output[1] has NaNs" in tuning.notes[0]


@pytest.mark.slow
def test_rounds_are_interleaved_and_stop_for_a_hopeless_candidate(monkeypatch):
    calls = []

    def time_call(candidate, workload):
        calls.append(candidate.name)
        return {"slow": 2.0, "tied": 0.995}.get(candidate.name, 1.0)

    monkeypatch.setattr(trial, "time_call", time_call)
    tuning = quick(square, X, candidates={"slow": power, "tied": power}, seconds=3600)
    assert tuning.winner == "baseline"
    rounds = [row.rounds for row in tuning.rows]
    assert rounds == [search.MAX_ROUNDS, result.MIN_ROUNDS, search.MAX_ROUNDS]
    orders = {tuple(calls[i : i + 3]) for i in range(0, 21, 3)}
    assert len(orders) > 1 and all(len(set(order)) == 3 for order in orders)


@pytest.mark.slow
def test_result_is_reused_until_anything_changes(cache, monkeypatch):
    def choose(step=square, x=X, candidate=power, **options):
        with plant_times(other=options.pop("other", 2.0)):
            return quick(step, x, candidates={"other": candidate}, **options).winner

    assert choose(other=0.5) == "other"
    lines = []
    assert choose(log=lines.append) == "other"
    assert len(lines) == 1 and lines[0].startswith("using the result of 20")
    assert choose(x=X[:4]) == choose(step=power) == "baseline"
    assert choose(candidate=lambda x: x**3) == "baseline"
    with monkeypatch.context() as patch:
        patch.setenv("LIBTPU_INIT_ARGS", "--xla_tpu_scoped_vmem_limit_kib=1")
        assert choose() == "baseline"
    assert len(list(cache.glob("*.json"))) == 5
    assert choose(force=True) == choose(other=0.5) == "baseline"


def test_misuse_is_reported():
    with pytest.raises(ValueError, match="'baseline' is that of `step`"):
        tune(square, X, candidates={"baseline": power})
    failing = jax.jit(square, compiler_options={"xla_no_such_option": True})
    with pytest.raises(UserError, match="the baseline .* fails: .*xla_no_such_option"):
        quick(failing, X)


def test_maxtext_is_a_candidate_where_the_backend_has_its_options(monkeypatch):
    assert "maxtext" not in autotune.list_candidates(jax.devices()[0])
    assert maxtext_options("tpu", "TPU v5 lite") == MAXTEXT["tpu"]
    assert maxtext_options("tpu", "TPU v5") == MAXTEXT["tpu:v5p"]
    options = maxtext_options("gpu")
    assert sum("pipeline" in name for name in options) == 3
    assert not reasons(quick(square, X, candidates={"maxtext": options}))
    monkeypatch.setenv("XLA_FLAGS", "--xla_disable_hlo_passes=a")
    assert set(options) - set(maxtext_options("gpu")) == {"xla_disable_hlo_passes"}


@pytest.mark.slow
def test_candidates_and_their_gradients_keep_the_steps_options(monkeypatch, cache):
    own, extra = {"xla_gpu_deterministic_ops": True}, {"xla_gpu_autotune_level": 0}
    mesh, options = jax.sharding.Mesh(jax.devices()[:2], ("t",)), {}

    @jax.shard_map(mesh=mesh, in_specs=P("t"), out_specs=P("t"))
    def layer(x):
        return jax.lax.all_gather(x, "t", tiled=True) @ x

    def record(name, lowered, compile_trial=trial.compile_trial):
        options.setdefault(name, []).append(get_compiler_options(lowered))
        return compile_trial(name, lowered)

    monkeypatch.setattr(trial, "compile_trial", record)
    x = jax.device_put(X.reshape(4, 2), NamedSharding(mesh, P("t")))
    jitted, ring = jax.jit(layer, compiler_options=extra), Policy("ring")
    candidates = dict(fn=layer, options=extra, jitted=jitted, pair=(ring, COPY_ENGINES))
    step = jax.jit(layer, compiler_options=own)
    assert not reasons(quick(step, x, candidates=candidates))
    added = dict(baseline={}, fn={}, options=extra, jitted=extra, pair=COPY_ENGINES)
    assert options == {name: [own | more] * 2 for name, more in added.items()}
    for fn in step, jitted:  # other options, another stored result
        quick(fn, x, candidates={})
    assert len(list(cache.glob("*.json"))) == 3


@pytest.mark.slow
@pytest.mark.requires("jax_cuda13_plugin")
def test_windowed_einsum_is_a_candidate_on_gpus():
    assert "windowed-einsum" not in autotune.list_candidates(jax.devices()[0])
    mesh = target_mesh("cuda:h100:4", {"t": 4})
    options: Any = autotune.list_candidates(mesh.devices[0])["windowed-einsum"]
    x, w = (
        jax.ShapeDtypeStruct(shape, jnp.bfloat16, sharding=NamedSharding(mesh, spec))
        for shape, spec in [((2, 256, 256), P(None, "t")), ((256, 1024), P(None, "t"))]
    )
    layer = jax.jit(jnp.matmul, out_shardings=NamedSharding(mesh, P(None, None, "t")))
    text = aot_compile(layer, (x, w), "cuda:h100:4", options=options).as_text()
    # The plugin of jax 0.10 accepts the options, but keeps its all-gather.
    assert "collective-permute" in text or jax.__version_info__ < (0, 12)


def test_symmetric_memory_is_a_candidate_where_xla_has_its_options(monkeypatch):
    names = {"symmetric-buffers", "symmetric-gather"}
    assert names.isdisjoint(autotune.list_candidates(jax.devices()[0]))
    monkeypatch.setitem(SYMMETRIC_MEMORY, "absent", {"xla_no_such_option": True})
    gpu = types.SimpleNamespace(platform="gpu", device_kind="")
    assert autotune.list_candidates(gpu).keys() & SYMMETRIC_MEMORY.keys() == names


def test_default_candidates_yield_to_the_users_options_and_flags(monkeypatch):
    own = {"xla_disable_hlo_passes": "a", "xla_gpu_enable_triton_gemm": True}
    monkeypatch.setenv("XLA_FLAGS", "--xla_gpu_use_memcpy_local_p2p=false")
    gpu = types.SimpleNamespace(platform="gpu", device_kind="")
    candidates: Any = autotune.list_candidates(gpu, own)
    assert candidates["maxtext"]["xla_gpu_enable_triton_gemm"]
    assert candidates["maxtext"]["xla_disable_hlo_passes"] == "a,rematerialization"
    omitted = set(COPY_ENGINES) - set(candidates["ring-memcpy"][1])
    assert omitted == {"xla_gpu_use_memcpy_local_p2p"}
    assert not set(COPY_ENGINES) & set(compiler_options("cuda"))
    monkeypatch.setattr(jax, "local_device_count", lambda: 1)
    assert "ring-memcpy" not in autotune.list_candidates(gpu)
