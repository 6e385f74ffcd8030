"""Initializes a program's train state, or restores it or its weights from a run."""

import dataclasses
import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import chex
import jax
import numpy as np
from jax.sharding import AxisType, Mesh
from jax.tree_util import KeyPath

from jaxlab import checkpoint, config
from jaxlab.checkpoint import manager, snapshot
from jaxlab.checkpoint.leaves import leaf_types
from jaxlab.config_json import to_checkpoint_json
from jaxlab.core import lora
from jaxlab.core.model import SupportsPretrained, implements
from jaxlab.core.param_types import materialize
from jaxlab.core.state import State, init_state, with_frozen
from jaxlab.data import hub
from jaxlab.data.tokenizer import Tokenizer, load_tokenizer
from jaxlab.errors import UserError
from jaxlab.optimizers import OuterOptimizer, SupportsReplicas, get_inner, is_muon
from jaxlab.parallel.mesh import AXES
from jaxlab.storage import AnyPath, is_url
from jaxlab.strategies import first_moment, warm_start
from jaxlab.system.files import absolute_path, normalize_path
from jaxlab.system.logs import Sink, get_logger
from jaxlab.training import restack, saved_run
from jaxlab.training.inputs import adapters
from jaxlab.training.program import Program, build_program
from jaxlab.training.saved_run import fingerprint_init

logger = get_logger(__name__)


def describe_checkpoint(program: Program, tokenizer_fingerprint: str) -> dict[str, Any]:
    """Returns checkpoint metadata; a restore rejects another model or tokenizer."""
    description = {
        "model": _describe_model(program.run, tokenizer_fingerprint),
        "replicas": program.outer["axis_size"] if program.outer else None,
    }
    if _reloads_frozen(program):
        description["frozen"] = _describe_frozen(program.run.init)
    if is_muon(inner := get_inner(program.run.optimizer)):
        description["muon_per_layer"] = inner.muon_per_layer  # see `pin_optimizer`
    return description


def _describe_model(run: config.Run, tokenizer_fingerprint: str) -> dict[str, Any]:
    model = to_checkpoint_json(run.model)
    model.pop("unweighted_top1", None)  # `experts_sum_to_one` implies it
    if run.lora.rank:
        model |= {"lora_alpha": run.lora.alpha}
    return model | {"tokenizer": tokenizer_fingerprint[:16]}


def _match_layers(run: config.Run, saved: dict[str, Any]) -> config.Run:
    """Gives a GPT the `scan` and `remat` of a checkpoint, which a resume may change."""
    stored = saved.get("model", {})
    if not isinstance(run.model, config.GPT):
        return run
    fields = {name: stored[name] for name in ("scan", "remat") if name in stored}
    return dataclasses.replace(run, model=dataclasses.replace(run.model, **fields))


def _describe_frozen(init: config.Init) -> dict[str, str]:
    """Returns a record with which to find and verify frozen weights from any folder."""
    path = init.path or ""
    if not (is_url(path) or hub.is_hub_name(path) or init.revision):
        path = str(normalize_path(path).resolve())
    revision = {"revision": init.revision} if init.revision else {}
    return {"path": path, "fingerprint": fingerprint_init(init)} | revision


def _reloads_frozen(program: Program) -> bool:
    """Returns whether the frozen weights are read from `init.path` at each start."""
    return program.abstract.frozen is not None and program.run.init.path is not None


def keep_base(program: Program) -> None:
    """Copies the frozen weights into the run folder, if another run may delete them."""
    run = program.run
    if _reloads_frozen(program) and saved_run.is_run(run.init.path):
        saved_run.copy_base(run.init, saved_run.to_folder(run.out))


def to_checkpoint(program: Program, state: State) -> State:
    """Returns the state without the weights that are reloaded from `init.path`."""
    return with_frozen(state, None) if _reloads_frozen(program) else state


