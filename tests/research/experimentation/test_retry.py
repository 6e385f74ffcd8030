"""A run that fails while its arm's other seeds finish is repeated once."""

import pytest

from jaxlab.research.experimentation import preregistration, runner
from jaxlab.research.ideation import next_plan
from tests.research.support.study import study, write_config


@pytest.mark.slow
def test_sporadic_failure_is_repeated_once(tmp_path):
    faults = {"once": {"failures": 1}, "twice": {"failures": 2}, "all": {"crash": 1}}
    configs = {name: write_config(tmp_path, name, **x) for name, x in faults.items()}
    arms = [{"name": name, "config": path} for name, path in configs.items()]
    with study(tmp_path / "ws", configs=[*configs.values()]) as context:
        preregistration.propose_plan(
            context, "eval/loss", "lower", arms, seeds=[1, 2], stage="pilot"
        )
        for _ in range(2):
            result = runner.run_plan(context, 1).value
            assert result["runs"] == {"done": 3, "failed": 3}
            assert result["went_wrong"].keys() == {"twice", "all"}
            assert [e.kind for e in context.events()].count("run_start") == 8


def test_rules_report_a_crash_instead_of_lowering_the_rate(tmp_path):
    configs = [write_config(tmp_path, x, lr=0.1, crash=1, salt=x) for x in "ab"]
    with study(tmp_path / "ws", "Does a match b?", configs=configs) as context:
        next_plan.follow_up(context, register_plan=True)
        preregistration.amend_plan(context, 1, "Fewer seeds.", {"seeds": [1, 2]})
        runner.run_plan(context, 2)
        proposal = next_plan.propose_next(context)
    assert proposal["next"] == "none" and "a failed: exit code" in proposal["why"]
