"""Describes a run: the start-up banner, and the config and version files."""

import json
import math
import os
import platform
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import jax
import numpy as np

from jaxlab import __version__, config, data, storage
from jaxlab._compat import explain_emulated_bfloat16
from jaxlab.core.model import compute_dtype, implements
from jaxlab.core.state import device_bytes, parameter_count, with_frozen
from jaxlab.data import Tokens
from jaxlab.health.monitor_runtime.accounting import CAUSES, PAUSES
from jaxlab.optimizers import HasLearningRate, SupportsSchedule, get_inner
from jaxlab.parallel.slices import format_links
from jaxlab.redaction import redact_tree
from jaxlab.system.device_specs import is_before_ampere
from jaxlab.system.flatten import flatten_config
from jaxlab.system.package import hash_shipped_configs, installed_versions
from jaxlab.training import metrics
from jaxlab.training.inputs import rows
from jaxlab.training.program import Program

OVERLAP_FILE = "overlap.txt"
"""In the run folder: each collective of the forward pass, and how it is overlapped."""
OVERVIEW_TAGS = {
    "eval/loss": "0_overview/0_eval_loss",
    "eval/quick_loss": "0_overview/0_eval_quick_loss",
    "train/loss": "0_overview/0_train_loss",
    "time/step": "0_overview/1_seconds_per_step",
}
"""The scalars that TensorBoard shows first, with the tags of their copies.

It sorts its cards and the metrics of HParams by tag, and these precede the monitor's.
"""
COUNT_TAGS = {
    "tokens": ("train/loss_tokens", "train/token_accuracy"),
    "pairs": ("train/pairs", "train/accuracy"),
}
"""The tags of the number and the accuracy of what a step's loss is the mean of."""
FIRST_HPARAMS = {
    "batch": "0_batch_size",
    "optimizer.lr": "0_learning_rate",
    "optimizer.inner.lr": "0_learning_rate",
}
"""HParams opens on five settings: those that differ, and then the first by name."""


def format_banner(
    program: Program, tokens: Tokens, resume_step: int | None
) -> Iterator[str]:
    """Yields the lines logged before the first step: devices, mesh, model, data."""
    run = program.run
    device = jax.devices()[0]
    dtype = compute_dtype(run.model)
    if run.epochs is None:
        sequences = rows.count_sequences(run, tokens)
        epochs = run.steps * run.batch_size / sequences
        duration = f"{run.steps} steps are {epochs:.2f} epochs"
    else:
        duration = f"--epochs {run.epochs:g} ends at step {run.steps}"
    yield (
        f"devices   {jax.device_count()} x {device.device_kind} ({device.platform}), "
        f"{jax.process_count()} process(es), jax {jax.__version__}"
    )
    order = [device.id for device in program.mesh.devices.flat]
    planned = f", devices in the order {order}" if run.health.plan_mesh else ""
    yield f"mesh      {format_axes(program.mesh)}{planned}"
    for line in format_links(program.mesh):
        yield f"{'':10}{line}"
    millions = count_weights(program) / 1e6
    yield f"model     {millions:.2f} M parameters, computed in {dtype}"
    yield from _format_slow_dtype(dtype, device)
    if program.outer and isinstance(run.optimizer, config.Gossip):
        count = program.outer["axis_size"]
        gossip: Any = program.strategy
        yield f"replicas  {count}, {gossip.describe(program.abstract)}"
    elif program.outer:
        count = program.outer["axis_size"]
        every = program.outer["inner_steps"]
        pairing = program.outer["pairing"]
        pairing = pairing if isinstance(pairing, str) else "planned"
        yield f"replicas  {count}, exchanging every {every} steps ({pairing})"
    yield from _format_overlap(program)
    yield from _format_monitor(run)
    yield (
        f"data      {run.data.corpus}: {len(tokens.train):,} tokens to train on, "
        f"{len(tokens.eval):,} held out, vocabulary {tokens.tokenizer.vocab_size}"
    )
    share = rows.shares_prefixes(run, tokens)
    packing = run.seq_len, run.data.overlong, share, run.data.pack_len
    for line in data.describe_corpus(tokens, *packing):
        yield f"{'':10}{line}"
    yield f"step      {format_step(run)}; {duration}"
    yield from _format_short_schedule(run)
    yield from format_trainable(program, rows.has_pairs(tokens))
    source = "weights of " + run.init.path if run.init.path else "random weights"
    if run.init.revision:
        source += f" at {run.init.revision[:12]}"
    if run.init.adapter:
        source += f" with the adapter {run.init.adapter}"
    if resume_step is not None:
        source = f"restored from step {resume_step}"
    yield f"state     {source}, in {run.out}"


