"""Tests the step log of a monitor's folder."""

import json

import numpy as np
import pytest

from jaxlab.errors import UserError
from jaxlab.health.detectors.step_times.step_log import (
    append_times,
    format_times,
    read_times,
)
from jaxlab.health.detectors.step_times.times import StepTimes

FIRST = StepTimes(
    steps=np.array([7, 8]),
    seconds=np.array([0.5, 0.25]),
    own=np.array([[0.5, np.nan], [0.125, 0.25]]),
    causes={"input": np.array([[0.25, 0.0], [0.0, 0.0]])},
    loss=np.array([np.nan, np.inf]),
)
SECOND = StepTimes(np.array([1]), np.array([2.0]), np.array([[1.5]]), ranks=(1,))


def test_log_survives_a_crash_and_a_restart_with_fewer_ranks(tmp_path):
    append_times(tmp_path / "log", FIRST)
    with open(tmp_path / "log/steps.jsonl", "a") as file:
        file.write(format_times(FIRST)[:30])
    append_times(tmp_path / "log", SECOND)
    times = read_times(tmp_path / "log")
    assert times.steps.tolist() == [7, 8, 1] and times.ranks == (0, 1)
    np.testing.assert_array_equal(times.seconds, [0.5, 0.25, 2.0])
    np.testing.assert_array_equal(times.own, [*FIRST.own, [np.nan, 1.5]])
    np.testing.assert_array_equal(
        times.causes["input"], [[0.25, 0], [0, 0], [np.nan, 0]]
    )
    np.testing.assert_array_equal(times.loss, [np.nan, np.inf, np.nan])


def test_log_is_strict_json_and_older_logs_with_bare_words_open(tmp_path):
    line = format_times(FIRST)
    assert json.loads(line, parse_constant=pytest.fail)["loss"] == [None, "Infinity"]
    older = line.replace('[null,"Infinity"]', "[NaN,Infinity]")
    assert older != line
    (tmp_path / "steps.jsonl").write_text(older + line)
    np.testing.assert_array_equal(read_times(tmp_path).loss, [np.nan, np.inf] * 2)


def test_empty_and_newer_logs_are_rejected(tmp_path):
    with pytest.raises(UserError, match="no recorded steps"):
        read_times(tmp_path)
    (tmp_path / "steps.jsonl").write_text('{"format": 2}\n')
    with pytest.raises(UserError, match="upgrade jaxlab"):
        read_times(tmp_path)
