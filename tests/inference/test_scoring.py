"""Tests of the loss that is computed from another process's logits."""

import json
import math

import numpy as np
import pytest

from jaxlab import data
from jaxlab.data.sharded_array import Shard, ShardedArray
from jaxlab.errors import UserError
from jaxlab.inference.scoring import score_batches
from jaxlab.system.releases import CURRENT
from jaxlab.training.inputs.held_out import select_held_out

BATCHES = data.eval_batches(np.arange(40) % 8, length=16, batch=1)


def test_the_loss_is_the_cross_entropy_of_normalized_logits():
    def predict(inputs):
        return 100 + math.log(7) * np.eye(8)[(inputs[0] + 1) % 8]

    assert score_batches(predict, BATCHES).mean() == pytest.approx(math.log(2))


def test_a_model_that_reads_its_targets_is_rejected():
    with pytest.raises(UserError, match="not causal"):
        score_batches(lambda inputs: 9 * np.eye(8)[np.roll(inputs[0], -1)], BATCHES)


def test_blocks_are_weighted_by_their_tokens():
    logits = np.log(np.arange(1, 9) / 36)
    scores = score_batches(lambda inputs: np.tile(logits, (16, 1)), BATCHES)
    assert len(scores) == 3
    assert scores.mean() == pytest.approx(-logits[np.arange(1, 40) % 8].mean())


@pytest.mark.parametrize("fields", [["text"], ["prompt", "response"]])
def test_stored_runs_holdout_is_the_last_documents(tmp_path, fields):
    records = (dict.fromkeys(fields, f"number {i}") for i in range(60))
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, records)))
    tokens = data.load(str(tmp_path / "a.jsonl"), eval_fraction=0.3, cache=tmp_path)
    first, second = (
        select_held_out(tokens, 0.5, "0.9", side) for side in (False, True)
    )
    assert [*first.eval, *second.eval] == [*tokens.eval]
    assert 0.4 < len(second.eval) / len(tokens.eval) < 0.6
    assert [*second.eval[:5]] == [*tokens.eval[:5]]  # all documents start alike
    flags = second.flags("eval")
    assert flags is None or len(flags) == len(second.eval)


def list_documents(tokens):
    """Returns the held-out documents of a corpus in bytes, as text."""
    ids = tokens.eval[:]
    documents = np.split(ids, np.flatnonzero(ids == tokens.tokenizer.eos) + 1)
    return [tokens.tokenizer.decode(x[:-1]) for x in documents if len(x)]


@pytest.mark.parametrize("fraction", [0.1, 0.5])
@pytest.mark.parametrize("fields", [["text"], ["prompt", "response"]])
def test_holdout_of_a_sorted_file_has_every_topic(tmp_path, fields, fraction):
    topics = ["cats", "dogs", "eels"]
    texts = [f"{topic} {i}" for topic in topics for i in range(400)]
    records = (dict.fromkeys(fields, text) for text in texts)
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, records)))
    tokens = data.load(str(tmp_path / "a.jsonl"), eval_fraction=0.4, cache=tmp_path)
    sides = [select_held_out(tokens, fraction, CURRENT, x) for x in (False, True)]
    validation, holdout = map(list_documents, sides)
    assert sorted(validation + holdout) == sorted(list_documents(tokens))
    for topic in topics:
        count = sum(topic in text for text in holdout)
        total = count + sum(topic in text for text in validation)
        assert count / total == pytest.approx(fraction, rel=0.3)
    flags = sides[1].flags("eval")
    assert flags is None or len(flags) == len(sides[1].eval)

    # A bucket's files are read by ranges, here from two parts.
    file = tmp_path / "ids"
    tokens.eval.tofile(file)
    shards = [Shard(file, 0, 999, "uint16")]
    shards.append(Shard(file, 2 * 999, len(tokens.eval) - 999, "uint16"))
    in_parts = tokens._replace(eval=ShardedArray(shards))
    assert list_documents(select_held_out(in_parts, fraction, CURRENT, True)) == holdout