def format_step(run: config.Run) -> str:
    """Formats the size of a step that has no long row."""
    length = rows.get_usual_length(run)
    return f"{run.batch_size} x {length} = {run.batch_size * length:,} tokens"


def _format_slow_dtype(dtype: str, device: Any) -> Iterator[str]:
    """Yields a line if the device emulates the run's bfloat16 matmuls."""
    if dtype != "bfloat16":
        return
    reason = ""
    if device.platform == "cpu":
        reason = explain_emulated_bfloat16()
    elif is_before_ampere(device):
        reason = "this GPU has no bfloat16 matmuls"
    if reason:
        yield f"{'':10}bfloat16 is slower than float32 here: {reason}"


def _format_short_schedule(run: config.Run) -> Iterator[str]:
    """Yields a line if the run ends before its learning rate has decayed."""
    optimizer = get_inner(run.optimizer)
    warmup = getattr(optimizer, "warmup", None)
    if not isinstance(warmup, int) or run.steps == 1:
        return
    if warmup >= run.steps:
        yield (
            f"{'':10}all of them are within --optimizer.warmup {warmup}, so the "
            "learning rate never decays"
        )
    elif isinstance(optimizer, config.AdamW | config.Optax):
        decay = int(run.steps * optimizer.decay_fraction)
        if optimizer.schedule == "wsd" and warmup + decay > run.steps:
            yield (
                f"{'':10}--optimizer.warmup {warmup} leaves only {run.steps - warmup} "
                f"of the decay's {decay} steps, so the learning rate ends higher"
            )


def format_axes(mesh: jax.sharding.Mesh) -> str:
    """Formats the mesh axes that have several devices."""
    axes = " x ".join(f"{name} {size}" for name, size in mesh.shape.items() if size > 1)
    return axes or "one device"


def find_ineffective_settings(program: Program) -> Iterator[str]:
    """Yields a message for each setting that has no effect without another one."""
    run = program.run
    sizes = program.mesh.shape
    if program.outer and program.outer["axis_size"] == 1:
        yield (
            "mesh.replica is 1, so the optimizer has no replicas to average, and all "
            "devices train one model; pass --mesh.replica 2 or more"
        )
    sharded = {
        axis
        for x in jax.tree.leaves(program.weight_shapes)
        for axis in jax.tree.leaves(tuple(x.sharding.spec))
    }
    for axis in ("fsdp", "tensor"):
        if sizes[axis] > 1 and axis not in sharded:
            yield (
                f"mesh.{axis} {sizes[axis]} shards no weight; the model's build must "
                "return names for dimensions that it divides (docs/own_model.md)"
            )
    report: Any = program.overlap_report and program.overlap_report()
    if report is not None and not report.rewritten:
        yield (
            f"parallel.overlap {program.overlap_mode} overlaps nothing; the reasons "
            f"are in {run.out}/{OVERLAP_FILE}"
        )
    if run.parallel.microbatches and "stage" not in sizes:
        yield "parallel.microbatches has no effect without --mesh.stage 2 or more"
    if run.lora != config.LoRA() and not run.lora.rank:
        yield "lora.alpha and lora.target_modules have no effect without --lora.rank"
    if run.lora_dropout and not run.lora.rank:
        yield "lora_dropout has no effect without --lora.rank"
    if run.frozen_dtype != "auto" and program.abstract.frozen is None:
        yield "frozen_dtype has no effect without --lora.rank or --trainable"


def count_weights(program: Program) -> int:
    """Counts the weights of one replica."""
    return parameter_count(program.weight_shapes)


def format_trainable(program: Program, has_pairs: bool = False) -> Iterator[str]:
    """Yields the trainable weight count and the state's memory, if any are frozen."""
    run = program.run
    state = program.abstract
    plan = program.tuning
    if state.frozen is None:
        return
    count = parameter_count(state.params)
    total = count_weights(program)
    count //= program.outer["axis_size"] if program.outer else 1
    leaves = zip(
        jax.tree.leaves(program.weight_shapes), plan.roles.values(), strict=True
    )
    adapted = sum(math.prod(x.shape[:-2]) for x, role in leaves if role.adapted)
    method = f"LoRA of rank {plan.rank} on {adapted} matrices: " if adapted else ""
    frozen = device_bytes(state.frozen) / 1e9
    trained = device_bytes(with_frozen(state, None)) / 1e9
    yield (
        f"trained   {method}{count / 1e6:.2f} M of {total / 1e6:.2f} M weights; the "
        f"state takes {frozen + trained:.2f} GB a device ({frozen:.2f} frozen)"
    )
    optimizer = get_inner(run.optimizer)
    lr = optimizer.lr if implements(optimizer, HasLearningRate) else None
    if adapted and lr and lr < 1e-4 and not has_pairs:
        yield (
            f"{'':10}learning rate {lr:g}: adapters learn best at about "
            "ten times that of full fine-tuning"
        )


