"""Each private name of another package has one home, and jaxlab survives without it."""

import ast
import collections
import functools
import importlib
import json
import random
import re
import subprocess
import sys
import types

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import P

from jaxlab import _compat, checkpoint, health
from jaxlab.errors import UserError
from jaxlab.health import _compat as health_compat
from jaxlab.health.monitor_runtime import _compat as monitor_compat
from jaxlab.models.kernels import Mask, cudnn
from jaxlab.overlap import OverlapSkipped, Policy, explain, overlap, tune
from jaxlab.overlap import _compat as overlap_compat
from jaxlab.parallel import _compat as parallel_compat
from jaxlab.system import coordination
from jaxlab.system.private_names import find_private
from jaxlab.training.fit import gpu_memory
from tests.support import ROOT

OTHER_HOMES = (
    "jaxlab/health/supervisor/node/in_worker/sitecustomize.py",  # must import nothing
    "jaxlab/health/supervisor/node/in_worker/jaxlab_standby.py",  # likewise
    "jaxlab/cli.py",  # the name of a logger
)
"""Modules that mention `._src`, but do not use `find_private`."""
REMOVED = []
"""The names that the tests below remove."""


def copy_without(module, path):
    copy = types.ModuleType(module.__name__)
    vars(copy).update(vars(module))
    name, _, rest = path.partition(".")
    if rest:
        setattr(copy, name, copy_without(getattr(module, name), rest))
    else:
        delattr(copy, name)
    return copy


@pytest.fixture
def removed(request, monkeypatch):
    """Hides a name from later look-ups, as if it had moved; JAX keeps working."""
    assert find_private(request.param) is not None, "the installed JAX lacks it already"
    module, path = request.param.split(":")
    copy = copy_without(importlib.import_module(module), path)
    monkeypatch.setitem(sys.modules, module, copy)
    assert find_private(request.param) is None


def without(*names):
    """Runs a test once without each name."""
    REMOVED.extend(names)
    parametrize = pytest.mark.parametrize("removed", names, indirect=True)
    return lambda test: parametrize(pytest.mark.usefixtures("removed")(test))


@functools.cache
def read_sources():
    paths = (ROOT / "jaxlab").rglob("*.py")
    return {str(path.relative_to(ROOT)): path.read_text() for path in paths}


def test_only_their_homes_mention_private_modules():
    homes = ("/_compat.py", "jaxlab/system/coordination.py", *OTHER_HOMES)
    users = {path: text for path, text in read_sources().items() if "._src" in text}
    assert [path for path in users if not path.endswith(homes)] == []
    statement = re.compile(r"^\s*(from|import) \S*\._src", re.MULTILINE)
    assert [path for path, text in users.items() if statement.search(text)] == []


def test_each_name_has_one_home_a_test_and_a_line_in_a_docstring():
    homes = collections.defaultdict(list)
    for path, text in read_sources().items():
        if path not in OTHER_HOMES:
            for name in re.findall(r'"(\w+\._src[\w.:]*)"', text):
                homes[name].append(path)
    assert len(homes) > 10
    assert {name: paths for name, paths in homes.items() if len(paths) > 1} == {}
    assert [x for x in homes if not any(y.startswith(x) for y in REMOVED)] == []
    users = [text for text in read_sources().values() if "find_private" in text]
    docs = "\n".join(ast.get_docstring(ast.parse(text)) for text in users)
    assert [x for x in REMOVED if re.split("[.:]", x)[-1] not in docs] == []


PUBLIC_ONLY = """
import builtins, pkgutil, sys
import jax, numpy as np, optax
from jax import P

def reject_private(function):
    def checked(name, *args, **kwargs):
        caller = sys._getframe(1).f_globals.get("__name__", "")
        if caller.startswith("jaxlab") and "._src" in name:
            sys.exit(f"{caller} uses {name}")
        return function(name, *args, **kwargs)
    return checked

builtins.__import__ = reject_private(builtins.__import__)
pkgutil.resolve_name = reject_private(pkgutil.resolve_name)
jax.config.update("jax_num_cpu_devices", 2)
from jaxlab import optim
from jaxlab.overlap import all_gather_matmul, matmul_all_reduce, matmul_reduce_scatter

def loss(w):
    y = matmul_reduce_scatter(all_gather_matmul(w, w, "replica"), w, "replica")
    return matmul_all_reduce(y, w, "replica").sum()

def step(w):
    grads = jax.grad(loss)(w)
    for transform in (optim.noloco, optim.compressed_gossip):
        tx = transform(optax.sgd(0.1), axis_size=2)
        w = w + tx.update(grads, tx.init(w), w)[0]
    return w

mesh = jax.sharding.Mesh(jax.devices(), "replica")
mapped = jax.shard_map(step, mesh=mesh, in_specs=P("replica"), out_specs=P("replica"))
jax.jit(mapped)(np.ones((8, 4), np.float32))
"""


@pytest.mark.slow
def test_collective_matmuls_and_optax_transforms_use_no_private_name():
    subprocess.run([sys.executable, "-c", PUBLIC_ONLY], cwd=ROOT, check=True)


