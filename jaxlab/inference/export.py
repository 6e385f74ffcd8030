"""Exports a trained language model as a Hugging Face checkpoint or a peft adapter."""

import contextlib
import dataclasses
from functools import partial
from pathlib import Path
from typing import Any, cast

import jax
import numpy as np

from jaxlab import config
from jaxlab.data import hub
from jaxlab.data.tokenizer import Tokenizer, load_tokenizer, to_hf_tokenizer
from jaxlab.errors import UserError
from jaxlab.inference.export_options import Export
from jaxlab.inference.model_card import format_card
from jaxlab.inference.rounding import describe_rounding
from jaxlab.models.gpt_sizes import ADJUSTABLE_FIELDS
from jaxlab.models.hf import base_files, peft_export
from jaxlab.models.hf import export as hf_export
from jaxlab.models.hf.base_model import BaseModel, find_origin, inspect_model, read_base
from jaxlab.models.hf.config import is_checkpoint, load_config
from jaxlab.models.hf.weight_map import get_tensor_mapping
from jaxlab.rl.config import RLRun, VLMPolicy
from jaxlab.storage import AnyPath
from jaxlab.system.logs import Sink
from jaxlab.training import saved_run
from jaxlab.training.inputs.overrides import list_overridden
from jaxlab.training.restore import RestoredWeights
from jaxlab.training.trained import restore_run


def load_exportable_run(folder: str | Path, code: str | None) -> config.Run | RLRun:
    """Returns a run's config; raises `UserError` if transformers lacks its model."""
    config_path = saved_run.to_folder(folder) / "config.json"
    if not config_path.is_file():
        hint = "; for a Hub model, use `hf download`" if hub.is_hub_name(folder) else ""
        raise UserError(f"{folder} is not a run folder: it has no config.json{hint}")
    if is_checkpoint(folder):
        raise UserError(f"{folder} is already a Hugging Face checkpoint")
    run = config.load(config_path, code)
    if isinstance(run, config.Run):
        if type(run.model) is not config.GPT:
            raise UserError(
                f"{folder} has a custom model, which transformers does not support; "
                "only jaxlab's GPT can be exported"
            )
    elif not isinstance(run.policy, VLMPolicy) or run.policy.model is None:
        raise UserError(
            f"{folder} is the run of an agent that transformers does not support; "
            "only a pretrained VLM (--policy.model) can be exported"
        )
    return run


def export_language_model(options: Export, run: config.Run, warn: Sink) -> None:
    """Writes the weights or the adapter, the tokenizer, a card and the base's files.

    Args:
        options: what to export, and where; its `step` is a number or None.
        run: from `load_exportable_run`.
        warn: receives a message for each limit of the export.

    Raises:
        UserError: transformers or peft would load another model than the run's.
    """
    base = read_base(options.run, run.init.path, run.out, options.base)
    run = dataclasses.replace(run, init=saved_run.locate_base(run.init, options.run))
    has_run_as_base = any(map(saved_run.is_run, (run.init.path, options.base)))
    if options.adapter and run.lora.rank and has_run_as_base:
        _check_exported_base(options, run)
        options = dataclasses.replace(options, base=None)
    if options.base and base.spec:
        if "frozen" not in saved_run.stored_description(options.run):
            # The run has all of its language model, so no restore verifies the base.
            _check_moved_base(options, run, base)
            options = dataclasses.replace(options, base=None)
    tokenizer = to_hf_tokenizer(load_tokenizer(options.run))
    generation = {
        name: value
        for name, value in base.generation_config.items()
        if not name.startswith("_")
    }
    generation["eos_token_id"] = base.stop_ids

    with hf_export.atomic_folder(options.folder) as target:
        write = _write_adapter if options.adapter else _write_model
        step, origin = write(target, options, base, tokenizer, warn)
        folder = saved_run.to_folder(options.run)
        card = format_card(folder, run, step, base, options.adapter)
        (target / "README.md").write_text(card, encoding="utf-8")
        hf_export.write_tokenizer(target, tokenizer, generation)
        tokenizer_folder = _fetch_tokenizer(run.data.tokenizer, base)
        sources = [x for x in (tokenizer_folder, origin) if x is not None]
        for source in sources:
            base_files.copy_tokenizer_files(source, target, tokenizer)
        if origin is not None:
            for source in reversed(sources):  # the run's own tokenizer has precedence
                base_files.restore_tokenizer_config(source, target, tokenizer)
            base_files.copy_files(origin, target, base_files.LICENSES)
            if not options.text_only:
                base_files.copy_processor_files(origin, target, tokenizer)


def _check_exported_base(options: Export, run: config.Run) -> None:
    """Raises `UserError` unless `--base` is the export of the run's base, a run too."""
    remedy = f"export {run.init.path} with --step {run.init.revision}"
    if not (options.base and is_checkpoint(options.base)):
        raise UserError(
            f"the adapter's base is a jaxlab run, which peft cannot load; {remedy} and "
            "pass the folder as --base, or export the whole model"
        )
    _check_same_settings(run, options.base, "an adapter", remedy)
    run, restored = restore_run(options.run, options.code, options.step, frozen=False)
    frozen = {}
    restored.map_base(run.init, frozen.setdefault)

    def check(path: jax.tree_util.KeyPath, x: jax.Array) -> None:
        if not np.allclose(x, frozen[path], atol=1e-6):  # some norms are stored less 1
            raise UserError(f"--base {options.base} has other weights; {remedy}")

    restored.map_base(config.Init(options.base), check)


