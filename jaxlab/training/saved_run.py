"""Reads a stored run's config and identity, and makes it the base of another run.

`init.path` may be a run folder. `init.revision` is then the step of its checkpoint, so
the base stays the same when that run trains on. That run may then delete the
checkpoint, so a run that reloads frozen weights from it keeps a copy.
"""

import contextlib
import dataclasses
import hashlib
import json
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import chex
import jax
import jax.numpy as jnp

from jaxlab import config, storage
from jaxlab.checkpoint import layout, records
from jaxlab.checkpoint.manager import read_latest
from jaxlab.checkpoint.records import BEST_METRIC
from jaxlab.config_json import to_json
from jaxlab.core import stacks
from jaxlab.core.lora import weight_name
from jaxlab.data.tokenizer import byte_tokenizer, load_tokenizer
from jaxlab.errors import ConfigError, UserError
from jaxlab.storage import AnyPath
from jaxlab.system.logs import get_logger

logger = get_logger(__name__)

BASE_COPY = "checkpoints/base"
"""In a run folder, a copy of its base run that has only the checkpoint in use."""


def to_folder(path: str | AnyPath) -> AnyPath:
    """Returns the path of a run folder or URL, with `~` expanded."""
    return storage.as_path(path)


def is_run(path: str | AnyPath | None) -> bool:
    """Returns whether a folder or URL has a jaxlab run, rather than another model."""
    if path is None:
        return False
    try:
        settings = json.loads((to_folder(path) / "config.json").read_bytes())
    except OSError, ValueError:
        return False
    return isinstance(settings, dict) and {"type", "out"} <= settings.keys()


def load_config(folder: AnyPath, code: str | Path | None = None) -> config.Run:
    """Loads the config of a language model's run; raises UserError if there is none."""
    path = folder / "config.json"
    if not path.is_file():
        raise UserError(f"{folder} is no run folder: it has no config.json")
    run = config.load(path, code)
    if not isinstance(run, config.Run):
        raise UserError(f"{folder} is not the run of a language model")
    return run


def stored_description(out: str | AnyPath) -> dict[str, Any]:
    """Returns the description of a run's latest checkpoint, or {}; no collective."""
    root = to_folder(out) / "checkpoints"
    folders = [root / str(step) for step in layout.list_committed(root)]
    return read_latest(folders, "description")


def find_best_step(folder: AnyPath) -> int:
    """Returns the checkpoint with the lowest `eval/loss`, or the latest of equal ones.

    Raises:
        UserError: no checkpoint was saved at a step with a finite evaluation.
    """
    root = folder / "checkpoints"
    losses = {}
    steps = layout.list_committed(root)
    for step in reversed(steps):
        path = root / str(step)
        try:
            loss = records.read_metrics(path).get(BEST_METRIC)
        except OSError as error:  # this step may be the best
            raise UserError(f"cannot read the checkpoint {path}: {error}") from error
        except layout.CorruptionError:
            logger.warning(f"warning: {path} is unreadable, so that step is not ranked")
            continue
        if isinstance(loss, float):  # a non-finite one is a string
            losses[step] = loss
    if not steps:
        raise UserError(f"{folder} has no checkpoint yet")
    if not losses:
        raise UserError(
            f"{folder} has no best checkpoint, since none was saved with an "
            f"{BEST_METRIC}; choose one of the steps {', '.join(map(str, steps[-10:]))}"
        )
    return min(losses, key=losses.__getitem__)


def parse_step(init: config.Init) -> int:
    """Returns the step that `init` selects of a run: its revision, or the latest."""
    if init.revision is None:
        steps = layout.list_committed(to_folder(init.path or "") / "checkpoints")
        if not steps:
            raise UserError(f"--init.path {init.path} has no checkpoint yet")
        return steps[-1]
    if init.revision == "best":
        return find_best_step(to_folder(init.path or ""))
    if not re.fullmatch(r"[0-9]{1,18}", init.revision):
        raise ConfigError(
            f"--init.revision is {init.revision!r}, but {init.path} is a jaxlab run, "
            "whose revisions are the steps of its checkpoints; pass a step or best, or "
            "omit it"
        )
    return int(init.revision)


def fingerprint_init(init: config.Init) -> str:
    """Returns a quick hash of the weights that `init` names; "" if there are none."""
    if not is_run(init.path):
        return init.fingerprint()
    folder = to_folder(init.path or "") / "checkpoints" / str(parse_step(init))
    for file in (folder / layout.MANIFEST, folder / layout.DESCRIPTION):
        if file.is_file():
            return hashlib.sha256(file.read_bytes()).hexdigest()
    return ""


def copy_base(init: config.Init, out: AnyPath) -> None:
    """Copies the run that `init` names to `BASE_COPY` in `out`, unless it is there."""
    source = to_folder(init.path or "")
    target = out / BASE_COPY
    copied = fingerprint_init(get_base_copy(init, out))
    original = fingerprint_init(init)
    if copied and original in (copied, ""):
        return
    if not original:
        raise UserError(f"{source} has just deleted step {init.revision}; start again")
    storage.remove_tree(target)  # incomplete, or of a start that saved nothing
    files = layout.list_files(source / "checkpoints" / str(parse_step(init)))
    if is_run(source / BASE_COPY):  # that run has frozen weights too
        files += layout.list_files(source / BASE_COPY)
    layout.map_threads(lambda x: _link(x, target / str(x.relative_to(source))), files)
    # Only config.json makes the folder a run, so it comes last.
    for file in sorted(source.glob("*.json"), key=lambda x: x.name == "config.json"):
        storage.copy_file(file, target / file.name)


