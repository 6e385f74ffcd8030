"""Keeps the recipe, the data stream and the learning rate consistent on a resume.

`batches.json` in the run folder lists `[first step, batch size]` for each segment of
the run, so a change of batch size neither skips nor repeats data.
"""

import dataclasses
import functools
import json
import math
from collections.abc import Iterator
from typing import Any

import numpy as np

from jaxlab import config, config_resume, data, storage
from jaxlab.checkpoint.layout import may_have_snapshots
from jaxlab.config_json import infer_release
from jaxlab.core.model import implements
from jaxlab.errors import ConfigError, UserError
from jaxlab.optimizers import SupportsSchedule, get_inner, is_muon, replace_inner
from jaxlab.system import releases
from jaxlab.training.saved_run import stored_description

BATCHES_FILE = "batches.json"


def stream_offset(run: config.Run, start: int, total: int | None = None) -> int:
    """Returns how many sequences the data stream is ahead of `start * run.batch_size`.

    It also records the current batch size, so call it on one process only. With
    `total`, the sequences of `run.epochs`, the last step may have a smaller batch.
    """
    segments = _read_segments(run, start)
    consumed = _count_consumed(segments, start, run.batch_size)
    if not segments or segments[-1][1] != run.batch_size:
        segments.append([start, run.batch_size])
    if total is not None and (last_batch := (total - consumed) % run.batch_size):
        segments.append([run.steps - 1, last_batch])
    path = storage.as_path(run.out) / BATCHES_FILE
    storage.write_text(path, json.dumps(segments) + "\n")
    return consumed - start * run.batch_size


def count_steps(run: config.Run, start: int, total: int) -> int:
    """Returns the step after which a run at `start` has seen `total` sequences."""
    consumed = _count_consumed(_read_segments(run, start), start, run.batch_size)
    return max(start + math.ceil((total - consumed) / run.batch_size), 1)


def _read_segments(run: config.Run, start: int) -> list[list[int]]:
    """Returns the recorded segments that begin before step `start`."""
    path = storage.as_path(run.out) / BATCHES_FILE
    segments: list[list[int]] = []
    if path.is_file():
        segments = json.loads(path.read_text())
    elif start and (before := load_previous_config(run)) is not None:
        segments = [[0, before.batch_size]]
    return [[first, batch] for first, batch in segments if first < start]


def _count_consumed(segments: list[list[int]], start: int, batch: int) -> int:
    """Counts the sequences of the first `start` steps; unrecorded ones had `batch`."""
    consumed = 0
    segment_end = start
    for first, size in reversed(segments):
        consumed = consumed + (segment_end - first) * size
        segment_end = first
    return consumed + segment_end * batch


def load_previous_config(run: config.Run) -> config.Run | None:
    """Returns the config saved in the run folder; None for a new run."""
    try:
        saved = config.load(storage.as_path(run.out) / "config.json")
    except UserError:
        return None
    return saved if isinstance(saved, config.Run) else None


def load_resumed_config(run: config.Run) -> config.Run | None:
    """Returns the config saved in the run folder, if there is a state to resume."""
    previous = load_previous_config(run)
    if previous is None or not _has_state(run, previous.checkpoint.snapshot_seconds):
        return None
    return previous


def read_resumed_json(run: config.Run) -> dict[str, Any] | None:
    """Returns the JSON of `load_resumed_config`, which needs no class of the user's."""
    try:
        stored = config.read_json(storage.as_path(run.out) / "config.json")
    except OSError, ConfigError:
        return None
    sections = {"checkpoint", "data", "evaluate"}
    if not (isinstance(stored, dict) and sections <= stored.keys()):
        return None
    seconds = stored["checkpoint"].get("snapshot_seconds", 0)
    return stored if _has_state(run, seconds) else None


def _has_state(run: config.Run, snapshot_seconds: float) -> bool:
    if snapshot_seconds:  # they may be on another host's disk
        return True
    root = storage.as_path(run.out) / "checkpoints"
    return bool(stored_description(run.out)) or may_have_snapshots(root)


def pin_release(run: config.Run) -> config.Run:
    """Lets a resumed run keep the behavior of the release that began it.

    `data.release` records that release. What differs in 0.7 and earlier also has
    settings of its own, which a user may have chosen, so the run keeps those too. It
    thus resumes with its files, its batches and its held-out data. A new run gets
    today's behavior, also from an earlier release's config.
    """
    stored = read_resumed_json(run)
    if stored is None:
        return config_resume.renew(run)
    release = infer_release(stored)
    order_version = min(run.data.order_version, stored["data"].get("order_version", 1))
    version = min(run.evaluate.version, stored["evaluate"].get("version", 1))
    every = run.evaluate.every
    if every is None and releases.is_before(release, "0.10"):
        every = stored["evaluate"]["every"]
    share = run.data.share_prefixes and stored["data"].get("share_prefixes", False)
    run = dataclasses.replace(
        run,
        data=dataclasses.replace(
            run.data, release=release, order_version=order_version, share_prefixes=share
        ),
        evaluate=dataclasses.replace(run.evaluate, version=version, every=every),
    )
    return pin_recipe(run)