def restore_state(
    checkpoints: checkpoint.Checkpoints,
    program: Program,
    tokenizer: Tokenizer,
    log: Sink = print,
    snapshots: snapshot.Snapshots | None = None,
) -> tuple[State, int] | None:
    """Restores the latest valid state, for the program's strategy and replica count.

    Args:
        checkpoints: from `checkpoint.open_checkpoints`.
        program: the run's program.
        tokenizer: its tokenizer.
        log: receives messages about corruption, conversions and snapshots.
        snapshots: a snapshot that is newer than every checkpoint is preferred.

    Returns:
        The state and its step, or None if nothing has been saved.

    Raises:
        UserError: see `checkpoint.restore`; or the inner optimizer or the frozen
            weights have changed.
    """
    expected = describe_checkpoint(program, tokenizer.fingerprint)
    steps = checkpoint.list_steps(checkpoints)
    latest = manager.latest_description(checkpoints), manager.latest_leaves(checkpoints)
    sources = [(*latest, partial(checkpoint.restore, checkpoints))]
    if snapshots is not None:
        last = max(steps, default=-1)
        latest = snapshot.describe_latest(snapshots, last, log)
        read_snapshot = partial(snapshot.restore_snapshot, snapshots, after=last)
        sources.insert(0, (*latest, read_snapshot))
    reload = _reloads_frozen(program)
    for saved, leaves, read in sources:
        if reload and "frozen" in saved:
            _check_frozen(saved["frozen"], expected["frozen"])
        stored_run = _match_layers(program.run, saved)
        stored_model = _describe_model(stored_run, tokenizer.fingerprint)
        read = partial(read, description=expected | {"model": stored_model}, log=log)
        model = program.run.model
        if isinstance(model, config.GPT) and model.scan != stored_model["scan"]:
            has_replicas = saved.get("replicas") is not None
            read = restack.adapt_reader(read, model, has_replicas)
            leaves = restack.rename_leaves(leaves, model)
        layout = warm_start.parse_layout(leaves, saved.get("replicas"))
        try:
            restored = _read_converted(read, program, layout, log)
        except UserError:
            if checkpoint.list_steps(checkpoints) == steps:
                raise
            # The latest checkpoint was corrupt, and an older one has another layout.
            return restore_state(checkpoints, program, tokenizer, log, snapshots)
        if restored is not None:
            state, step = restored
            # The latest checkpoint was corrupt, so an earlier snapshot may be newer.
            is_fallback = checkpoint.list_steps(checkpoints) != steps
            if is_fallback and snapshots and snapshot.latest_snapshot(snapshots, step):
                del restored, state  # frees the devices' memory
                return restore_state(checkpoints, program, tokenizer, log, snapshots)
            if reload:
                weights = _load_init_weights(program, lora.frozen_to_storage)
                state = with_frozen(state, weights)
            return state, step
    return None


def _check_frozen(
    saved: dict[str, str], current: dict[str, str], flag: str = "--init.path"
) -> None:
    """Raises UserError unless the frozen weights are those the run started with."""
    if saved["fingerprint"] != current["fingerprint"]:
        contents = "other ones" if current["fingerprint"] else "none"
        names = [
            x["path"] + (f" at revision {x['revision']}" if "revision" in x else "")
            for x in (saved, current)
        ]
        raise UserError(
            f"this run froze the weights of {names[0]}, and {names[1]} has {contents}; "
            f"pass their folder as {flag}, or set init.path in the run's config.json"
        )


def _read_converted(
    read: Callable[..., tuple[State, int] | None],
    program: Program,
    stored: warm_start.Layout,
    log: Sink,
) -> tuple[State, int] | None:
    """Reads a state of any strategy, and converts it to the program's."""
    abstract = to_checkpoint(program, program.abstract)
    out = program.run.out
    replicas = program.outer["axis_size"] if program.outer else None
    wanted = warm_start.parse_layout(leaf_types(abstract), replicas)
    same_weights = stored.weights == wanted.weights  # if not, `read` raises
    if same_weights and first_moment.is_only_difference(stored.inner, wanted.inner):
        read = first_moment.adapt_reader(read, stored.inner > wanted.inner)
    elif same_weights and stored.inner != wanted.inner:
        raise UserError(
            f"the checkpoint in {out} has the state of another optimizer; resume with "
            f"that run's config.json, or start from its weights: --init.path {out} "
            "--data.tokenizer init and another --out"
        )
    if not (same_weights and warm_start.needs_conversion(stored, wanted)):
        return _read_resized(read, program, stored.replicas, replicas, log)
    restored = read(warm_start.make_target(abstract, stored, wanted), partial=True)
    if restored is None:
        return None
    state, step = restored
    source = (
        f"the mean of {stored.replicas} replicas" if stored.replicas else "one model"
    )
    outer = "; the outer momentum starts at zero" if wanted.outer else ""
    log(f"warm start from {source} at step {step}, with its optimizer state{outer}")
    strategy = program.strategy
    return warm_start.convert_state(state, abstract, strategy, stored, wanted), step


