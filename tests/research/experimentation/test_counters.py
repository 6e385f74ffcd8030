"""Tests that a metric's x-axis is a counter that its program logged."""

import pytest

from jaxlab.research.experimentation import metric_parsers

OUTPUTS = [
    ("step 500 | loss 3 | step time 9ms\nstep 1,000 | loss 2", "step", [500, 1000]),
    ("Epoch [1/9] loss: 3\nEpoch [3/9] loss: 2", "epoch", [1, 3]),
    ("Epoch 2/9\n2ms/step - loss: 3\nEpoch 4/9\n2ms/step - loss: 2", "epoch", [2, 4]),
    ("iter 0: loss 3\niter 50: loss 2\nloss 1", "iter", [0, 50, 50]),
    ("step=10 lr=1\nloss=3\nstep=20 lr=1\nloss=2", "step", [10, 20]),
    ("step 9\nepoch 1 loss=3\nstep 19\nepoch 2 loss=2", "epoch", [1, 2]),
    ("epoch 1 step 9 loss=3\nepoch 2 step 9 loss=2", "epoch", [1, 2]),
    ("step 5 loss=3\nstep 9 loss=4, best at step 5", "step", [5, 9]),
    ('{"_step": 5, "loss": 3}\n{"_step": 9, "loss": 2}', "_step", [5, 9]),
    ("steps=100\nloss=3\nloss=2", "", None),
    ("loss=3, ms per step 5\nloss=2, ms per step 6", "", None),
    ("loss=3\nloss=2\nstep=100", "", None),
]


@pytest.mark.parametrize("text, counter, positions", OUTPUTS)
def test_counter_is_the_logged_one(tmp_path, text, counter, positions):
    (tmp_path / "log").write_text(text)
    assert metric_parsers.read_counter(tmp_path / "log", "output", 0, "loss") == counter
    records = metric_parsers.parse_records(text, "output", "loss")
    if counter:
        assert [row[counter] for row in records if "loss" in row] == positions
