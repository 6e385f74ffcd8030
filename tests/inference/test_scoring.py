"""Tests of the loss that is computed from another process's logits."""

import json
import math

import numpy as np
import pytest

from jaxlab import data
from jaxlab.errors import UserError
from jaxlab.inference.scoring import score_batches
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
def test_validation_and_holdout_share_no_document(tmp_path, fields):
    records = (dict.fromkeys(fields, f"number {i}") for i in range(60))
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, records)))
    tokens = data.load(str(tmp_path / "a.jsonl"), eval_fraction=0.3, cache=tmp_path)
    first, second = (select_held_out(tokens, 0.5, side) for side in (False, True))
    assert [*first.eval, *second.eval] == [*tokens.eval]
    assert 0.4 < len(second.eval) / len(tokens.eval) < 0.6
    assert [*second.eval[:5]] == [*tokens.eval[:5]]  # all documents start alike
    flags = second.flags("eval")
    assert flags is None or len(flags) == len(second.eval)
