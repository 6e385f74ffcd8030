"""Tests that no sequence of plan changes produces a misleading paper."""

import pytest

from jaxlab.research import study
from tests.research.support.story import (
    audit_paper,
    contains,
    in_process,
    pdf_text,
    registry_without_figures,
    run_scenario,
)
from tests.research.support.study import TRAINER, write_config


@pytest.mark.slow
@pytest.mark.seeds(1, 5, 12, 15, 20)  # each has found a fault
def test_model_driven_papers_disclose_their_history(tmp_path, seed):
    code, why, scenario, problems = run_scenario("model", seed, tmp_path)
    assert (code, problems) == (0, []), (why, scenario)


@pytest.mark.slow
@pytest.mark.seeds(9, 16, 214)  # each has found a fault
def test_user_steered_papers_disclose_their_history(tmp_path, seed):
    code, why, scenario, problems = run_scenario("person", seed, tmp_path)
    assert (code, problems) == (0, []), (why, scenario)


@pytest.mark.slow
def test_paper_reports_a_clear_difference(tmp_path):
    """The question has many settings, yet the arms' names stay short."""
    shared = "noise=0.001, shared=0.01, steps=2"
    config = write_config(tmp_path, "a_config_with_a_long_name")
    arms = (f"a_config_with_a_long_name with level={x}, {shared}" for x in (1.5, 3))
    options = {"trainer": str(TRAINER), "configs": [config]}
    kwargs = {
        "options": options,
        "parts": registry_without_figures(),
        "log_fn": lambda line: None,
    }
    with in_process():
        ending = study.run(f"Does {' beat '.join(arms)}?", tmp_path / "ws", **kwargs)
    assert ending.code == 0, ending
    assert audit_paper(tmp_path / "ws") == []
    text = pdf_text(tmp_path / "ws/paper/paper.pdf")
    other = "a_config_with_a_long_name+level=3"  # a line may break inside it
    assert contains(text, f"level=1.5 has a lower (better) eval/loss than {other}: ")
