"""Tests of the loss that is computed from another process's logits."""

import math

import numpy as np
import pytest

from jaxlab import data
from jaxlab.errors import UserError
from jaxlab.inference.scoring import score_batches

BATCHES = data.eval_batches(np.arange(40) % 8, length=16, batch=1)


def test_the_loss_is_the_cross_entropy_of_normalized_logits():
    def predict(inputs):
        return 100 + math.log(7) * np.eye(8)[(inputs[0] + 1) % 8]

    assert score_batches(predict, BATCHES) == pytest.approx(math.log(2))


def test_a_model_that_reads_its_targets_is_rejected():
    with pytest.raises(UserError, match="not causal"):
        score_batches(lambda inputs: 9 * np.eye(8)[np.roll(inputs[0], -1)], BATCHES)
