"""Tests that a minimum effect size is applied or rejected, and never dropped."""

import numpy as np
import pytest

from jaxlab.research.experimentation.preregistration import amend_plan, read_plan
from jaxlab.research.ideation.question_parser import QuestionError, parse_question
from jaxlab.research.statistics.hypothesis_tests import decide
from jaxlab.research.types import ToolError
from tests.research.support.papers import propose
from tests.research.support.study import study, write_config

RATIO = [{"name": "ratio", "weights": {"b": 1, "a": -1}, "scale": "log"}]


def test_the_users_margin_reaches_a_plan_or_the_plan_is_rejected(tmp_path):
    a, b = write_config(tmp_path, "a"), write_config(tmp_path, "b", level=1.0)
    with study(tmp_path / "ws", configs=[a, b], min_effect=0.1) as context:
        with pytest.raises(ToolError, match="cannot apply to ratio"):
            propose(context, a, b, comparisons=RATIO)
        with pytest.raises(ToolError, match="the user set 0.1"):
            propose(context, a, b, min_effect=5.0)
        assert propose(context, a, b) == propose(context, a, b)
        assert read_plan(context.workspace, 1)["min_effect"] == 0.1
        for changes in (
            {"comparisons": RATIO},
            {"min_effect": -1.0},
        ):
            with pytest.raises(ToolError, match="min_effect"):
                amend_plan(context, 1, "A change.", changes)


def test_a_slope_with_a_margin_is_rejected_before_any_run(tmp_path):
    a = write_config(tmp_path, "a")
    question = "scale level over 1.0, 2.0, 4.0 of a"
    with study(tmp_path / "ws", question, configs=[a], min_effect=0.1) as context:
        with pytest.raises(QuestionError, match="min_effect 0.1"):
            parse_question(context)


@pytest.mark.parametrize(
    "test, shape, noise",
    [("sign-flip", 8, 0.01), ("t", (8, 50), 0.01), ("t", (8, 50), 0)],
)
def test_each_test_applies_the_margin(test, shape, noise):
    d = np.random.default_rng(0).normal(0, noise, shape)
    for margin, found in [(0.1, "equivalent"), (0.0, "undecided")]:
        assert decide({"d": d}, [8], 0.05, margin, test)["d"].found == found
