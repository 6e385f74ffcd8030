"""The flags of TRL, transformers and MaxText, and their counterparts in a config."""

from typing import Any

from jaxlab.errors import ConfigError

SYNONYMS = {
    "adam_b1": "optimizer.b1",
    "adam_b2": "optimizer.b2",
    "adam_beta1": "optimizer.b1",
    "adam_beta2": "optimizer.b2",
    "beta": "dpo-beta",
    "adam_eps": "optimizer.eps",
    "adam_epsilon": "optimizer.eps",
    "adam_weight_decay": "optimizer.weight-decay",
    "checkpoint_period": "checkpoint.every",
    "dataset_name": "data.corpus",
    "dataset_text_field": "data.text-field",
    "eval_interval": "evaluate.every",
    "learning_rate": "optimizer.lr",
    "log_period": "log-every",
    "logging_steps": "log-every",
    "lora_alpha": "lora.alpha",
    "lora_r": "lora.rank",
    "lora_rank": "lora.rank",
    "lr": "optimizer.lr",
    "max_steps": "steps",
    "max_target_length": "seq-len",
    "model_name_or_path": "init.path",
    "model_revision": "init.revision",
    "num_train_epochs": "epochs",
    "output_dir": "out",
    "save_steps": "checkpoint.every",
    "warmup_steps": "optimizer.warmup",
    "weight_decay": "optimizer.weight-decay",
}
"""Flags that are accepted, since they mean the same as ours."""

_HINTS = {
    "base_output_directory run_name logging_dir": "--out, the run's own folder",
    "bf16 fp16 dtype torch_dtype": "--model.dtype, which is bfloat16 or float32",
    "dataset_config dataset_train_split": "--data.corpus OWNER/NAME:CONFIG:SPLIT",
    "dataset_path train_file": "--data.corpus, a file, folder or URL",
    "eval_steps eval_strategy": "--evaluate.every for the steps between evaluations, "
    "or --evaluate.batches for the size of one",
    "fsdp deepspeed": "--mesh.fsdp, the number of devices that share the weights",
    "gradient_accumulation_steps": "--grad-accum-steps, which divides the batch and "
    "does not multiply it, with --batch-size for the sequences of a whole step",
    "gradient_checkpointing remat_policy": "--model.remat block or dots",
    "load_in_4bit": "--frozen-dtype nf4, together with --lora.rank",
    "load_in_8bit": "--frozen-dtype int8, together with --lora.rank",
    "load_parameters_path": "--init.path, a Hugging Face model or a jaxlab run",
    "lora_target_modules": "--lora.target-modules, a regex such as attention/[qv]",
    "lr_scheduler_type": "--optimizer.schedule cosine, wsd or constant; the first two "
    "decay to --optimizer.end-factor times the peak",
    "max_grad_norm gradient_clipping_threshold": "--optimizer.clip, where None, not 0, "
    "turns clipping off",
    "max_length max_seq_length": "--seq-len, the length of a sequence into which "
    "examples are packed, so a step can train on more examples than --batch-size",
    "optim opt_type": "--optimizer adamw, muon or a name in optax",
    "per_device_batch_size per_device_train_batch_size per_device_eval_batch_size": (
        "--batch-size, the sequences of one optimizer step over all "
        "devices and micro-batches"
    ),
    "report_to": "--loggers with all that you want of jsonl, tensorboard and wandb",
    "resume_from_checkpoint": "--out with the run's folder; a run always resumes",
    "save_strategy": "--checkpoint.every, in steps",
    "save_total_limit": "--checkpoint.keep-last and --checkpoint.keep-best",
    "scan_layers": "--model.scan",
    "tokenizer_name tokenizer_path": "--data.tokenizer",
    "use_peft": "--lora.rank, such as 16",
    "validation_file": "--data.validation",
    "warmup_ratio warmup_steps_fraction": "--optimizer.warmup, in steps",
} | {
    f"ici_{kind}_parallelism dcn_{kind}_parallelism": (
        f"--mesh.{axis}, the product of the ICI and DCN sizes"
    )
    for kind, axis in dict(
        data="data", fsdp="fsdp", tensor="tensor", pipeline="stage"
    ).items()
}
HINTS = {name: hint for names, hint in _HINTS.items() for name in names.split()}
"""Error hints for flags with no exact equivalent; each names the closest of ours."""


def translate_flag(argument: str, run: Any) -> str:
    """Returns our spelling of another trainer's flag, and other arguments unchanged.

    A config's own field of that name has precedence.

    Raises:
        ConfigError: our closest flag differs in meaning; the message names it.
    """
    flag, equals, value = argument.partition("=")
    name = flag[2:].replace("-", "_")
    if not flag.startswith("--") or hasattr(run, name):
        return argument
    if name == "max_steps" and hasattr(run, "envs"):
        raise ConfigError(
            f"{flag} is ambiguous in RL; pass --steps for the updates, or "
            "--envs.max-steps for an episode's actions"
        )
    if name in SYNONYMS and _has_section(run, SYNONYMS[name]):
        return f"--{SYNONYMS[name]}{equals}{value}"
    if name in HINTS and _has_section(run, HINTS[name].split()[0].strip("-,")):
        raise ConfigError(f"there is no flag {flag}; pass {HINTS[name]}")
    return argument


def _has_section(run: Any, flag: str) -> bool:
    return hasattr(run, flag.partition(".")[0].replace("-", "_"))
