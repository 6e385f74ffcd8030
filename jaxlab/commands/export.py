"""Exports a trained run as a Hugging Face checkpoint.

jaxlab export runs/finetune_hf my-model --step best
jaxlab export runs/lora my-adapter --adapter
jaxlab export runs/gui_smolvlm my-agent
"""

import contextlib
import dataclasses
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal, cast

import tyro

from jaxlab.errors import ConfigError, UserError
from jaxlab.system.flags import parse_options, program_name

if TYPE_CHECKING:
    from jaxlab.config import Run
    from jaxlab.data.tokenizer import Tokenizer
    from jaxlab.models.hf.base_model import BaseModel
    from jaxlab.models.vlm.hf_checkpoint import Checkpoint
    from jaxlab.rl.config import RLRun
    from jaxlab.storage import AnyPath

_ROUNDING_WARNING = (
    "warning: merging into bfloat16 can round away much of a short LoRA run's "
    "update; --dtype float32 or --adapter keeps all of it"
)


@dataclasses.dataclass(frozen=True)
class Export:
    """Exports a trained run as a folder that transformers, vLLM and llama.cpp can load.

    It holds the weights, the tokenizer, its chat template and the generation config,
    and the base model's processor files and vision encoder.
    Of an RL run, it holds the latest policy, its image processor and its prompt.
    """

    run: Annotated[str | Path, tyro.conf.Positional, tyro.conf.arg(metavar="RUN")]
    """run folder or bucket URL"""
    folder: Annotated[str | Path, tyro.conf.Positional, tyro.conf.arg(metavar="FOLDER")]
    """output folder or bucket URL, new or empty"""
    dtype: Literal["auto", "float32", "bfloat16"] = "auto"
    """dtype of the weights; auto: bfloat16 if that is the compute dtype or the dtype of
    a language model's base checkpoint, else float32
    """
    shard_size: float = 5.0
    """maximum size of a weights file, in GB"""
    adapter: bool = False
    """export only the LoRA adapter, for peft; by default it is merged into the weights
    """
    code: str | None = None
    """Python file that defines the run's custom optimizer; it is executed"""
    base: str | None = None
    """the run's base model (--init.path or --policy.model), if it has moved"""
    step: int | Literal["best"] | None = None
    """the run's checkpoint: a step, or best for the lowest eval/loss; None: the latest
    """
    text_only: bool = False
    """export only the language model of a multimodal base, without its vision encoder
    """


def main(arguments: list[str]) -> None:
    """Exports the run that the command line names."""
    options = parse_options(Export, arguments, program_name("export"))
    from jaxlab.config import Run
    from jaxlab.models.hf.export import check_empty_folder
    from jaxlab.storage import as_path

    check_empty_folder(options.folder)  # before the weights are read
    run = _load_exportable_run(options.run, options.code)
    if options.text_only and (options.adapter or not isinstance(run, Run)):
        raise ConfigError("--text-only applies to a merged language model; remove it")
    if isinstance(run, Run):
        _write_language_model(options, run)
    elif options.step is not None:
        raise ConfigError("an RL run exports only its latest policy; remove --step")
    else:
        _write_policy(options, run)
    files = as_path(os.path.expanduser(options.folder)).iterdir()
    size = sum(path.stat().st_size for path in files if path.is_file())
    print(f"wrote {options.folder}, {size / 1e6:,.1f} MB")


def _load_exportable_run(folder: str | Path, code: str | None) -> "Run | RLRun":
    """Returns a run's config; raises `UserError` if transformers lacks its model."""
    from jaxlab import config
    from jaxlab.data.hub import is_hub_name
    from jaxlab.models.hf.config import is_checkpoint
    from jaxlab.training import saved_run

    config_path = saved_run.to_folder(folder) / "config.json"
    if not config_path.is_file():
        hint = "; for a Hub model, use `hf download`" if is_hub_name(folder) else ""
        raise UserError(f"{folder} is not a run folder: it has no config.json{hint}")
    if is_checkpoint(folder):
        raise UserError(f"{folder} is already a Hugging Face checkpoint")
    run = config.load(config_path, code)
    if not isinstance(run, config.Run):
        from jaxlab.rl.config import VLMPolicy

        if not isinstance(run.policy, VLMPolicy) or run.policy.model is None:
            raise UserError(
                f"{folder} is the run of an agent that transformers does not support; "
                "only a pretrained VLM (--policy.model) can be exported"
            )
        return run
    if type(run.model) is not config.GPT:
        raise UserError(
            f"{folder} has a custom model, which transformers does not support; only "
            "jaxlab's GPT can be exported"
        )
    return run