def _check_moved_base(options: Export, run: config.Run, base: BaseModel) -> None:
    """Raises `UserError` if `--base` has another config than the run recorded."""
    recorded = read_base(options.run, run.init.path, run.out)
    if base.config != recorded.config and not recorded.missing:
        raise UserError(
            f"--base {options.base} lacks the config.json of {recorded.spec}, from "
            "which the run started; pass that model's folder"
        )


def _check_same_settings(
    run: config.Run, base: str | AnyPath, kind: str, remedy: str
) -> None:
    """Raises `UserError` if the base's config.json would describe another model."""
    model = cast(config.GPT, run.model).resolved(vocab=0)
    stored = load_config(base)
    for name in ADJUSTABLE_FIELDS:
        if getattr(model, name) != getattr(stored, name):
            raise UserError(
                f"model.{name} is {getattr(model, name)}, but {kind} keeps the base "
                f"model's {getattr(stored, name)}; {remedy}"
            )


def _write_adapter(
    target: Path, options: Export, base: BaseModel, tokenizer: Tokenizer, warn: Sink
) -> tuple[int, AnyPath | None]:
    """Writes peft's two files; returns their step and the result of `_fetch_origin`."""
    run, restored = restore_run(
        options.run, options.code, options.step, base=options.base, frozen=False
    )
    tuned = restored.list_trainable()
    model = cast(config.GPT, config.resolve_model(run.model, tokenizer.vocab_size))
    tensors, adapter_config = peft_export.convert_adapters(model, tuned, base)
    if not base.spec:
        raise UserError("an adapter needs a pretrained base; export the whole model")
    if list_overridden(run).intersection(ADJUSTABLE_FIELDS):
        _check_same_settings(run, base.spec, "an adapter", "export the whole model")
    peft_export.write_adapter(target, tensors, adapter_config)
    if message := peft_export.find_vllm_obstacle(adapter_config):
        warn(message)
    return restored.step, _fetch_origin(base, run, warn, with_weights=False)


def _write_model(
    target: Path, options: Export, base: BaseModel, tokenizer: Tokenizer, warn: Sink
) -> tuple[int, AnyPath | None]:
    """Writes the weights and config.json; the result is like `_write_adapter`'s."""
    run, restored = restore_run(
        options.run, options.code, options.step, base=options.base, sharded=True
    )
    model = cast(config.GPT, restored.program.run.model)  # see load_exportable_run
    params = restored.merge()
    settings = {
        "dtype": "float32" if options.dtype == "auto" else options.dtype,
        "context": max(run.seq_len, base.context),
        "max_shard_size": int(options.shard_size * 1e9),
    }
    # The run has no vision encoder, so that comes from the base model's weights.
    with_vision = bool(base.multimodal_architecture) and not options.text_only
    origin = _fetch_origin(base, run, warn, with_weights=with_vision)
    if origin is not None and with_vision:
        kind = "an export with the vision encoder"
        _check_same_settings(run, origin, kind, "pass --text-only")
        base_files.write_multimodal(target, model, params, origin, **settings)
    else:
        # transformers also chooses the tokenizer's class by the architecture.
        preferred = base.config.get("architectures") or ()
        hf_export.write_model(
            target, model, params, tokenizer, preferred=preferred, **settings
        )
    if options.dtype == "bfloat16":
        warn(_describe_rounding(restored, params, base))
    return restored.step, origin


def _describe_rounding(restored: RestoredWeights, params: Any, base: BaseModel) -> str:
    """Returns a line on how much of the run's update bfloat16 loses."""
    program = restored.program
    init = program.run.init  # where the restore has found any frozen weights
    if program.abstract.frozen is None and base.path:
        init = config.Init(base.path, init.revision)
    map_base = partial(restored.map_base, init)
    if init.path is None:  # all of each weight was learned
        zeros = jax.tree.map(lambda _: 0, params)
        map_base = partial(jax.tree.map_with_path, tree=zeros)
    mapping_fn = partial(get_tensor_mapping, model=cast(config.GPT, program.run.model))
    try:
        return describe_rounding(params, map_base, mapping_fn)
    except UserError as error:
        return f"cannot measure how much of the update bfloat16 rounds away: {error}"


def _fetch_origin(
    base: BaseModel, run: config.Run, warn: Sink, *, with_weights: bool
) -> AnyPath | None:
    """Returns the folder of the pretrained model; None if the export can do without.

    Raises:
        UserError: it is unavailable, and has the stop tokens or the vision encoder.
    """
    reason = "it has moved or changed; pass its folder as --base"
    if base.missing:
        raise UserError(f"the export needs the stop tokens of {base.spec}: {reason}")
    if not base.config:  # trained from scratch
        return None
    candidates = [base]
    if not base.name:
        # A base that moved together with the run is where the config now points.
        candidates.append(base._replace(path=run.init.path))

    spec = base.spec
    for candidate in candidates:
        try:
            spec = find_origin(candidate).spec
            if inspect_model(spec).config == base.config:
                hub.resolve(spec, files=hub.WEIGHTS if with_weights else hub.CONFIG)
                return base_files.fetch_side_files(spec)
        except UserError as error:
            reason = str(error)

    if with_weights:
        raise UserError(
            f"unless you pass --text-only, the export needs the vision encoder of "
            f"{spec}: {reason}"
        )
    warn(f"the export lacks the license and other tokenizer files of {spec}: {reason}")
    return None


def _fetch_tokenizer(spec: str, base: BaseModel) -> AnyPath | None:
    """Returns the folder of a tokenizer that is neither built in nor the base's."""
    if spec in ("bytes", base.spec) or spec.startswith("bpe:"):
        return None
    with contextlib.suppress(UserError):  # the run has its own tokenizer.json
        folder = base_files.fetch_side_files(spec)
        return folder.parent if spec.endswith(".json") else folder
