"""Lets a run continue a peft adapter or the adapters of a LoRA run.

`init.path` then becomes the original base model, and `init.adapter` the source of the
trainable weights. Only the first start reads that source.
"""

import dataclasses
import re
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxlab import config
from jaxlab.core import lora, stacks
from jaxlab.core.model import build_model
from jaxlab.core.param_types import AdaptedMatrix, LowRank, TokenRows
from jaxlab.data import hub
from jaxlab.errors import ConfigError
from jaxlab.system import logs
from jaxlab.training import saved_run
from jaxlab.training.inputs.overrides import list_overridden

logger = logs.get_logger(__name__)


class IncompatibleAdapterError(ConfigError):
    """A run's settings leave no place for a part of the adapter."""


class Contents(NamedTuple):
    """The weights that an adapter changes, by their names in an unscanned model."""

    rank: int
    adapted: set[str]
    trained: set[str]
    with_tokens: set[str]
    tokens: set[int]


def parse_run(adapter: str) -> config.Init | None:
    """Returns the folder and step in `RUN[@STEP]`; None if it names no jaxlab run."""
    if saved_run.is_run(adapter):
        return config.Init(adapter)
    path, _, step = adapter.rpartition("@")
    return config.Init(path, step) if path and saved_run.is_run(path) else None


def pin_adapter(adapter: str) -> str:
    """Returns a name of the same weights at any time, from any working directory."""
    if (source := parse_run(adapter)) is None:
        return hub.resolve(adapter).spec
    folder = saved_run.to_folder(source.path or "").resolve()
    return f"{folder}@{saved_run.parse_step(source)}"


def find_tokenizer(adapter: str) -> str | None:
    """Returns the tokenizer that is stored with an adapter, if there is one."""
    if (run := parse_run(adapter)) is not None:
        return f"{run.path}/tokenizer.json"
    source = hub.resolve(adapter, files=hub.TOKENIZER)
    if not (source.folder / "tokenizer.json").is_file():
        return None
    return source.spec if source.name else f"{source.spec}/tokenizer.json"


def continue_lora_run(run: config.Run) -> config.Run:
    """Makes a LoRA run continue the adapters of the LoRA run at its `init.path`.

    `run` is from `resolve_run_init`. In the result, `init.path` is the earlier run's
    base model, and `init.adapter` is the earlier run. `run` is returned unchanged if
    either run does not use LoRA, or if the earlier run's adapters must be merged into
    the frozen weights instead.
    """
    folder = saved_run.to_folder(run.init.path or "")
    source = saved_run.load_config(folder)
    frozen = saved_run.stored_description(folder).get("frozen")
    is_gpt = isinstance(run.model, config.GPT)
    if not (is_gpt and run.lora.rank and source.lora.rank and frozen):
        return run
    recorded = config.Init(frozen["path"], frozen.get("revision"))
    for base in (recorded, source.init, saved_run.get_base_copy(recorded, folder)):
        if saved_run.fingerprint_init(base) == frozen["fingerprint"]:
            break
    else:
        return run  # loading its weights reports where they are missing
    adapter = f"{folder}@{run.init.revision}"
    init = dataclasses.replace(base, adapter=adapter)
    # That run's settings now differ from those of this run's base.
    overrides = tuple(sorted({*source.model_overrides, *run.model_overrides}))
    try:
        return fit_to_adapter(
            dataclasses.replace(run, init=init, model_overrides=overrides)
        )
    except IncompatibleAdapterError as error:
        logger.info(f"{error}. Its adapters are merged into the frozen weights instead")
        return run


def load_peft_adapter(run: config.Run) -> dict[str, Any]:
    """Returns what the peft adapter `init.adapter` changes; see `Init.load_adapter`."""
    assert isinstance(run.model, config.GPT) and run.init.adapter is not None
    if saved_run.is_run(run.init.path):
        raise ConfigError(
            f"the base of the peft adapter {run.init.adapter} is the jaxlab run "
            f"{run.init.path}; export that run, and pass the export as --init.path "
            "and the adapter as --init.adapter"
        )
    return run.init.load_adapter(run.model)