def _read_resized(
    read: Callable[[State], tuple[State, int] | None],
    program: Program,
    saved_replicas: int | None,
    replicas: int | None,
    log: Sink,
) -> tuple[State, int] | None:
    """Reads a state of `saved_replicas` replicas and resizes it to `replicas`."""
    target = to_checkpoint(program, program.abstract)
    if saved_replicas is None or replicas is None or saved_replicas == replicas:
        return read(target)
    original = build_program(program.run, program.vocab, replicas_saved=saved_replicas)
    restored = read(to_checkpoint(original, original.abstract))
    if restored is None:
        return None
    log(
        f"the checkpoint has {saved_replicas} replicas and this run {replicas}: the "
        f"first ones are {'kept' if replicas < saved_replicas else 'copied'}"
    )
    shardings = jax.tree.map(lambda x: x.sharding, target)
    resize = partial(program.strategy.resize, count=replicas)
    return jax.jit(resize, out_shardings=shardings)(restored[0]), restored[1]


def initial_state(program: Program) -> State:
    """Returns the state before the first step: random, or from `run.init.path`.

    Raises:
        UserError: the weights there belong to another model.
    """
    if program.run.init.path is None:
        return program.init()
    has_frozen = program.abstract.frozen is not None
    weights = _load_init_weights(program, lora.to_storage if has_frozen else None)
    if program.run.init.adapter is None:
        return program.from_params(weights)
    return _start_from_adapter(program, weights)


def _start_from_adapter(program: Program, weights: chex.ArrayTree) -> State:
    """Does what `program.from_params` does, with `init.adapter` inserted."""
    run = program.run
    model = run.model
    assert isinstance(model, config.GPT)
    if (source := adapters.parse_run(run.init.adapter or "")) is None:
        updates = adapters.load_peft_adapter(run)
    else:
        restored = _read_run(program, source, RestoredWeights.list_trainable, False)
        updates = adapters.unscan_weights(jax.device_get(restored), model)

    def build(weights: chex.ArrayTree, updates: dict[str, Any]) -> State:
        key = jax.random.fold_in(jax.random.key(run.seed), 1)
        params, frozen = lora.split_params(program.tuning, weights, key)
        params = adapters.insert_adapter(program.tuning, params, updates, model)
        state = init_state(params, program.strategy.tx, run.ema is not None, frozen)
        return program.strategy.replicate(state)

    shardings = jax.tree.map(lambda x: x.sharding, program.abstract)
    donated = () if program.abstract.frozen is None else (0,)
    return jax.jit(build, out_shardings=shardings, donate_argnums=donated)(
        weights, updates
    )


def _load_init_weights(
    program: Program, convert: Callable[..., Any] | None
) -> chex.ArrayTree:
    """Loads `init.path`, converting each weight as soon as it has been read."""
    run = program.run
    transform = None if convert is None else partial(convert, program.tuning)
    if saved_run.is_run(run.init.path):
        weights = _read_run(program, run.init, RestoredWeights.merge, True)
        return saved_run.fit_weights(weights, program.weight_shapes, transform)
    dtype_fn = partial(lora.loading_dtype, program.tuning)
    if implements(run.model, SupportsPretrained):
        folder = hub.resolve(run.init.locate(), files=hub.WEIGHTS).folder
        weights = run.model.load_weights(str(folder))
        return _shard_weights(weights, program.weight_shapes, transform, dtype_fn)
    shardings = jax.tree.map(lambda x: x.sharding, program.weight_shapes)
    return run.init.params(run.model, shardings, transform, dtype_fn)


