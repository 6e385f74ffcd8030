"""Studies of protocol 1 get today's papers, and stored ones verify."""

import random
import shutil

import pytest

from jaxlab.research.experimentation import preregistration, runner
from jaxlab.research.review import verify
from tests.promises import read_samples
from tests.research.support.mutations import mutate, rehash
from tests.research.support.papers import SHARED, finish_study, write_paper
from tests.research.support.shortcuts import take_shortcuts
from tests.research.support.study import study, write_config
from tests.support import ROOT

__all__ = ["take_shortcuts"]  # a fixture

pytestmark = pytest.mark.slow  # all in one run of CI, to build the study once


@pytest.fixture(scope="module")
def finished_study(tmp_path_factory):
    return finish_study(tmp_path_factory.mktemp("study"), inline=True, protocol=1)


def test_a_released_paper_verifies(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    read_samples.extract(ROOT / "tests/promises/v1", "study")
    report = verify.verify("studies/first")
    assert report.findings == ()
    assert report.facts > 30


def test_dropped_arm_is_disclosed(tmp_path):
    """An arm dropped after a look stays in the paper, with its result."""
    levels = {"a": 2.0, "b": 1.99, "c": 1.0}
    c = {
        n: write_config(tmp_path, n, level=x, salt=n, **SHARED)
        for n, x in levels.items()
    }
    arms = [{"name": n, "config": c[n]} for n in "cba"]
    versus = [{"name": f"{n}_vs_a", "weights": {n: 1, "a": -1}} for n in "cb"]
    intervenes = [True]  # a user intervenes once the first look is complete

    def poll():
        return intervenes[0] and len([*tmp_path.glob("ws/runs/*/result.json")]) >= 9

    options = {"configs": list(c.values()), "parallel": 3, "poll": poll, "protocol": 1}
    with study(tmp_path / "ws", "compare c and b and a", **options) as context:
        first = dict(metric="eval/loss", direction="lower", seeds=[*range(6)])
        first |= {"arms": arms, "comparisons": versus, "looks": [3, 6]}
        preregistration.propose_plan(context, **first)
        runner.run_plan(context, plan=1)
        intervenes[0] = False
        changes = {"arms": arms[1:], "comparisons": versus[1:]}
        preregistration.amend_plan(context, 1, "drop c", changes)
        runner.run_plan(context, plan=2)
        write_paper(context)
        source = context.workspace.read_text("paper/supplement.typ")
    for text in "drop c", "p1.left_out.c", "p1.verdict.c_vs_a.mean":
        assert text in source


@pytest.mark.parametrize("seed", range(20))
def test_verify_detects_every_mutation(finished_study, tmp_path, seed):
    """Some edits are followed by `rehash`, so that the journal matches them."""
    rng = random.Random(seed)
    folder = tmp_path / "ws"
    shutil.copytree(finished_study, folder)
    kind, description = mutate(folder, rng)
    rehashed = kind in ("fact", "pdf", "metrics", "source") and seed % 2 == 0
    if rehashed:
        rehash(folder)
    report = verify.verify(folder)
    assert not report.ok, f"{kind}: {description} was not found"
    if rehashed:
        assert any(f[0] == "G" for f in report.findings)