def _link(source: AnyPath, target: AnyPath) -> None:
    """Copies a file that never changes; by a hard link if possible, to save space."""
    if isinstance(source, Path) and isinstance(target, Path):
        target.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(OSError):  # such as across file systems
            return os.link(source.resolve(), target)
    storage.copy_file(source, target)


def get_base_copy(init: config.Init, out: str | AnyPath) -> config.Init:
    """Returns `init` with the path of its copy in the run folder `out`."""
    return dataclasses.replace(init, path=str(to_folder(out).resolve() / BASE_COPY))


def locate_base(init: config.Init, out: str | AnyPath) -> config.Init:
    """Returns `init`, or its copy in the run folder `out` if its checkpoint is gone."""
    copy = get_base_copy(init, out)
    has_copy = init.revision and is_run(copy.path) and fingerprint_init(copy)
    return copy if has_copy and not fingerprint_init(init) else init


def resolve_run_init(run: config.Run) -> config.Run:
    """Takes the architecture and tokenizer from the run at `init.path`, and pins it.

    `scan`, `remat` and `dtype` are kept.

    Raises:
        UserError: that run has no checkpoint, or another model class or tokenizer.
    """
    folder = to_folder(run.init.path or "").resolve()
    if folder == to_folder(run.out).resolve():
        raise ConfigError(
            f"--init.path and --out are both {folder}; to resume that run, omit "
            "--init.path, and to start from it, choose another --out"
        )
    base = load_config(folder)
    kinds = [to_json(x.model)["type"] for x in (base, run)]
    if kinds[0] != kinds[1]:
        raise ConfigError(
            f"init.path {folder} has weights of a {kinds[0]}, and the model is "
            f"{kinds[1]}; use a config with the same model"
        )
    model = run.model
    if isinstance(base.model, config.GPT):
        kept = {name: getattr(model, name) for name in config.EXECUTION_FIELDS}
        model = dataclasses.replace(base.model, **kept)
    tokenizer = _choose_tokenizer(run.data.tokenizer, base.data.tokenizer, folder)
    return dataclasses.replace(
        run,
        model=model,
        init=config.Init(str(folder), str(parse_step(run.init))),
        data=dataclasses.replace(run.data, tokenizer=tokenizer),
    )


def _choose_tokenizer(spec: str, base_spec: str, folder: AnyPath) -> str:
    """Returns the tokenizer for a run that starts from the run in `folder`.

    `spec` is the new run's `data.tokenizer`, and `base_spec` the earlier run's. The
    result is the earlier run's tokenizer.json if `spec` is "init" or the same "bpe:N",
    and otherwise `spec`. Raises ConfigError for another "bpe:N", and for "bytes" if the
    earlier run did not use bytes, since the token ids could not match.
    """
    stored = folder / "tokenizer.json"
    trains = spec.startswith("bpe:")
    if spec == "init" or (trains and spec == base_spec):
        return str(stored)
    if trains or (
        spec == "bytes"
        and load_tokenizer(stored).fingerprint != byte_tokenizer().fingerprint
    ):
        raise ConfigError(
            f"data.tokenizer is {spec}, but {folder} was trained with another "
            "tokenizer; pass --data.tokenizer init"
        )
    return spec


def fit_weights(
    weights: chex.ArrayTree,
    shapes: chex.ArrayTree,
    keep: Callable[[Any, jax.Array], object] | None = None,
) -> chex.ArrayTree:
    """Converts another run's weights to this run's layers, vocabulary and shardings.

    Args:
        weights: scanned (`layers`) or not (`layer_0`, ...).
        shapes: the wanted shapes and shardings, in either layout.
        keep: transforms each result, given its path and value.
    """
    named = {weight_name(path): x for path, x in jax.tree.leaves_with_path(weights)}

    def fit(path: Any, shape: Any) -> object:
        name = weight_name(path)
        if name in named:
            x = named[name]
        elif stacks.STACKED.fullmatch(name):
            period = _find_period(shapes)
            names = stacks.unstack_name(name, shape.shape[0] * period, period)
            x = jnp.stack([named[name] for name in names])
        else:
            stacked, index = stacks.stack_name(name, _find_period(weights))
            x = named[stacked][index]
        for axis, (size, wanted) in enumerate(zip(x.shape, shape.shape, strict=True)):
            if size < wanted:  # added tokens start as the mean token
                mean = jnp.mean(x, axis, keepdims=True)
                x = jnp.concatenate([x, jnp.repeat(mean, wanted - size, axis)], axis)
        x = jax.device_put(x.astype(shape.dtype), shape.sharding)
        x.block_until_ready()  # so that only one weight's collectives are in flight
        return x if keep is None else keep(path, x)

    return jax.tree.map_with_path(fit, shapes)


def _find_period(stacked: Any) -> int:
    return len(stacks.split_stacks(stacked["layers"]))