@without("jaxlib.xla_client:generate_pjrt_gpu_plugin_options")
def test_dry_run_assumes_three_quarters_of_a_gpu():
    assert gpu_memory.read_pool_fraction() == 0.75


@jax.shard_map(in_specs=(P("tp"), P()), out_specs=P(None, "tp"))
def layer(x, w):
    return jax.lax.all_gather(x, "tp", tiled=True) @ w


def explain_layer():
    x = np.ones((4, 4), np.float32)
    with jax.set_mesh(jax.sharding.Mesh(jax.devices()[:2], "tp")):
        return explain(layer, x, x, policy=Policy(mode="ring"), log=lambda text: None)


def check_plain_function():
    with pytest.warns(
        OverlapSkipped, match="overlap left layer unchanged: jax .* lacks"
    ):
        assert overlap(layer) is layer
    assert overlap(layer, on_skip="ignore") is layer
    with pytest.raises(ValueError, match="lacks"):
        overlap(layer, on_skip="error")
    assert [site.form for site in explain_layer().sites] == ["skipped", "plain"]


@without("jax._src.core:NamedAxisEffect", "jax._src.interpreters.ad:LinearizeTracer")
def test_overlap_returns_the_plain_function():
    check_plain_function()


def test_overlap_returns_the_plain_function_if_a_vjp_is_opaque(monkeypatch):
    vjp = jax.vjp

    def opaque_vjp(*args):
        out, pullback = vjp(*args)
        return out, jax.tree_util.Partial(lambda f, x: f(x), pullback)

    monkeypatch.setattr(jax, "vjp", opaque_vjp)
    uncached = overlap_compat._can_open_vjp.__wrapped__
    monkeypatch.setattr(overlap_compat, "_can_open_vjp", uncached)
    check_plain_function()


def test_a_tracer_without_its_trace_does_not_count_as_differentiated(monkeypatch):
    monkeypatch.setattr(overlap_compat, "_LINEARIZE_TRACER", "builtins:object")
    assert not overlap_compat.is_differentiated(object())


@pytest.mark.slow
def test_overlap_as_a_decorator_starts_no_backend():
    program = """
import jax
from jaxlab.overlap import overlap
overlap(abs)
jax.config.update("jax_num_cpu_devices", 3)  # raises once there is a backend
"""
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)


@without("jax._src.mesh:get_concrete_mesh")
def test_programs_are_for_the_local_device():
    assert _compat.get_target_device() == jax.local_devices()[0]
    assert [site.form for site in explain_layer().sites] == ["ring"]


@pytest.mark.slow
def test_tune_warns_without_the_compiler_options_of_a_step(monkeypatch):
    from jaxlab.overlap import autotune
    from jaxlab.overlap.tuning import _compat as tuning_compat

    def read_from_other_object(lowered):
        return tuning_compat.get_compiler_options(object())

    monkeypatch.setattr(autotune, "get_compiler_options", read_from_other_object)
    with pytest.warns(UserWarning, match="cannot read a step's compiler_options"):
        tuning = tune(jnp.negative, jnp.ones(4), candidates={}, log=None)
    assert tuning.winner == "baseline"


@without(
    "jax._src.cudnn.fused_attention_stablehlo:check_cudnn_version",
    "jax._src.cudnn.fused_attention_stablehlo:check_compute_capability",
    "jax._src.cudnn.fused_attention_stablehlo:_custom_name_maps",
)
def test_an_absent_gpu_gets_xla_attention():
    with pytest.warns(UserWarning, match="XLA's attention"):
        context = overlap_compat.assume_cudnn((9, 0))
    with context:
        pass


@without("jax._src.config:persistent_cache_min_compile_time_secs")
def test_programs_for_absent_devices_may_be_cached():
    with overlap_compat.skip_cache_writes():
        assert jax.config.jax_persistent_cache_min_compile_time_secs == 0


@without(
    "jax._src.xla_bridge:get_tpu_library_path",
    "jax._src.lib:xla_client.pjrt_plugin_loaded",
    "jax._src.lib:xla_client.load_pjrt_plugin_dynamically",
)
def test_loading_libtpu_is_left_to_jax():
    overlap_compat.load_libtpu()


@without(
    "jax._src.hardware_utils:num_available_tpu_chips_and_device_id",
    "jax._src.clusters:GceTpuCluster",
    "jax._src.clusters:K8sCluster",
)
def test_no_cluster_is_detected(monkeypatch):
    monkeypatch.setenv("TPU_SKIP_MDS_QUERY", "1")
    assert _compat.count_local_tpus() == 0
    assert parallel_compat.tpu_hosts() == 1
    assert parallel_compat.kubernetes_pods() is None


