"""Recomputes a run's held-out loss in a process that the model's code cannot affect.

`jaxlab research confirm` runs this on the holdout, and on arms whose code was changed:

    python -P -m jaxlab.inference.scoring [--holdout] RUN_FOLDER CODE [PREFIX...]

A child process, started with the argv PREFIX that selects the changed code, loads the
checkpoint and maps tokens to logits. This process owns the targets, checks that the
model is causal, computes the loss, and replaces the last `eval/loss` in metrics.jsonl.
CODE is the file that defines the config's own classes, or "". With --holdout it uses
the data that `evaluate.holdout_fraction` reserves, and also writes blocks.json.
A folder of `jaxlab train` that no study made is only read, and its loss is printed.
"""

import json
import subprocess
import sys
from collections.abc import Callable, Iterable
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any

import numpy as np

from jaxlab import config_json, data
from jaxlab.errors import UserError
from jaxlab.system.files import write_text
from jaxlab.training.inputs import load_tokens
from jaxlab.training.inputs.held_out import check_scorable, select_held_out
from jaxlab.training.inputs.provenance import read_provenance

Predict = Callable[[np.ndarray], np.ndarray]
"""Maps int32[2, length], tokens and their document ids, to logits [length, vocab]."""
LEAK_TOLERANCE = 0.05
"""Nats by which later tokens may change a prediction, as roundoff in bfloat16 can."""
BLOCKS = 32
"""Neighboring sequences are correlated, so the sampling error comes from blocks."""
MIN_HOLDOUT_SEQUENCES = 256


def score_batches(predict: Predict, batches: Iterable[data.Batch]) -> np.ndarray:
    """Returns a score for each block of consecutive batches, each of one sequence.

    The scores' mean is the loss per token: a block's deviation from it is weighted by
    its number of tokens. Raises `UserError` if the model is not causal.
    """
    sums = []
    for i, batch in enumerate(batches):
        tokens, targets, mask = (x[0, 0] for x in batch[:3])
        segments = batch.segments_abt
        inputs = np.stack(
            [tokens, np.ones_like(mask) if segments is None else segments[0, 0]]
        )
        losses = _cross_entropy(predict(inputs.astype(np.int32)), targets)
        if i < 4:
            prefix = (i + 1) * len(tokens) // 5 | 1
            inputs[0, prefix:] = tokens[prefix:] == 0  # any other token
            changed = _cross_entropy(predict(inputs.astype(np.int32)), targets)
            if np.abs(changed - losses)[:prefix].max() > LEAK_TOLERANCE:
                raise UserError(
                    "the model is not causal: it sees the tokens to predict"
                )
        sums.append((float(losses @ mask), float(mask.sum())))
    blocks = np.array_split(np.array(sums), min(BLOCKS, len(sums)))
    totals, counts = np.array([block.sum(axis=0) for block in blocks]).T
    loss = totals.sum() / counts.sum()
    return loss + (totals - loss * counts) / counts.mean()


def _cross_entropy(logits: np.ndarray, targets: np.ndarray) -> np.ndarray:
    shifted = logits.astype(np.float64) - logits.max(axis=1, keepdims=True)
    log_norm = np.log(np.exp(shifted).sum(axis=1))
    return log_norm - shifted[np.arange(len(targets)), targets]


