"""Exports a trained language model as a Hugging Face checkpoint or a peft adapter."""

import contextlib
import dataclasses
from pathlib import Path
from typing import cast

from jaxlab import config
from jaxlab.data import hub
from jaxlab.data.tokenizer import Tokenizer, load_tokenizer, to_hf_tokenizer
from jaxlab.errors import UserError
from jaxlab.inference.export_options import Export
from jaxlab.models.gpt_sizes import ADJUSTABLE_FIELDS
from jaxlab.models.hf import base_files, peft_export
from jaxlab.models.hf import export as hf_export
from jaxlab.models.hf.base_model import BaseModel, find_origin, inspect_model, read_base
from jaxlab.models.hf.config import EXECUTION_FIELDS, is_checkpoint, load_config
from jaxlab.rl.config import RLRun, VLMPolicy
from jaxlab.storage import AnyPath
from jaxlab.system.logs import Sink
from jaxlab.training import saved_run
from jaxlab.training.inputs.overrides import list_overridden
from jaxlab.training.trained import load_trainable, load_trained

ROUNDING_WARNING = (
    "merging into bfloat16 can round away much of a short LoRA run's update; "
    "--dtype float32 or --adapter keeps all of it"
)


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
    """Writes the weights or the adapter, the tokenizer and the base model's files.

    Args:
        options: what to export, and where; its `step` is a number or None.
        run: from `load_exportable_run`.
        warn: receives a message for each thing that the export loses.
    """
    base = read_base(options.run, run.init.path, run.out, options.base)
    if options.adapter and run.lora.rank and _has_run_as_base(options, run):
        if options.base and is_checkpoint(options.base):
            _check_exported_base(options, run)
            options = dataclasses.replace(options, base=None)
        else:
            warn(
                f"the adapter's base is the jaxlab run {run.init.path}, which peft "
                f"cannot load; export that run with --step {run.init.revision} --dtype "
                "float32 and pass the folder as --base, or export the whole model"
            )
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
        if options.adapter:
            origin = _write_adapter(target, options, base, tokenizer, warn)
        else:
            origin = _write_model(target, options, base, tokenizer, warn)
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


def _has_run_as_base(options: Export, run: config.Run) -> bool:
    recorded = read_base(options.run, run.init.path, run.out).path
    return any(map(saved_run.is_run, (recorded, options.base)))


def _check_exported_base(options: Export, run: config.Run) -> None:
    """Raises `UserError` if `--base` has another architecture than the run's model.

    This is for a run whose base model is itself a jaxlab run. `--base` must then be the
    Hugging Face export of that earlier run. The execution fields, the vocabulary size
    and the fields that the run overrides may differ.
    """
    assert options.base
    free = *EXECUTION_FIELDS, "vocab", *list_overridden(run)
    for field, value in vars(load_config(options.base)).items():
        if field not in free and value != getattr(run.model, field):
            raise UserError(
                f"--base {options.base} has {field} {value}, and the run "
                f"{getattr(run.model, field)}; pass the export of {run.init.path}"
            )


def _check_moved_base(options: Export, run: config.Run, base: BaseModel) -> None:
    """Raises `UserError` if `--base` has another config than the run recorded."""
    recorded = read_base(options.run, run.init.path, run.out)
    if base.config != recorded.config and not recorded.missing:
        raise UserError(
            f"--base {options.base} lacks the config.json of {recorded.spec}, from "
            "which the run started; pass that model's folder"
        )


def _check_same_settings(model: config.GPT, multimodal: config.GPT) -> None:
    """Raises `UserError` if the base's config.json would describe another model."""
    for name in ADJUSTABLE_FIELDS:
        if getattr(model, name) != getattr(multimodal, name):
            raise UserError(
                f"model.{name} is {getattr(model, name)}, but an export with the "
                f"vision encoder keeps the base model's {getattr(multimodal, name)}; "
                "pass --text-only"
            )


