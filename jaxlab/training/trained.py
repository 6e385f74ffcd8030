"""Loads a trained model from its run folder, and evaluates it."""

import dataclasses
import time
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp

from jaxlab import config, data
from jaxlab.core.model import ModelConfig, VariablesApply, build_model, document_end
from jaxlab.core.step import eval_step, mean_loss
from jaxlab.data.tokenizer import Tokenizer
from jaxlab.errors import UserError
from jaxlab.storage import AnyPath, as_path, is_url
from jaxlab.system import logs
from jaxlab.training import saved_run
from jaxlab.training.inputs import load_tokens
from jaxlab.training.inputs.held_out import check_scorable
from jaxlab.training.restore import RestoredWeights, restore_weights

logger = logs.get_logger(__name__)

PROGRESS_INTERVAL_S = 10.0


class TrainedModel(NamedTuple):
    """A trained model, as loaded from its run folder."""

    run: config.Run
    model: ModelConfig
    """The resolved model config."""
    params: Any
    """The weights, in the model's own pytree."""
    tokenizer: Tokenizer
    step: int


def load_trained(
    folder: str | AnyPath,
    code: str | Path | None = None,
    base: str | None = None,
    sharded: bool = False,
    step: int | Literal["best"] | None = None,
) -> TrainedModel:
    """Loads the weights of a run's checkpoint, but no optimizer state.

    Replicas that trained independently are averaged, and LoRA adapters are merged.

    Args:
        folder: the run folder, or its s3:// or gs:// URL.
        code: the Python file that defines the user's classes in its config; it is
            executed.
        base: the folder of the run's frozen weights, if it has moved.
        sharded: shard the weights over all devices, as FSDP does, so that each host
            reads only its part; otherwise they are replicated on every device.
        step: the checkpoint's step; "best": the one with the lowest `eval/loss`; None:
            the latest valid one.

    Raises:
        UserError: the folder has no run, or no valid checkpoint.

    Examples:
        >>> from pathlib import Path
        >>> from jaxlab import config, training
        >>> from jaxlab.train import train
        >>> _ = Path("text.txt").write_text("to be or not to be " * 2000)
        >>> model = config.GPT(layers=1, width=16, heads=2)
        >>> text = config.Data("text.txt")
        >>> _ = train(config.Run("run", 1, seq_len=16, model=model, data=text), None)
        >>> training.load_trained("run").step
        1
    """
    run, restored = restore_run(folder, code, step, base=base, sharded=sharded)
    model = restored.program.run.model
    params = restored.merge()
    return TrainedModel(run, model, params, restored.tokenizer, restored.step)


def load_trainable(
    folder: str | AnyPath,
    code: str | Path | None = None,
    base: str | None = None,
    step: int | Literal["best"] | None = None,
) -> tuple[config.Run, dict[str, Any]]:
    """Loads only the trainable weights of a run that froze others.

    Arguments and errors are those of `load_trained`.

    Returns:
        The config, and by weight name a `LowRank` for each adapted matrix, an array
        for each trained weight, and the `TokenRows` of `trainable_tokens`.
    """
    run, restored = restore_run(folder, code, step, base=base, frozen=False)
    return run, restored.list_trainable()


def restore_run(
    folder: str | AnyPath,
    code: str | Path | None,
    step: int | Literal["best"] | None,
    **options: Any,
) -> tuple[config.Run, RestoredWeights]:
    """Returns a run's config, with paths that are valid here, and its weights."""
    folder = saved_run.to_folder(folder)
    run = saved_run.load_config(folder, code)
    step = saved_run.find_best_step(folder) if step == "best" else step
    restored = restore_weights(folder, run, step=step, **options)
    spec = run.data.tokenizer
    if spec.endswith(".json") and not is_url(spec) and not as_path(spec).is_file():
        # It has moved, or is relative to another working directory.
        moved = dataclasses.replace(run.data, tokenizer=str(folder / "tokenizer.json"))
        run = dataclasses.replace(run, data=moved)
    init = dataclasses.replace(restored.program.run.init, adapter=run.init.adapter)
    stored = restored.program.run.model
    if isinstance(run.model, config.GPT) and isinstance(stored, config.GPT):
        # A resume may have changed the form of the layers since this checkpoint.
        model = dataclasses.replace(run.model, scan=stored.scan)
        run = dataclasses.replace(run, model=model)
    return dataclasses.replace(run, init=init), restored


def held_out_loss(
    trained: TrainedModel, corpus: str, batches: int = 0, rows: int = 16
) -> tuple[float, int, int]:
    """Evaluates a trained model on the held-out documents of a corpus.

    Args:
        trained: the model.
        corpus: any corpus that `data.prepare` accepts.
        batches: the maximum number of batches, as a fixed sample; 0: all.
        rows: the batch size.

    Returns:
        The mean loss in nats per token, the number of targets, and their UTF-8 bytes.
    """
    return score_held_out(trained, load_held_out(trained, corpus), batches, rows)


def load_held_out(trained: TrainedModel, corpus: str) -> data.Tokens:
    """Returns a corpus's tokens; raises `UserError` if they are not the model's."""
    tokens = load_tokens(trained.run.data, corpus)
    if tokens.tokenizer.fingerprint != trained.tokenizer.fingerprint:
        raise UserError(
            f"the tokens of {corpus} are from another tokenizer than the model's; "
            "evaluate on text, or encode it with the run's tokenizer.json"
        )
    return tokens


def score_held_out(
    trained: TrainedModel, tokens: data.Tokens, batches: int, rows: int
) -> tuple[float, int, int]:
    """Computes `held_out_loss` on tokens that are already loaded."""
    run = trained.run
    check_scorable(tokens)
    model = build_model(trained.model, trained.tokenizer.vocab_size)
    held_out = data.eval_batches(
        tokens.eval,
        length=run.seq_len,
        batch=rows,
        limit=batches or None,
        eos=document_end(run, model, tokens),
        flags=tokens.flags("eval"),
        overlong=run.data.overlong,
    )
    evaluate = jax.jit(partial(eval_step, apply=VariablesApply(model)))
    sums = []
    size = 0
    last_log = time.monotonic()
    for number, batch in enumerate(held_out, start=1):
        if len(held_out) == 1:  # otherwise, a second shape would be compiled
            batch = _drop_padding_rows(batch)
        result = evaluate(trained.params, jax.tree.map(jnp.asarray, batch))
        sums.append(jax.block_until_ready(result))
        targets = batch.targets_abt[batch.mask_abt > 0]
        size += len(trained.tokenizer.decode(targets).encode())
        if time.monotonic() - last_log >= PROGRESS_INTERVAL_S:
            logger.info(f"evaluated {number} of {len(held_out)} batches")
            last_log = time.monotonic()
    loss, count = mean_loss(sums)
    return loss, count, size


def _drop_padding_rows(batch: data.Batch) -> data.Batch:
    """Returns a batch without the rows that have no target in the loss."""
    has_targets_b = batch.mask_abt.any(axis=(0, 2))
    return jax.tree.map(lambda x_abt: x_abt[:, has_targets_b], batch)