def rescore_run(
    folder: Path, code: str, prefix: list[str], holdout: bool
) -> np.ndarray:
    """Scores a run's checkpoint on the held-out data that its config selects."""
    name = "run.json" if _is_in_study(folder) else "config.json"
    run = json.loads((folder / name).read_text())  # its model may be unknown here
    if name == "config.json":  # jaxlab 0.7 and earlier did not store this field
        run["data"].setdefault("order_version", 1)
    options = config_json.from_json(run["data"])
    tokens = load_tokens(options, options.corpus)
    check_scorable(tokens)
    fraction = run["evaluate"].get("holdout_fraction", 0.0)
    tokens = select_held_out(tokens, fraction, options.release, holdout)
    limit = _count_sequences(folder, run) or None
    is_isolated = options.isolate_documents or tokens.flags("eval") is not None
    batches = data.eval_batches(
        tokens.eval,
        length=run["length"],
        batch=1,
        limit=None if holdout else limit,
        eos=tokens.tokenizer.eos if is_isolated else None,
        flags=tokens.flags("eval"),
        overlong=options.overlong,
        spread=config_json.get_recorded(run["evaluate"], "version") > 1,
    )
    if holdout and limit:  # an even sample of all its documents
        batches = batches[:: len(batches) // max(limit, MIN_HOLDOUT_SEQUENCES) or 1]
    ours, theirs = Pipe()
    argv = [sys.executable, "-P", __file__, "--serve", str(_find_output(folder)), code]
    argv.append(str(theirs.fileno()))

    def predict(inputs: np.ndarray) -> np.ndarray:
        ours.send_bytes(inputs.tobytes())
        return np.frombuffer(ours.recv_bytes(), np.float32).reshape(run["length"], -1)

    with subprocess.Popen([*prefix, *argv], pass_fds=[theirs.fileno()]), ours:
        theirs.close()
        try:
            return score_batches(predict, batches)
        except EOFError, ConnectionError:
            raise UserError("the trained model could not be run for scoring") from None


def _count_sequences(folder: Path, run: dict[str, Any]) -> int:
    """Returns the sequences that the run's evaluations sample; 0: all."""
    # The code of a study's run could have changed its record.
    inputs = None if _is_in_study(folder) else read_provenance(str(folder))
    if inputs is None or inputs.eval_sequences is None:
        return config_json.count_eval_sequences(run)
    return inputs.eval_sequences


def _is_in_study(folder: Path) -> bool:
    """Returns whether a run folder belongs to a study of `jaxlab research`.

    A study writes the run's config to `run.json`, which the run's code cannot change.
    """
    return (folder / "run.json").exists()


def _find_output(folder: Path) -> Path:
    """Returns the trainer's folder; a sandboxed one can write only to work/."""
    return folder / "work" if (folder / "work").is_dir() else folder


def serve_logits(folder: str, code: str, fd: str) -> None:
    """Answers `Predict` requests on the connection `fd` until it is closed."""
    import jax

    from jaxlab.core.model import build_model, takes_segments
    from jaxlab.training.trained import load_trained

    trained = load_trained(folder, code or None)
    apply = build_model(trained.model, trained.tokenizer.vocab_size).apply

    @jax.jit
    def forward(params: object, inputs: jax.Array) -> jax.Array:
        options = {"segments": inputs[1:]} if takes_segments(apply) else {}
        return apply(params, inputs[:1], **options)

    with Connection(int(fd)) as connection:
        while True:
            try:
                inputs = np.frombuffer(connection.recv_bytes(), np.int32).reshape(2, -1)
            except EOFError:
                return
            logits = np.asarray(forward(trained.params, inputs), np.float32)
            connection.send_bytes(logits.tobytes())


def main(arguments: list[str]) -> None:
    """Rescores a run and rewrites its final `eval/loss`."""
    holdout = arguments[0] == "--holdout"
    folder, code, *prefix = arguments[holdout:]
    scores = rescore_run(Path(folder), code, prefix, holdout)
    loss = float(scores.mean())
    if not _is_in_study(Path(folder)):
        print(f"eval/loss {loss:.6f}")
        return
    if holdout:
        write_text(Path(folder, "blocks.json"), json.dumps(scores.tolist()))
    path = _find_output(Path(folder)) / "metrics.jsonl"
    rows = [json.loads(line) for line in path.read_text().splitlines()]
    last = next((row for row in reversed(rows) if "eval/loss" in row), rows[-1])
    print(f"eval/loss {loss:.6f}; the run reported {last.get('eval/loss')}")
    last["eval/loss"] = loss if np.isfinite(loss) else "NaN"
    write_text(path, "".join(json.dumps(row) + "\n" for row in rows))


if __name__ == "__main__":
    try:
        serve_logits(*sys.argv[2:]) if sys.argv[1] == "--serve" else main(sys.argv[1:])
    except UserError as error:
        sys.exit(str(error))