def _shard_weights(
    weights: chex.ArrayTree,
    shapes: chex.ArrayTree,
    transform: Callable[..., Any] | None,
    dtype_fn: Callable[[KeyPath], str],
) -> chex.ArrayTree:
    """Sends each device its shards of a custom model's pretrained weights.

    Raises:
        UserError: the weights do not have the model's names and shapes.
    """
    loaded = _list_shapes(weights)
    expected = _list_shapes(shapes)
    for name in sorted(loaded | expected):
        if loaded.get(name) != expected.get(name):
            raise UserError(
                f"the shape of {name} is {loaded.get(name)} in the result of "
                f"load_weights, and {expected.get(name)} in the model; set the model's "
                "sizes to those of --init.path"
            )
    named = {lora.weight_name(p): x for p, x in jax.tree.leaves_with_path(weights)}

    def shard(path: KeyPath, shape: jax.ShapeDtypeStruct) -> object:
        values = np.asarray(named[lora.weight_name(path)])
        dtype = dtype_fn(path) if transform else shape.dtype
        x = jax.make_array_from_callback(
            shape.shape, shape.sharding, lambda index: values[index].astype(dtype)
        )
        return x if transform is None else transform(path, x)

    return jax.tree.map_with_path(shard, shapes)


def _list_shapes(weights: chex.ArrayTree) -> dict[str, tuple[int, ...]]:
    leaves = jax.tree.leaves_with_path(weights)
    return {lora.weight_name(path): x.shape for path, x in leaves}


def _read_run(
    program: Program, init: config.Init, select: Callable[..., Any], frozen: bool
) -> Any:
    """Restores the weights of the run that `init` names, on this program's devices.

    Returns `select(restored)`, where `restored` is that run's `RestoredWeights`. With
    `frozen`, that run's frozen weights are loaded too, and all weights are sharded.
    Otherwise the weights are replicated.
    """
    run = program.run
    folder = saved_run.to_folder(init.path or "")
    base = saved_run.load_config(folder)
    step = saved_run.parse_step(init)
    if not isinstance(base.model, config.GPT):  # only this run has the user's class
        base = dataclasses.replace(base, model=run.model)
    is_stacked = saved_run.stored_description(folder).get("replicas") is not None
    if not is_stacked or isinstance(base.optimizer, OuterOptimizer):
        # The optimizer may be the user's, and its state is not read.
        base = dataclasses.replace(base, optimizer=config.AdamW(), island=None)
    # In the same order, since arrays cannot move to another one across hosts.
    size = program.mesh.size
    layout = _sharded_mesh_shape(base, size) if frozen else config.MeshShape(data=size)
    shape = layout.axes()
    devices = program.mesh.devices.reshape([shape[axis] for axis in AXES])
    mesh = Mesh(devices, AXES, axis_types=(AxisType.Auto,) * len(AXES))
    with jax.set_mesh(mesh):
        return select(
            restore_weights(folder, base, step=step, frozen=frozen, mesh=mesh)
        )