def _write_language_model(options: Export, run: "Run") -> None:
    from jaxlab.data.tokenizer import load_tokenizer, to_hf_tokenizer
    from jaxlab.models.hf import base_files, export
    from jaxlab.models.hf.base_model import read_base
    from jaxlab.training import saved_run

    if options.step == "best":
        step = saved_run.find_best_step(saved_run.to_folder(options.run))
        print(f"the best checkpoint is that of step {step}")
        options = dataclasses.replace(options, step=step)
    base = read_base(options.run, run.init.path, run.out, options.base)
    if (
        options.base
        and base.spec
        and "frozen" not in saved_run.stored_description(options.run)
    ):
        # The run has all of its language model, so no restore verifies the base.
        recorded = read_base(options.run, run.init.path, run.out)
        if base.config != recorded.config and not recorded.missing:
            raise UserError(
                f"--base {options.base} lacks the config.json of {recorded.spec}, from "
                "which the run started; pass that model's folder"
            )
        options = dataclasses.replace(options, base=None)
    tokenizer = to_hf_tokenizer(load_tokenizer(options.run))
    generation = {k: v for k, v in base.generation_config.items() if k[:1] != "_"}
    generation["eos_token_id"] = base.stop_ids
    with export.atomic_folder(options.folder) as target:
        write = _write_adapter if options.adapter else _write_model
        origin = write(target, options, base, tokenizer)
        export.write_tokenizer(target, tokenizer, generation)
        for source in _fetch_tokenizer(run.data.tokenizer, base), origin:
            if source is not None:
                base_files.copy_tokenizer_files(source, target, tokenizer)
        if origin is not None:
            base_files.copy_files(origin, target, base_files.LICENSES)
            if not options.text_only:
                base_files.copy_processor_files(origin, target, tokenizer)


def _fetch_origin(base: "BaseModel", run: "Run", weights: bool) -> "AnyPath | None":
    """Returns the folder of the pretrained model, and warns if it is unavailable."""
    from jaxlab.data import hub
    from jaxlab.models.hf.base_files import fetch_side_files
    from jaxlab.models.hf.base_model import find_origin, inspect_model

    if not base.config and not base.missing:  # trained from scratch
        return None
    spec = base.spec
    reason = "it has moved or changed; pass its folder as --base"
    # A base that moved together with the run is where the config now points.
    candidates = [base] if base.name else [base, base._replace(path=run.init.path)]
    for candidate in [] if base.missing else candidates:
        try:
            spec = find_origin(candidate).spec
            if inspect_model(spec).config == base.config:
                hub.resolve(spec, files=hub.WEIGHTS if weights else hub.CONFIG)
                return fetch_side_files(spec)
        except UserError as error:
            reason = str(error)
    lost = "context length, stop tokens, " * base.missing + "vision encoder, " * weights
    print(
        f"warning: the export lacks the {lost}processor and further tokenizer files of "
        f"the base model {spec}: {reason}",
        file=sys.stderr,
    )
    return None


def _fetch_tokenizer(spec: str, base: "BaseModel") -> "AnyPath | None":
    """Returns the folder of a tokenizer that is neither built in nor the base's."""
    from jaxlab.models.hf.base_files import fetch_side_files

    if spec in ("bytes", base.spec) or spec.startswith("bpe:"):
        return None
    with contextlib.suppress(UserError):  # the run has its own tokenizer.json
        folder = fetch_side_files(spec)
        return folder.parent if spec.endswith(".json") else folder


def _write_adapter(
    target: Path, options: Export, base: "BaseModel", tokenizer: "Tokenizer"
) -> "AnyPath | None":
    """Writes peft's two files; returns the result of `_fetch_origin`."""
    from jaxlab import config
    from jaxlab.models.hf.peft_export import convert_adapters, write_adapter
    from jaxlab.training.trained import load_trainable

    run, tuned = load_trainable(options.run, options.code, options.base, options.step)
    model = cast(config.GPT, config.resolve_model(run.model, tokenizer.vocab_size))
    write_adapter(target, *convert_adapters(model, tuned, base))
    return _fetch_origin(base, run, weights=False)