def _write_adapter(
    target: Path, options: Export, base: BaseModel, tokenizer: Tokenizer, warn: Sink
) -> AnyPath | None:
    """Writes peft's two files; returns the result of `_fetch_origin`."""
    run, tuned = load_trainable(options.run, options.code, options.base, options.step)
    model = cast(config.GPT, config.resolve_model(run.model, tokenizer.vocab_size))
    tensors, adapter_config = peft_export.convert_adapters(model, tuned, base)
    peft_export.write_adapter(target, tensors, adapter_config)
    if message := peft_export.find_vllm_obstacle(adapter_config):
        warn(message)
    for name in sorted(list_overridden(run).intersection(ADJUSTABLE_FIELDS)):
        warn(
            f"an adapter cannot hold model.{name} {getattr(model, name)}; set that in "
            "the base model's config when you load it, or export the whole model"
        )
    if not base.spec:
        warn("the run began with random weights, so the adapter names no base model")
    return _fetch_origin(base, run, warn, with_weights=False)


def _write_model(
    target: Path, options: Export, base: BaseModel, tokenizer: Tokenizer, warn: Sink
) -> AnyPath | None:
    """Writes the weights and config.json; returns the result of `_fetch_origin`."""
    run, model, params, *_ = load_trained(
        options.run, options.code, options.base, sharded=True, step=options.step
    )
    model = cast(config.GPT, model)  # see load_exportable_run
    dtype = options.dtype
    if dtype == "auto":
        dtypes = {model.dtype, base.config.get("dtype"), base.config.get("torch_dtype")}
        dtype = "bfloat16" if "bfloat16" in dtypes else "float32"
        if dtype == "bfloat16" and run.lora.rank:
            warn(ROUNDING_WARNING)
    settings = {
        "dtype": dtype,
        "context": max(run.seq_len, base.context),
        "max_shard_size": int(options.shard_size * 1e9),
    }
    # The run has no vision encoder, so that comes from the base model's weights.
    with_vision = bool(base.multimodal_architecture) and not options.text_only
    origin = _fetch_origin(base, run, warn, with_weights=with_vision)
    if origin is not None and with_vision:
        _check_same_settings(model, load_config(origin))
        base_files.write_multimodal(target, model, params, origin, **settings)
    else:
        # transformers also chooses the tokenizer's class by the architecture.
        preferred = base.config.get("architectures") or ()
        hf_export.write_model(
            target, model, params, tokenizer, preferred=preferred, **settings
        )
    return origin


def _fetch_origin(
    base: BaseModel, run: config.Run, warn: Sink, *, with_weights: bool
) -> AnyPath | None:
    """Returns the folder of the pretrained model, and warns if it is unavailable."""
    if not base.config and not base.missing:  # trained from scratch
        return None
    candidates = []
    if not base.missing:
        candidates.append(base)
        if not base.name:
            # A base that moved together with the run is where the config now points.
            candidates.append(base._replace(path=run.init.path))

    spec = base.spec
    reason = "it has moved or changed; pass its folder as --base"
    for candidate in candidates:
        try:
            spec = find_origin(candidate).spec
            if inspect_model(spec).config == base.config:
                hub.resolve(spec, files=hub.WEIGHTS if with_weights else hub.CONFIG)
                return base_files.fetch_side_files(spec)
        except UserError as error:
            reason = str(error)

    lost = []
    if base.missing:
        lost += ["context length", "stop tokens"]
    if with_weights:
        lost.append("vision encoder")
    lost.append("processor")
    warn(
        f"the export lacks the {', '.join(lost)} and further tokenizer files of the "
        f"base model {spec}: {reason}"
    )
    return None


def _fetch_tokenizer(spec: str, base: BaseModel) -> AnyPath | None:
    """Returns the folder of a tokenizer that is neither built in nor the base's."""
    if spec in ("bytes", base.spec) or spec.startswith("bpe:"):
        return None
    with contextlib.suppress(UserError):  # the run has its own tokenizer.json
        folder = base_files.fetch_side_files(spec)
        return folder.parent if spec.endswith(".json") else folder