def inspect_adapter(run: config.Run) -> Contents:
    """Returns the contents of `init.adapter`."""
    if (source := parse_run(run.init.adapter or "")) is not None:
        return _inspect_run(run, source)
    updates = load_peft_adapter(run)
    adapted = {k: x for k, x in updates.items() if isinstance(x, LowRank)}
    rows = {k: x for k, x in updates.items() if isinstance(x, TokenRows)}
    return Contents(
        rank=max((x.a.shape[-1] for x in adapted.values()), default=0),
        adapted=set(adapted),
        trained=updates.keys() - adapted.keys() - rows.keys(),
        with_tokens=set(rows),
        tokens={int(token) for x in rows.values() for token in x.deltas},
    )


def _inspect_run(run: config.Run, init: config.Init) -> Contents:
    source = saved_run.load_config(saved_run.to_folder(init.path or ""))
    if not source.lora.rank or not isinstance(source.model, config.GPT):
        raise ConfigError(f"init.adapter is {init.path}, which is no LoRA run of a GPT")
    assert isinstance(run.model, config.GPT)
    contents = _plan_contents(source)
    adjusted = list_overridden(run).intersection(config.ADJUSTABLE_FIELDS)
    free = [*config.EXECUTION_FIELDS, *adjusted]
    if not {"embedding", "output"} & (contents.adapted | contents.trained):
        free.append("vocab")
    for field, value in vars(source.model).items():
        if field not in free and value != getattr(run.model, field):
            raise IncompatibleAdapterError(
                f"{init.path} has model.{field} {value}, and this run "
                f"{getattr(run.model, field)}"
            )
    return contents


def _plan_contents(run: config.Run) -> Contents:
    """Returns the weights that a run changes."""
    assert isinstance(run.model, config.GPT)
    model = build_model(run.model, run.model.vocab or 0)
    plan = lora.plan_tuning(run, model, model.shapes)
    roles = {
        unscanned: role
        for name, role in plan.roles.items()
        for unscanned in _list_layers(name, run.model)
    }
    return Contents(
        rank=plan.rank,
        adapted={name for name, x in roles.items() if x.adapted},
        trained={name for name, x in roles.items() if x.trained},
        with_tokens={name for name, x in roles.items() if x.token_axis is not None},
        tokens=set(plan.tokens),
    )


def _list_layers(name: str, model: config.GPT) -> dict[str, tuple[int, ...]]:
    return stacks.unstack_name(name, model.layers, model.period)


def fit_to_adapter(run: config.Run) -> config.Run:
    """Sets the unset patterns and tokens so that the run trains all of the adapter.

    Raises:
        IncompatibleAdapterError: a setting of the user's excludes a part of it.
    """
    adapter = inspect_adapter(run)
    name = run.init.adapter
    if not run.lora.rank and run.trainable is None:
        logger.info(
            f"{name} is merged into its base, and all weights are trained; to continue "
            f"it as an adapter, pass --lora.rank {adapter.rank}"
        )
        return run
    run = _extend_settings(run, adapter)
    own = _plan_contents(run)
    adapted = adapter.adapted - own.trained
    with_tokens = adapter.with_tokens - own.trained
    if adapted and own.rank < adapter.rank:
        problem = f"has rank {adapter.rank}, so --lora.rank must be at least that"
    elif missing := adapted - own.adapted:
        problem = f"adapts {min(missing)}, so --lora.target-modules must match it"
    elif missing := adapter.trained - own.trained:
        problem = (
            f"replaces {min(missing)}, so --trainable must match it (single layers "
            "need --model.scan false)"
        )
    elif missing := with_tokens - own.with_tokens:
        problem = f"has token rows of {min(missing)}, so that needs --trainable-tokens"
    elif with_tokens and (tokens := adapter.tokens - own.tokens):
        problem = f"trains token {min(tokens)}, so --trainable-tokens must include it"
    else:
        return run
    raise IncompatibleAdapterError(f"{name} {problem}")