def _sharded_mesh_shape(run: config.Run, devices: int) -> config.MeshShape:
    """Returns a mesh that shards the weights over as many devices as divide them."""
    fsdp = math.gcd(getattr(run.model, "width", devices), devices)
    return config.MeshShape(data=devices // fsdp, fsdp=fsdp)


class RestoredWeights(NamedTuple):
    """The result of `restore_weights`."""

    program: Program
    """The program, whose config has the path at which the frozen weights were found."""
    tokenizer: Tokenizer
    state: State
    """Has only what `program.weights` reads."""
    step: int

    def merge(self) -> chex.ArrayTree:
        """Returns the model's weights, with replicas averaged and adapters merged."""
        weights = self.program.weights(self.state)
        return weights if self.state.frozen is None else materialize(weights)

    def list_trainable(self) -> dict[str, Any]:
        """Returns the trainable weights by name; the frozen ones must not be loaded."""
        tuning = self.program.tuning
        flat = tuning.tree.flatten_up_to(self.program.weights(self.state))
        named = zip(tuning.roles, flat, strict=True)
        return {name: x for name, x in named if x is not None}

    def map_base(self, init: config.Init, fn: Callable[[KeyPath, Any], Any]) -> Any:
        """Loads a base model as the run does, and maps `fn(path, weight)` over it."""

        def convert(plan: lora.TuningPlan, path: KeyPath, x: jax.Array) -> object:
            return fn(path, materialize(lora.to_storage(plan, path, x)))

        run = dataclasses.replace(self.program.run, init=init)
        return _load_init_weights(self.program._replace(run=run), convert)


def restore_weights(
    folder: AnyPath,
    run: config.Run,
    *,
    step: int | None = None,
    frozen: bool = True,
    base: str | None = None,
    sharded: bool = False,
    mesh: Mesh | None = None,
) -> RestoredWeights:
    """Restores a run's weights, or their EMA, without reading its optimizer state.

    Args:
        folder: the run folder.
        run: its config.
        step: the checkpoint; None: the latest valid one.
        frozen: also load the frozen weights.
        base: where they are, if they have moved.
        sharded: shard the weights over all devices instead of replicating them.
        mesh: use this mesh instead.

    Raises:
        UserError: there is no valid checkpoint, or the frozen weights have changed.
    """
    tokenizer = load_tokenizer(folder / "tokenizer.json")
    shape = config.MeshShape(data=-1)
    if sharded:
        shape = _sharded_mesh_shape(run, jax.device_count())
    with checkpoint.open_checkpoints(folder / "checkpoints", read_only=True) as stored:
        saved = checkpoint.latest_description(stored, step)
        if base is not None and "frozen" not in saved:
            raise UserError(f"{folder} reloads no frozen weights; remove --base")
        if "frozen" in saved:
            init = _locate_frozen(run.init, folder, saved["frozen"], base, frozen)
            run = dataclasses.replace(run, init=init)
        run = _match_strategy(dataclasses.replace(run, mesh=shape), saved)
        run = _match_layers(run, saved)
        program = build_program(run, tokenizer.vocab_size, saved.get("replicas"), mesh)
        target = to_checkpoint(program, program.abstract)
        target = target if frozen else with_frozen(target, None)
        unread = {} if target.ema is None else {"params": {}}
        restored = checkpoint.restore(
            stored,
            target._replace(opt_state=None, **unread),
            description={"model": _describe_model(program.run, tokenizer.fingerprint)},
            log=logger.warning,
            step=step,
            partial=True,
        )
    if restored is None:
        raise UserError(f"{folder} has no checkpoint yet")
    state, step = restored
    if frozen and _reloads_frozen(program):
        state = with_frozen(state, _load_init_weights(program, lora.frozen_to_storage))
    return RestoredWeights(program, tokenizer, state, step)


def _match_strategy(run: config.Run, saved: dict[str, Any]) -> config.Run:
    """Returns the run with an optimizer whose state is laid out as in a checkpoint.

    `saved` is the checkpoint's description. The optimizer gets replicas if the
    checkpoint has a replica axis, and loses them if it has none. The config may differ
    from the checkpoint in this respect after a warm start; see `warm_start`.
    """
    if saved.get("replicas") is None:
        return dataclasses.replace(run, optimizer=get_inner(run.optimizer))
    if implements(run.optimizer, SupportsReplicas):
        return run
    return dataclasses.replace(run, optimizer=config.NoLoCo(run.optimizer), island=None)


def _locate_frozen(
    init: config.Init,
    folder: AnyPath,
    saved: dict[str, str],
    base: str | None,
    verify: bool,
) -> config.Init:
    """Finds the frozen weights: at `base`, `init.path`, their old path or a copy."""
    recorded = config.Init(saved["path"], saved.get("revision"))
    copy = saved_run.get_base_copy(recorded, folder)
    if base is not None:
        has_revisions = hub.is_hub_name(base) or saved_run.is_run(base)
        candidates = [config.Init(base, recorded.revision if has_revisions else None)]
    elif recorded.revision and saved_run.is_run(copy.path):
        candidates = [init, recorded, copy]
    elif not verify and recorded.revision:
        return recorded  # without downloading anything
    elif init.revision or is_url(init.path or ""):
        candidates = [init, recorded]
    else:  # a relative path must not be taken for a Hub name
        path = str(absolute_path(init.path or ""))
        candidates = [config.Init(path), recorded]
    for candidate in candidates:
        if fingerprint_init(candidate) == saved["fingerprint"]:
            return candidate
    if verify or base is not None:
        _check_frozen(saved, _describe_frozen(candidates[0]), "--base")
    return recorded