def pin_recipe(run: config.Run) -> config.Run:
    """Lets a run of jaxlab 0.6 or earlier resume with its original training recipe.

    If today's recipe would train the run differently, the run gets `recipe` 1, and
    loses the model overrides that its release ignored. A model also keeps its stored
    `unweighted_top1`, and gossip of 0.7 its `momentum` and `direct`, unless the config
    sets them. A new run is returned unchanged.
    """
    previous = load_resumed_config(run)
    if previous is None:
        return run
    model = run.model
    if isinstance(model, config.GPT) and isinstance(previous.model, config.GPT):
        if previous.model.unweighted_top1:
            model = dataclasses.replace(model, unweighted_top1=True)
    gossip, before = run.optimizer, previous.optimizer
    if isinstance(gossip, config.Gossip) and isinstance(before, config.Gossip):
        is_unset = gossip.momentum is None and gossip.direct is None
        if is_unset and releases.is_before(run.data.release, "0.8"):
            gossip = dataclasses.replace(
                gossip, momentum=before.momentum, direct=before.direct
            )
    run = dataclasses.replace(run, model=model, optimizer=gossip)
    stored = config.read_json(storage.as_path(run.out) / "config.json")
    if stored.get("recipe", 1) != 1:
        return run
    # Those releases ignored the flags that are overrides now.
    kept = [name for name in run.model_overrides if name in previous.model_overrides]
    old = dataclasses.replace(run, recipe=1, model_overrides=tuple(kept))
    is_affected = any(describe_old_recipe(old)) or len(kept) < len(run.model_overrides)
    return old if is_affected else run


def describe_old_recipe(run: config.Run) -> Iterator[str]:
    """Yields a message for each way in which `recipe` 1 trains a worse model."""
    if run.recipe != 1:
        return
    has_experts = isinstance(run.model, config.GPT) and run.model.experts
    faults = {
        "its EMA includes the initial weights": run.ema is not None,
        "Muon also takes the embedding and the head": is_muon(get_inner(run.optimizer)),
        "its experts are not balanced": (
            has_experts and run.init.path is None and run.balance_loss is None
        ),
    }
    for fault in (text for text, applies in faults.items() if applies):
        yield (
            f"this run has the recipe of jaxlab 0.6, so {fault}; a new run does better"
        )


def describe_old_order(run: config.Run, tokens: data.Tokens) -> Iterator[str]:
    """Yields a message if `data.order_version` 1 keeps neighbors in one sequence."""
    if run.data.order_version == 1 and _has_shared_sequences(tokens, run.seq_len):
        yield (
            "this run has the data order of jaxlab 0.7, so neighbors in the file share "
            "a sequence; if the file is sorted, a new run does better"
        )


def _has_shared_sequences(tokens: data.Tokens, length: int) -> bool:
    """Returns whether a corpus of the mixture has documents that are shuffled."""
    return any(
        x.flags("train") is not None or x.find_short_documents(length) is not None
        for x in (tokens, *(other.tokens for other in tokens.mix))
    )


def pin_optimizer(run: config.Run) -> config.Run:
    """Turns `muon_per_layer` off if the run's checkpoint was trained without it.

    Such a run trained its stacked layers with Adam instead of Muon, and continues so.
    """
    inner = get_inner(run.optimizer)
    may_be_stacked = is_muon(inner) and getattr(run.model, "scan", True)
    saved = stored_description(run.out) if may_be_stacked else {}
    if not saved or saved.get("muon_per_layer"):
        return run
    inner = dataclasses.replace(inner, muon_per_layer=False)
    return dataclasses.replace(run, optimizer=replace_inner(run.optimizer, inner))


def describe_new_order(run: config.Run, tokens: data.Tokens) -> str | None:
    """Returns a message if a switch between steps and epochs shuffles the data anew."""
    before = load_previous_config(run)
    if before is None or (before.epochs is None) == (run.epochs is None):
        return None
    # Epochs include a text's last, partial sequence, so they shuffle one more.
    count = functools.partial(data.count_sequences, tokens, run.seq_len)
    if tokens.flags("train") is not None or count() == count(epochs=1.0):
        return None
    return (
        f"--epochs was {before.epochs} so far, so the data has another order from here "
        "on: this epoch repeats some examples and skips others"
    )


def describe_lr_jump(run: config.Run, start: int) -> str | None:
    """Returns a message if the learning rate jumps on resuming, or else None."""
    before = load_previous_config(run) if start else None
    if before is None or before.steps == run.steps:
        return None
    old_optimizer = get_inner(before.optimizer)
    optimizer = get_inner(run.optimizer)
    try:
        if not implements(old_optimizer, SupportsSchedule) or not implements(
            optimizer, SupportsSchedule
        ):
            return None
        old = np.asarray(old_optimizer.learning_rate(before.steps)(start - 1)).item()
        new = np.asarray(optimizer.learning_rate(run.steps)(start)).item()
    except TypeError, UserError:
        return None  # a config of the user's, whose schedule is unknown
    if old <= 0 or 2 / 3 < new / old < 3 / 2:
        return None
    return (
        f"learning rate {old:.3g} until step {start}, {new:.3g} from here on: its "
        f"schedule is that of {run.steps} steps; --optimizer.schedule constant "
        f"--optimizer.warmup 0 --optimizer.lr {old:.3g} --allow-change continues "
        "without a jump"
    )