def _write_model(
    target: Path, options: Export, base: "BaseModel", tokenizer: "Tokenizer"
) -> "AnyPath | None":
    """Writes the weights and config.json; returns the result of `_fetch_origin`."""
    from jaxlab import config
    from jaxlab.models.hf import base_files, export
    from jaxlab.training.trained import load_trained

    run, model, params, *_ = load_trained(
        options.run, options.code, options.base, sharded=True, step=options.step
    )
    model = cast(config.GPT, model)  # see _load_exportable_run
    dtypes = {model.dtype, base.config.get("dtype"), base.config.get("torch_dtype")}
    dtype = "bfloat16" if "bfloat16" in dtypes else "float32"
    if options.dtype == "auto" and dtype == "bfloat16" and run.lora.rank:
        print(_ROUNDING_WARNING, file=sys.stderr)
    settings = {
        "dtype": dtype if options.dtype == "auto" else options.dtype,
        "context": max(run.seq_len, base.context),
        "max_shard_size": int(options.shard_size * 1e9),
    }
    with_vision = bool(base.multimodal_architecture) and not options.text_only
    origin = _fetch_origin(base, run, weights=with_vision)
    if origin is not None and with_vision:
        base_files.write_multimodal(target, model, params, origin, **settings)
    else:
        export.write_model(target, model, params, tokenizer, **settings)
    return origin


def _write_policy(options: Export, run: "RLRun") -> None:
    """Exports the weights that `jaxlab eval` evaluates: the latest published ones."""
    from jaxlab.models import hf
    from jaxlab.models.vlm import hf_checkpoint, peft_export
    from jaxlab.rl.config import VLMPolicy
    from jaxlab.rl.env_cluster.factory import make_env
    from jaxlab.rl.evaluation.evaluate import load_policy
    from jaxlab.system.files import require_local

    folder = require_local(options.run, "the folder of an RL run")
    sizes = cast(VLMPolicy, run.policy)  # see _load_exportable_run
    base = options.base or str(sizes.model)
    if not hf.is_checkpoint(base):
        raise UserError(f"the base model is not in {base}; pass its folder as --base")
    run = dataclasses.replace(run, policy=dataclasses.replace(sizes, model=base))
    with contextlib.closing(
        make_env(dataclasses.replace(run.envs, tokenizer=base))
    ) as env:
        policy, params, version = load_policy(folder, run, env.observation_space)
    assert policy.export
    checkpoint = policy.export(params)
    card = _format_card(checkpoint, run, version.step)
    if options.adapter:
        peft_export.save_adapter(options.folder, checkpoint, card)
        return
    if options.dtype == "auto" and sizes.dtype == "bfloat16" and sizes.lora.rank:
        print(_ROUNDING_WARNING, file=sys.stderr)
    hf_checkpoint.save(
        options.folder,
        checkpoint.model,
        checkpoint.params,
        base,
        dtype=sizes.dtype if options.dtype == "auto" else options.dtype,
        max_shard_size=int(options.shard_size * 1e9),
        image_config=checkpoint.image_config,
        card=card,
    )


def _format_card(checkpoint: "Checkpoint", run: "RLRun", step: int) -> str:
    """Returns a README.md with what the processor lacks: the prompt and the actions."""
    from jaxlab.rl.config import VLMPolicy

    sizes = cast(VLMPolicy, run.policy)
    layout = "The user's turn is the instruction, then the screenshot. System prompt:"
    if checkpoint.model.vision.siglip:
        layout = "The user's turn is the screenshot, then this text:"
    return (
        f"# A GUI agent\n\n`{checkpoint.base}` after {step} updates of reinforcement "
        f"learning with jaxlab, on {', '.join(run.envs.tasks)} of `{run.envs.id}`.\n\n"
        f"{layout}\n\n```text\n{checkpoint.prompt}\n```\n\n"
        "The instruction is the `text` of the environment's observation.\n\n"
        "- Screenshots in a prompt, each with the response to it: "
        f"{sizes.history_length}\n"
        f"- Action format: `{sizes.action_format}`\n"
        f"- Decoding: `do_sample=False, max_new_tokens={sizes.max_new_tokens}`\n"
    )
