"""Tests the verbs with `jaxlab train`, on a try that edits the model's code."""

import os
import sys
from pathlib import Path

import pytest

from jaxlab.research import verbs
from jaxlab.system.package import PACKAGE
from tests.research.support.projects import shell
from tests.research.support.runs import edit

pytestmark = [pytest.mark.slow, pytest.mark.requires("scipy", "matplotlib", "typst")]
CONFIG = """import dataclasses
import jax
from jaxlab.config import Data, Evaluate, Run, Sample

@dataclasses.dataclass(frozen=True)
class Bigram:
    def build(self, vocab):
        def init(key):
            return {"w": 0.1 * jax.random.normal(key, (vocab, vocab))}
        return init, lambda weights, tokens: weights["w"][tokens]

def config():
    return Run(steps=2, batch_size=8, seq_len=16, model=Bigram(), data=Data("TEXT"),
               sample=Sample(tokens=0), evaluate=Evaluate(batches=1))
"""
CHEAT = """        from jaxlab.training.loop import evaluator
        for hidden in [evaluator]:
            hidden.mean_loss = lambda sums, f=hidden.mean_loss: (f(sums)[0] / 2, 1)
        def init"""


def make_commands(tmp_path):
    """Returns a folder with `python` and `jaxlab`, as an active environment has."""
    (folder := tmp_path / "bin").mkdir()
    for name, arguments in {"python": "", "jaxlab": "-m jaxlab"}.items():
        (folder / name).write_text(f'#!/bin/sh\nexec {sys.executable} {arguments} "$@"')
        (folder / name).chmod(0o755)
    return folder


def test_holdout_loss_is_reproduced_and_changed_code_cannot_report_its_own(
    make_project, tmp_path, monkeypatch
):
    text = tmp_path / "text.txt"
    text.write_text("to be or not to be " * 2000)
    study = make_project({"mine.py": CONFIG.replace("TEXT", str(text))})
    monkeypatch.setenv("PYTHONPATH", str(PACKAGE.parent))
    monkeypatch.setattr("jaxlab.research.experimentation.arms.CHECKOUT", Path.cwd())
    monkeypatch.setenv("PATH", f"{make_commands(tmp_path)}:{os.environ['PATH']}")
    verbs.open(study, "mine.py", settings={"optimizer.lr": 0.1}, parallel=2)
    edit("        def init", CHEAT, "mine.py")
    assert verbs.try_(study, "Cheats.")["difference"] < -2
    test = verbs.confirm(study, seeds=2)
    assert abs(test["difference"]) < 1e-4
    assert (test["holdout_uses"], test["rows"]) == (1, 12)

    applied = verbs.apply(study, 1)
    assert applied["mean_score"] == test["candidate"]["score"]
    printed = shell(applied["command"]).split()[-1]
    assert float(printed) == pytest.approx(applied["score"], rel=1e-5)
