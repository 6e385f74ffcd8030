"""Tests which code edits invalidate a study's runs."""

import json
import shutil
import subprocess
import sys

import pytest

from jaxlab import config
from jaxlab.research.experimentation import preregistration, runner
from jaxlab.research.experimentation.arms import plan_code_hash
from jaxlab.research.statistics.analysis import read_result
from jaxlab.system.package import PACKAGE
from tests.research.support.study import study
from tests.support.cases import campaign
from tests.support.runs import write_corpus

EDITS = """
import json, sys
from jaxlab.research.experimentation import arms
from jaxlab.system.package import PACKAGE

def hashes():
    return {name: arms.plan_code_hash(plan) for name, plan in plans.items()}

plans = json.loads(sys.argv[1])
for plan in plans.values():
    plan["trainer"] = str(arms.trainer_path({}))
invalidated = {}
for name in sys.argv[2:]:
    before = hashes()
    with open(PACKAGE / name, "a") as file:
        file.write("# edited")
    after = hashes()
    invalidated[name] = [plan for plan in plans if after[plan] != before[plan]]
print(json.dumps(invalidated))
"""


@pytest.mark.slow
def test_edit_invalidates_only_runs_that_use_the_code(tmp_path):
    """Edits a copy of the package."""
    shutil.copytree(PACKAGE, tmp_path / "jaxlab", ignore=lambda *_: ["__pycache__"])
    text, agent = (
        {"config": config.to_json(config.load(name))}
        for name in ("gpt_tiny", "gui_pix")
    )
    plans = {
        "text": {"a": text},
        "agent": {"a": agent},
        "both": {"a": text, "b": agent},
    }
    plans_json = json.dumps({name: {"resolved": arms} for name, arms in plans.items()})
    all_plans, rl_plans = ["text", "agent", "both"], ["agent", "both"]
    expected = {
        "train.py": all_plans,
        "models/gpt.py": all_plans,
        "data/corpora.py": all_plans,
        "rl/algorithm/curation.py": rl_plans,
        "rl/envs/pix/env.py": rl_plans,
        "research/statistics/hypothesis_tests.py": [],
    }
    program = [sys.executable, "-c", EDITS, plans_json, *expected]
    output = subprocess.check_output(program, cwd=tmp_path, env={"PYTHONPATH": "."})
    assert json.loads(output) == expected


CUSTOM_MODEL = '''
"""A bigram model."""
import dataclasses
import jax
from jaxlab.config import Data, Run, Sample

@dataclasses.dataclass(frozen=True)
class Bigrams:
    scale: float = 0.1

    def build(self, vocab):
        def init(key):
            return self.scale * jax.random.normal(key, (vocab, vocab))

        return init, lambda params, tokens: params[tokens]

def config():
    data = Data({corpus!r}, cache={cache!r}, eval_fraction=0.2)
    return Run(
        steps=2, batch_size=2, seq_len=8, model=Bigrams(), data=data,
        sample=Sample(tokens=0),
    )
'''


@pytest.mark.slow
@pytest.mark.parametrize("is_run", [False, campaign(True)])
def test_custom_model_runs_and_is_part_of_the_code_hash(tmp_path, is_run):
    """CI runs a custom model in research/test_apply.py."""
    corpus, cache = write_corpus(tmp_path / "text"), tmp_path / "cache"
    path = tmp_path / "bigrams.py"
    path.write_text(CUSTOM_MODEL.format(corpus=str(corpus), cache=str(cache)))
    with study(tmp_path / "ws", trainer="", configs=[str(path)]) as context:
        preregistration.propose_plan(
            context,
            metric="eval/loss",
            direction="lower",
            arms=[{"name": "own", "config": str(path), "overrides": {}}],
            seeds=[1, 2],
            stage="pilot",
        )
        plan = preregistration.read_plan(context.workspace, 1)
        if is_run:
            runner.run_plan(context, 1)
            runs = [read_result(context.workspace, run) for run in plan["runs"]["own"]]
            assert [run and run["status"] for run in runs] == ["done", "done"], runs
        assert plan_code_hash(plan) == plan["code_hash"]
        path.write_text(
            path.read_text().replace("params[tokens]", "2 * params[tokens]")
        )
        assert plan_code_hash(plan) != plan["code_hash"]