def make_lr_metric(run: config.Run) -> Callable[[int], dict[str, float]]:
    """Returns a function from a step to its learning rate metric, if that is known."""
    optimizer = get_inner(run.optimizer)
    # A config of the user's may have a field of that name instead of the method.
    if not (
        implements(optimizer, SupportsSchedule) and callable(optimizer.learning_rate)
    ):
        return lambda step: {}
    schedule: Any = optimizer.learning_rate(run.steps)
    if type(optimizer) is config.AdamW:  # a user's schedule may not be traceable
        schedule = jax.jit(schedule)  # or each operation is compiled separately
    return lambda step: {"train/learning_rate": float(schedule(step - 1))}


def make_epoch_metric(
    run: config.Run, tokens: Tokens, offset: int
) -> Callable[[int], dict[str, float]]:
    """Returns a function from a step to the epochs done; see `resume.stream_offset`."""
    sequences = rows.count_sequences(run, tokens)
    limit = run.epochs or math.inf  # the last batch is masked beyond it
    return lambda step: {
        "train/epoch": min((offset + step * run.batch_size) / sequences, limit)
    }


def make_overlap_metrics(program: Program) -> dict[str, float]:
    """Counts the forward pass's collectives, and the overlapped ones, if any are."""
    if program.overlap_report is None:
        return {}
    report: Any = program.overlap_report()
    return {
        "overlap/collectives": float(len(report.sites)),
        "overlap/collective_matmuls": float(len(report.rewritten)),
    }


def _format_overlap(program: Program) -> Iterator[str]:
    """Yields the line on `parallel.overlap`, unless it is off."""
    mode = program.overlap_mode
    platform = program.mesh.devices.flat[0].platform
    if mode in ("xla", "maxtext"):
        options = "MaxText's options" if mode == "maxtext" else "XLA's default options"
        note = ", which change nothing on CPU" if platform == "cpu" else ""
        yield f"tensor    XLA inserts the collectives, with {options}{note}"
    if mode in ("off", "xla", "maxtext"):
        return
    if program.mesh.shape["tensor"] == 1:
        yield f"tensor    one device: parallel.overlap {mode} has nothing to do"
    elif program.overlap_report is None:
        yield "tensor    manual collectives, not overlapped with the matmuls"
    else:
        report: Any = program.overlap_report()
        count = f"{len(report.rewritten)} of {len(report.sites)} collectives"
        yield f"tensor    {count} are overlapped ({mode}); see {OVERLAP_FILE}"


def _format_monitor(run: config.Run) -> Iterator[str]:
    """Yields the line on the monitor, unless it is off."""
    if not run.health.monitor:
        return
    if storage.is_url(run.out):
        yield "monitor   step time by cause and rank: in TensorBoard, on a local copy"
    else:
        yield f"monitor   step time by cause and rank: tensorboard --logdir {run.out}"


def write_run_files(
    program: Program, tokens: Tokens, writer: metrics.Writer, start: int
) -> None:
    """Writes the config, tokenizer and versions that reproduce the run."""
    run = program.run
    text = json.dumps(redact_tree(config.to_json(run, stored=False)), indent=1)
    writer.text(start, "config", f"```json\n{text}\n```")
    settings = flatten_config(redact_tree(config.to_json(run)))
    del settings["out"]  # it names the row
    settings = {FIRST_HPARAMS.get(name, name): x for name, x in settings.items()}
    writer.hparams(
        settings | {"0_parameters": count_weights(program)}, trial_id=run.out
    )
    writer.layout(_make_layout(program))
    writer.copy_tags(OVERVIEW_TAGS)
    report = program.overlap_report and program.overlap_report()
    if report is not None:
        writer.text(start, "overlap/report", f"```text\n{report}\n```")
    if jax.process_index() == 0:
        out = storage.as_path(run.out)
        write_config(run, out)
        tokens.tokenizer.save(out / "tokenizer.json")
        run.init.save_record(out)
        if report is None:
            (out / OVERLAP_FILE).unlink(missing_ok=True)  # of an earlier start
        else:
            storage.write_text(out / OVERLAP_FILE, f"{report}\n")
        versions = collect_versions() | {"directory": os.getcwd()}
        storage.write_text(out / "versions.json", json.dumps(versions, indent=1) + "\n")


