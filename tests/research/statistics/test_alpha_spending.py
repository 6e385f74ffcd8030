"""Tests alpha spending across plans, by simulation and against a reference."""

import functools
import itertools
from pathlib import Path

import numpy as np
import pytest

from benchmarks.research.alpha_account import History, simulate_histories
from jaxlab.research.experimentation import preregistration, runner
from jaxlab.research.statistics import alpha_spending, hypothesis_tests
from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.types import ToolError

ALPHA, UNUSED_WORKSPACE = 0.05, Workspace(Path())
PLAN_IDS = itertools.count()


def plan(alpha, looks=(4, 8), amends=None, **more):
    tested = [{"name": "b_vs_a", "weights": {"b": 1.0, "a": -1.0}, "scale": "linear"}]
    body = {"alpha": alpha, "looks": list(looks), "comparisons": tested}
    return body | {"amends": amends, "rules": 2, "id": next(PLAN_IDS)} | more


@pytest.fixture
def seen(monkeypatch):
    """Replaces run files with a table of paired differences, by plan `id`."""
    table = {}

    @functools.cache
    def decided(id, looks, alpha, taken):
        return hypothesis_tests.decide({"b_vs_a": table[id]}, looks, alpha, done=taken)

    def verdicts(_, plan, taken):
        return decided(plan["id"], tuple(plan["looks"]), plan["alpha"], tuple(taken))

    def taken(_, plan):
        return [k for k, n in enumerate(plan["looks"]) if n <= len(table[plan["id"]])]

    monkeypatch.setattr(alpha_spending.analysis, "compute_verdicts", verdicts)
    monkeypatch.setattr(alpha_spending.analysis, "completed_looks", taken)
    return table


def simulate_question(rng, seen, true):
    """Simulates a sequence of two-look plans; `true` marks those with a real effect.

    Returns (claimed a difference, alpha) for each plan.
    """
    plans, claims = {}, []
    for n, differs in enumerate(true, 1):
        alpha = alpha_spending.default_alpha(
            alpha_spending.remaining_alpha(UNUSED_WORKSPACE, plans, ALPHA)
        )
        body = plans[n] = plan(alpha)
        d = rng.normal(1.5 if differs else 0.0, 1.0, 8)
        first = hypothesis_tests.decide({"c": d[:4]}, [4, 8], alpha)
        seen[body["id"]] = d[:4] if hypothesis_tests.all_settled(first.values()) else d
        outcome = hypothesis_tests.decide({"c": seen[body["id"]]}, [4, 8], alpha)[
            "c"
        ].found
        claims.append((outcome in ("higher", "lower"), alpha))
    return claims


def test_random_studies_of_no_effect_lose_at_most_alpha():
    """By Bonferroni's inequality, at most that part of them then claims an effect."""
    for summary in simulate_histories(12).values():
        assert summary["tests"] >= 10
        assert ALPHA / 2 < summary["most alpha lost"] <= ALPHA


@pytest.mark.campaign
def test_random_studies_of_no_effect_rarely_claim_one():
    for summary in simulate_histories(500).values():
        assert summary["interval"][0] <= ALPHA


def propose(context, seeds, **arguments):
    arms = [{"name": f"x{x}", "config": "fit", "overrides": {"x": x}} for x in (1, 2)]
    tested = [{"name": "x1_vs_x2", "weights": {"x1": 1, "x2": -1}}]
    return preregistration.propose_plan(
        context, "eval/loss", "lower", arms, seeds, tested, **arguments
    ).value


def test_a_spent_study_continues_only_on_fresh_seeds():
    history = History(0)
    with history.patch_runs():
        first = history.open_study(None)
        runner.run_plan(first, propose(first, [1, 2, 3], alpha=0.01)["plan"])
        with pytest.raises(ToolError, match="already known"):
            propose(first, [1, 2], alpha=0.04)
        runner.run_plan(first, propose(first, [4, 5, 6], alpha=0.04)["plan"])
        with pytest.raises(ToolError, match="left no alpha.*new seeds.*--past"):
            propose(first, [7, 8, 9])
        second = history.open_study(first)
        with pytest.raises(ToolError, match="already known"):
            propose(second, [1, 2, 3])
        assert propose(second, [7, 8, 9])["alpha"] == ALPHA / 2