def test_a_later_process_of_a_cpu_job_writes_to_the_compilation_cache(monkeypatch):
    compiler = find_private("jax._src.compiler")
    original = compiler._cache_write
    monkeypatch.setattr(compiler, "_cache_write", original)  # restores it afterwards
    _compat.use_compilation_cache()
    assert compiler._cache_write is original

    monkeypatch.setattr(coordination.find_state(), "process_id", 1)
    monkeypatch.setattr(jax, "__version_info__", (0, 12, 2))  # all have one key
    _compat.use_compilation_cache()
    assert compiler._cache_write is original

    written = []
    put = "jax._src.compilation_cache.put_executable_and_time"
    monkeypatch.setattr(put, lambda key, module, *rest: written.append(module))
    monkeypatch.setattr(jax, "__version_info__", (0, 10, 2))
    _compat.use_compilation_cache()
    unique = np.float32(random.SystemRandom().random())  # not in the tests' cache
    jax.jit(lambda x: x + unique).lower(unique).compile()
    assert len(written) == 1


@without(
    "jax._src.compiler:_cache_write",
    "jax._src.compilation_cache:put_executable_and_time",
)
def test_only_process_0_writes_to_the_compilation_cache(monkeypatch):
    monkeypatch.setattr(_compat, "get_process_position", lambda: (1, 2))
    monkeypatch.setattr(jax, "__version_info__", (0, 10, 2))
    before = find_private("jax._src.compiler:_cache_write")
    _compat.use_compilation_cache()
    assert find_private("jax._src.compiler:_cache_write") is before


@pytest.mark.slow
@without("jax._src.api:_post_hook_state", "jax._src.distributed:global_state")
def test_the_monitor_carries_on(tmp_path):
    with health.monitor(tmp_path) as monitor:
        step = monitor.wrap(jax.jit(lambda x: x + 1))
        x = np.float32(0)
        for _ in range(3):
            x = step(x)
    assert x == 3
    rows = map(json.loads, (tmp_path / "steps.jsonl").read_text().splitlines())
    assert [number for row in rows for number in row["steps"]] == [0, 1, 2]


@without("jax._src.distributed:global_state")
def test_a_job_without_the_store_knows_its_rank_and_names_the_remedy(monkeypatch):
    assert coordination.all_gather("key", 5) == [5]
    jax.devices()
    monkeypatch.setattr(jax.distributed, "is_initialized", lambda: True)
    monkeypatch.setattr(jax, "process_index", lambda: 1)
    monkeypatch.setattr(jax, "process_count", lambda: 2)
    assert monitor_compat.get_job() == (None, 1, 2)
    with pytest.raises(UserError, match="key-value store .* upgrade jaxlab"):
        coordination.all_gather("key", 5)


@without(
    "jax._src.cudnn.fused_attention_stablehlo:dot_product_attention",
    "jax._src.cudnn.fused_attention_stablehlo:MaskType",
)
def test_packed_attention_leaves_the_case_to_the_next_kernel():
    x = np.ones((1, 8, 1, 8), jnp.bfloat16)
    mask = Mask(causal=True, segments_bt=np.zeros((1, 8), np.int32))
    kernel = functools.partial(cudnn.attend_packed, scale=1.0, softcap=None)
    with pytest.raises(NotImplementedError, match="passes no offsets"):
        jax.eval_shape(kernel, x, x, x, mask)


@without("jax._src.xla_bridge:backends_are_initialized")
def test_the_monitor_uses_no_client_that_may_be_unconnected(monkeypatch):
    monkeypatch.setattr(coordination.find_state(), "client", object())
    assert monitor_compat.get_job() == (None, 0, 1)


@without("jax._src.lib:_profiler.ProfilerSession", "jax._src.profiler:_profile_state")
def test_the_monitor_takes_no_profile():
    with health_compat.capture_profile_if_free() as profiles:
        assert not health_compat.is_capturing()
    assert profiles == []


def test_the_monitor_waits_for_a_key_without_its_data():
    key = object()
    assert monitor_compat.unwrap_key(key) is key


@without("jaxlib._jax:get_distributed_runtime_service")
def test_the_supervisor_names_the_remedy_without_a_coordinator():
    service = health_compat.coordination_service("127.0.0.1:0", 2)
    with pytest.raises(RuntimeError, match="upgrade jaxlab"), service:
        pass


EXIT_WITHOUT_HOOK = """
import concurrent.futures.thread, sys, threading
import orbax.checkpoint  # the standard library's modules use the hook at their import
del threading._register_atexit
from jaxlab import checkpoint

def fail():
    raise OSError("no metrics")

bad = checkpoint.open_checkpoints(f"{sys.argv[1]}/bad")
checkpoint.save(bad, 1, {"x": 5}, before_commit=fail)
checkpoint.resume(f"{sys.argv[1]}/good", {"x": 0}).save(1, {"x": 5})
"""


@pytest.mark.slow
def test_checkpoints_are_saved_or_reported_without_the_exit_hook(tmp_path):
    command = [sys.executable, "-c", EXIT_WITHOUT_HOOK, str(tmp_path)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert f"{tmp_path}/bad/1 was not written: no metrics" in result.stderr
    assert checkpoint.resume(tmp_path / "good", {"x": 0})[:2] == ({"x": 5}, 1)