def write_config(run: Any, out: storage.AnyPath) -> None:
    """Writes a run folder's config.json, without the secrets in its URLs."""
    text = json.dumps(redact_tree(config.to_json(run)), indent=1)
    storage.write_text(out / "config.json", text + "\n")


def _make_layout(program: Program) -> dict[str, dict[str, str]]:
    """Returns the charts of TensorBoard's Custom Scalars page, the losses first."""
    first = {
        "Training and held-out loss (nats per token)": "(train|eval)/(quick_)?loss$"
    }
    if program.run.health.monitor:
        causes = "|".join(dict.fromkeys(CAUSES + PAUSES))
        first["Seconds per step, by cause"] = f"monitor/({causes})$"
    layout = {
        "Overview": first,
        "Data": {
            "Accuracy": "(train|eval)/(token_)?accuracy",
            "Tokens in the loss, per step": "train/loss_tokens",
            "Epoch": "train/epoch",
        },
        "Optimization": {
            "Learning rate": "train/learning_rate",
            "Gradient norm": "train/grad_norm",
            "Weight norm": "train/param_norm",
        },
        "Speed": {
            "Tokens per second": "time/tokens_per_second",
            "Model FLOPs utilization": "time/mfu",
            "Seconds per step": "time/step",
            "Seconds since the previous point, by cause": (
                "time/(data|compile|evaluation|checkpoint)"
            ),
        },
    }
    if program.model.routed is not None:
        layout["Optimization"]["Load of the busiest expert"] = "train/expert_load"
    if program.outer:
        layout["Replicas"] = {
            "Held-out loss, merged and by replica": "eval/loss|noloco/eval_loss",
            "Standard deviation of the weights": "noloco/replica_std",
        }
    if program.overlap_report is not None:
        layout["Overlap"] = {"Collectives, and the overlapped ones": "overlap/"}
    if program.run.island:
        layout["Island"] = {
            "Mbit/s sent, by link": "island/link_mbit_sent/",
            "Steps between exchanges": "island/(interval|link_interval/)",
            "Distance to the neighbors": "island/(distance|link_distance/)",
            "Fraction of the time for exchanges": "island/overhead",
        }
    return layout


def collect_versions() -> dict[str, Any]:
    """Returns the library versions, the git revision and the command line."""
    names = ("jaxlab", "jax", "jaxlib", "flax", "optax", "orbax-checkpoint", "numpy")
    revision = ""
    with suppress(OSError):  # git is missing or not executable
        revision = subprocess.run(
            ["git", "describe", "--always", "--dirty", "--abbrev=40"],
            capture_output=True,
            text=True,
            cwd=Path(__file__).parent,
            check=False,
        ).stdout.strip()
    return {
        "python": platform.python_version(),
        **installed_versions(names),
        "revision": revision or None,
        "configs": [__version__, hash_shipped_configs()],
        "command": redact_tree(sys.argv),
    }


def complete_rewards(scalars: dict[str, float], group: str) -> dict[str, float]:
    """Adds the rejected answers' reward, or removes an unknown `reward_chosen`."""
    scalars = dict(scalars)
    chosen = scalars.pop(f"{group}/reward_chosen", math.nan)
    if not math.isnan(chosen):
        scalars[f"{group}/reward_chosen"] = chosen
        scalars[f"{group}/reward_rejected"] = chosen - scalars[f"{group}/margin"]
    return scalars


def step_scalars(values: Mapping[str, np.ndarray]) -> dict[str, float]:
    """Reduces a step's per-replica metrics: means, and the total of skipped steps."""
    means = ("loss", "grad_norm", "param_norm")
    scalars = {f"train/{name}": float(values[name].mean()) for name in means}
    unit = "pairs" if "pairs" in values else "tokens"
    if unit in values and "correct" in values:  # a user's step may lack them
        count = float(values[unit].sum())
        # A replica counts by its tokens in the loss, of which it may have none.
        weights = values[unit].astype(np.float64) / max(count, 1)
        for name in {"loss", "expert_load", "margin", "reward_chosen"} & values.keys():
            scalars[f"train/{name}"] = float(np.sum(weights * values[name]))
        count_tag, accuracy_tag = COUNT_TAGS[unit]
        scalars[count_tag] = count
        scalars[accuracy_tag] = float(values["correct"].sum()) / max(count, 1)
    scalars = complete_rewards(scalars, "train")
    return scalars | {"train/skipped": int(values["skipped"].sum())}