def test_an_amendment_is_not_granted_twice():
    history = History(0)
    with history.patch_runs():
        context = history.open_study(None)
        propose(context, [1, 2, 3])
        for _ in range(2):
            amended = preregistration.amend_plan(context, 1, "More", {"seeds": [1, 2]})
            assert amended.value["plan"] == 2
        history.version += 1
        with pytest.raises(ToolError, match="replaced by plan 2"):
            preregistration.amend_plan(context, 1, "More", {"seeds": [1, 2]})


@pytest.mark.parametrize(("rules", "looks"), [(3, 0), (4, 1)])
def test_looks_before_a_divergence_keep_their_alpha(monkeypatch, rules, looks):
    verdicts = hypothesis_tests.decide({"c": [0.0] * 8}, [4, 8], ALPHA, unstable=["c"])
    monkeypatch.setattr(
        alpha_spending.analysis, "compute_verdicts", lambda *_: verdicts
    )
    monkeypatch.setattr(alpha_spending.analysis, "completed_looks", lambda *_: [0, 1])
    spent = alpha_spending.reserved_alpha(UNUSED_WORKSPACE, plan(ALPHA, rules=rules))
    assert spent == sum(hypothesis_tests.look_levels([4, 8], ALPHA)[:looks])


def reference_levels(claimed):
    """Returns the fallback procedure's levels when each plan takes half of the rest.

    A plan that claims a difference returns its level to the pool.
    """
    pool, levels = ALPHA, []
    for claim in claimed:
        level = pool / 2
        levels.append(level)
        pool = pool if claim else pool - level
    return levels


def test_levels_match_the_fallback_procedure(seen):
    rng = np.random.default_rng(8)
    for _ in range(40):
        claims = simulate_question(rng, seen, rng.integers(0, 2, 4))
        expected = reference_levels([claim for claim, _ in claims])
        assert [alpha for _, alpha in claims] == pytest.approx(expected, rel=0.01)


def test_amended_plan_keeps_the_alpha_of_its_completed_looks(seen):
    """This holds even if the amendment's runs would complete its second look."""
    first = plan(ALPHA)
    second = plan(0.04, amends=1, before={"looks": 1})
    seen[first["id"]] = seen[second["id"]] = np.array([1.0, -1.0, 0.5, -0.4] * 2)
    taken = hypothesis_tests.look_levels([4, 8], ALPHA)[0]
    assert alpha_spending.reserved_alpha(
        UNUSED_WORKSPACE, first, second
    ) == pytest.approx(taken)
    plans = {1: first, 2: second}
    assert alpha_spending.remaining_alpha(
        UNUSED_WORKSPACE, plans, ALPHA
    ) == pytest.approx(0.01 - taken)
    # The second plan, with one look completed, can be amended too.
    seen[second["id"]] = seen[second["id"]][:4]
    spent = hypothesis_tests.look_levels([4, 8], 0.04)[0]
    assert alpha_spending.amendment_alpha(
        UNUSED_WORKSPACE, plans, 2, ALPHA
    ) == pytest.approx(0.04 - spent)


def test_comparison_is_post_hoc_only_if_both_results_are_known():
    new = plan(ALPHA, seeds=[0], runs={"a": ["a0"], "b": ["b0"]})
    ends = [
        Event(i, 0.0, "driver", "run_end", {"run": run, "status": "done"}, "", "")
        for i, run in enumerate(["a0", "b0"])
    ]
    alpha_spending.check_unseen(ends[:1], {}, new)
    with pytest.raises(ToolError, match="already known"):
        alpha_spending.check_unseen(ends, {}, new)
    alpha_spending.check_unseen(ends, {1: new}, new)  # which an earlier plan declared