def keep_settings(run: config.Run, previous: config.Run) -> config.Run:
    """Copies the settings that `fit_to_adapter` chose from a resumed run's last config.

    These are `lora.target_modules`, `trainable` and `trainable_tokens`. Each is taken
    from `previous` only if it is unset in `run`.
    """
    if run.lora.target_modules is None:
        pattern = previous.lora.target_modules
        settings = dataclasses.replace(run.lora, target_modules=pattern)
        run = dataclasses.replace(run, lora=settings)
    for name in ("trainable", "trainable_tokens"):
        if getattr(run, name) is None:
            run = dataclasses.replace(run, **{name: getattr(previous, name)})
    return run


def _extend_settings(run: config.Run, adapter: Contents) -> config.Run:
    assert isinstance(run.model, config.GPT)
    model = run.model
    if run.trainable is None and adapter.trained:
        pattern = _make_pattern(adapter.trained, model)
        run = dataclasses.replace(run, trainable=pattern)
    own = _plan_contents(run)
    missing = adapter.adapted - own.adapted - own.trained
    if run.lora.rank and run.lora.target_modules is None and missing:
        pattern = _make_pattern(own.adapted | missing, model, all_layers=model.scan)
        settings = dataclasses.replace(run.lora, target_modules=pattern)
        run = dataclasses.replace(run, lora=settings)
    if run.trainable_tokens is None and adapter.with_tokens - own.trained - own.adapted:
        run = dataclasses.replace(run, trainable_tokens=tuple(sorted(adapter.tokens)))
    return run


def _make_pattern(
    names: Collection[str], model: config.GPT, all_layers: bool = False
) -> str | None:
    """Returns a regular expression that matches these weights, or None if it is empty.

    `names` are those of an unscanned model. A weight that is listed for every layer, or
    with `all_layers` for any layer, is matched in all layers. One that is listed for
    only some layers is omitted if the model is scanned, since a scanned model's layers
    share one name.
    """
    parts = set()
    for name in names:
        kind = re.sub(r"^layer_\d+/", "", name)
        stacked, _ = stacks.stack_name(name, model.period)
        everywhere = _list_layers(stacked, model)
        if kind != name and (all_layers or all(x in names for x in everywhere)):
            is_whole = all(f"layer_{i}/{kind}" in names for i in range(model.layers))
            if model.period == 1 or is_whole:
                parts.add(f"/{kind}$")
            else:
                parts.add(f"^{stacked if model.scan else name}$")
        elif kind == name or not model.scan:
            parts.add(f"^{name}$")
    return "|".join(sorted(parts)) or None


def unscan_weights(weights: Mapping[str, Any], model: config.GPT) -> dict[str, Any]:
    """Splits the trainable weights of scanned layers into those of each layer."""
    return {
        unscanned: jax.tree.map(lambda x, index=index: x[index], value)
        for name, value in weights.items()
        for unscanned, index in _list_layers(name, model).items()
    }


def insert_adapter(
    plan: lora.TuningPlan, params: Any, updates: Mapping[str, Any], model: config.GPT
) -> Any:
    """Returns a run's first trainable weights, changed as an adapter changes them.

    Args:
        plan: that of a run from `fit_to_adapter`.
        params: from `lora.split_params`.
        updates: `LowRank`, `TokenRows` or arrays, by unscanned weight name.
        model: the run's model.
    """
    named = dict(zip(plan.roles, plan.tree.flatten_up_to(params), strict=True))
    for name in named:
        for unscanned, index in _list_layers(name, model).items():
            if unscanned in updates:
                named[name] = _insert(named[name], updates[unscanned], index)
    return plan.tree.unflatten(named.values())


def _insert(current: Any, update: Any, index: tuple[int, ...]) -> Any:
    if isinstance(current, LowRank):
        # Any further rank keeps its random A and zero B, so it adds nothing yet.
        rank = update.a.shape[-1]
        b = update.b * (update.scale / current.scale)
        return LowRank(
            current.a.at[*index, ..., :rank].set(update.a),
            current.b.at[*index, ..., :rank, :].set(b),
            current.scale,
        )
    if isinstance(current, TokenRows):
        return TokenRows(current.deltas | update.deltas, current.axis)
    if isinstance(update, LowRank | TokenRows):
        update = AdaptedMatrix(current[index], update).astype(jnp.float32)
    return current.at[index].set(update)
