"""Tests the rule-based model: question parsing, planning and complete studies."""

import shutil
from functools import partial
from pathlib import Path

import pytest

from jaxlab.errors import UserError
from jaxlab.research import continuation
from jaxlab.research.experimentation import preregistration, runner
from jaxlab.research.ideation import next_plan, question_parser
from jaxlab.research.review import checks
from jaxlab.research.types import Budget, BudgetSpent, NeedsHuman, ToolError
from tests.research.support.study import TRAINER, study, write_config

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("inline_runs")]


def parse_question(tmp_path, question, **options):
    a, b = write_config(tmp_path, "gpt_a"), write_config(tmp_path, "gpt_b", level=1.9)
    with study(tmp_path / "ws", question, configs=[a, b], **options) as context:
        return question_parser.parse_question(context)


@pytest.mark.parametrize(
    "question",
    [
        "Does gpt_b match gpt_a?",
        "does b beat a on pydocs?",
        "Is gpt_b better than gpt_a?",
        "Does b with level=1.8 match a at equal tokens within 0.02?",
        "compare b and a",
        "Compare gpt_b, gpt_a at steps=2",
    ],
)
def test_parses_comparison_questions(tmp_path, question):
    if "pydocs" in question:  # the fake trainer has no corpus field
        with pytest.raises(ToolError, match="no single field 'data.corpus'"):
            parse_question(tmp_path, question)
        return
    parsed = parse_question(tmp_path, question)
    assert parsed["kind"] == "compare" and parsed["metric"] == "eval/loss"
    names = [a["name"] for a in parsed["arms"]]
    assert names[0].startswith("gpt_b") and names[1] == parsed["reference"] == "gpt_a"
    assert parsed["min_effect"] == (0.02 if "within" in question else None)
    overrides = [a["overrides"] for a in parsed["arms"]]
    if "level=1.8" in question:
        assert overrides == [{"level": 1.8}, {}]
    if "at steps" in question:
        assert overrides == [{"steps": 2}, {"steps": 2}]


@pytest.mark.parametrize(
    ("question", "options", "kind", "values"),
    [
        ("sweep noise over 0.1, 0.2, 0.4 of gpt_a", {}, "sweep", [0.1, 0.2, 0.4]),
        ("scale steps over 2, 4, 8 of gpt_a", {}, "scale", [2, 4, 8]),
        ("?", {"sweep": ["noise=0.1,0.2"], "compare": ["gpt_a"]}, "sweep", [0.1, 0.2]),
    ],
)
def test_sweeps_and_scaling(tmp_path, question, options, kind, values):
    parsed = parse_question(tmp_path, question, **options)
    assert parsed["kind"] == kind and list(parsed["factors"].values()) == values


@pytest.mark.parametrize(
    ("question", "wanted"),
    [
        ("Does b match a with steps=2?", [{"steps": 2}, {"steps": 2}]),
        ("Does b with steps=3 match a with steps=2?", [{"steps": 3}, {"steps": 2}]),
        ("Does a match a with steps=2?", [{}, {"steps": 2}]),
        (
            "Does b with batch=2 match a at equal tokens?",
            [{"batch": 2, "steps": 6}, {}],
        ),
        (
            "Does b match a with batch=2 for the same number of steps?",
            [{"batch": 2}] * 2,
        ),
        ("Does b with steps=2 match a at equal tokens?", "as many tokens as gpt_a"),
        ("Does b with batch=5 match a at equal tokens?", "each of its steps takes 40"),
        ("Does b match a at equal time?", "at equal time cannot be planned"),
        ("Does b with length=9 match a at equal FLOPs?", "at equal compute"),
    ],
)
def test_arms_match_the_budget_that_the_question_names(tmp_path, question, wanted):
    fields = {"steps": 3, "batch": 4, "length": 8}
    configs = [write_config(tmp_path, f"gpt_{n}", salt=n, **fields) for n in "ab"]
    with study(tmp_path / "ws", question, configs=configs) as context:
        if isinstance(wanted, str):
            with pytest.raises(ToolError, match=wanted):
                question_parser.parse_question(context)
        else:
            arms = question_parser.parse_question(context)["arms"]
            assert [arm["overrides"] for arm in arms] == wanted


def test_ablations(tmp_path):
    parsed = parse_question(tmp_path, "ablate noise=0, shared=0 of gpt_a with steps=2")
    assert [a["name"] for a in parsed["arms"]] == ["full", "noise=0", "shared=0"]
    assert parsed["reference"] == "full"
    assert parsed["arms"][1]["overrides"] == {"steps": 2, "noise": 0}


@pytest.mark.parametrize(
    ("question", "options", "missing"),
    [
        ("What is the meaning of life?", {}, "cannot read"),
        ("What learning rate should I use?", {}, "cannot read"),
        ("Does llama beat gpt_a?", {}, "'llama' names no config"),
        ("Does gpt match gpt_a?", {}, "'gpt' names several configs"),
        ("compare gpt_a", {}, "compared with"),
        ("compare gpt_a and gpt_b", {"metric": "odd/thing"}, "lower or a higher"),
        ("sweep colour over 1, 2 of gpt_a", {}, "no single field 'colour'"),
        ("sweep noise over 1 of gpt_a", {}, "which values"),
        ("?", {"sweep": ["noise=1,2"]}, "needs the config"),
    ],
)
def test_unparseable_questions_report_what_is_missing(
    tmp_path, question, options, missing
):
    with pytest.raises(ToolError, match=missing):
        parse_question(tmp_path, question, **options)
    with study(tmp_path / "again", question, **options) as context:
        with pytest.raises(NeedsHuman, match="Forms that"):
            question_parser.read_question(context)


def test_arms_with_many_settings_can_be_compared(tmp_path):
    shared = "shared=0.01, noise=0.001, steps=2"
    config = write_config(tmp_path, "a_config_with_a_long_name")
    question = (
        f"Does a_config_with_a_long_name with level=1, {shared} beat "
        f"a_config_with_a_long_name with level=3, {shared}?"
    )
    with study(tmp_path / "ws", question, configs=[config]) as context:
        plans, _ = run_all_plans(context)
    names = [arm["name"] for arm in plans[-1]["arms"]]
    assert names == [f"a_config_with_a_long_name+level={i}" for i in (1, 3)]
    assert plans[-1]["comparisons"]


def test_estimate_precedes_the_first_run(tmp_path):
    from jaxlab.research import study as studies
    from jaxlab.research.manager.driver import Settings

    log_lines, config = [], write_config(tmp_path, "mine", lr=0.1)
    options = {"trainer": str(TRAINER), "configs": [config]}
    settings = Settings(budget=Budget(runs=1))
    question = "sweep lr over 0.033, 0.1, 0.3 of mine"
    studies.run(
        question,
        tmp_path / "ws",
        options=options,
        settings=settings,
        log_fn=log_lines.append,
    )
    # The budget caps it.
    assert "it takes 1 run; how long one takes is known after the first" in log_lines


def test_unparsed_question_can_be_rephrased_in_the_same_workspace(tmp_path):
    from jaxlab.research import study as studies

    log_lines, ws = [], tmp_path / "ws"
    run_study = partial(studies.run, workspace=ws, log_fn=log_lines.append)
    for question in "What is the meaning of life?", "And of gpt_tiny?":
        assert run_study(question).code == 5
        assert studies.status(ws)["question"] == question
    assert len(list(ws.glob("unread-*.jsonl"))) == 1
    studies.say(ws, "I mean it")
    studies.resume(ws, log_fn=log_lines.append)  # the journal now holds a user message
    with pytest.raises(UserError, match="already holds a study"):
        run_study("What is the meaning of gpt_a?")


def run_all_plans(context):
    """Runs plans as the experiment agent does; returns them and why it stopped."""
    plans = []
    while True:
        result = next_plan.follow_up(context, register_plan=True)
        value = result if isinstance(result, dict) else result.value
        if value["next"] == "none":
            return plans, value["why"]
        n = value["plan_number"]
        plans.append(context.workspace.read_json(f"plans/{n}.json"))
        runner.run_plan(context, n)


def test_comparison_is_sized_by_a_pilot_and_power_analysis(tmp_path):
    a, b = write_config(tmp_path, "a"), write_config(tmp_path, "b", level=1.9)
    options = {"configs": [a, b], "compare": [b, a], "min_effect": 0.1}
    with study(tmp_path / "ws", **options) as context:
        (pilot, main), why = run_all_plans(context)
    assert pilot["stage"] == "pilot" and not pilot["comparisons"]
    assert main["power"] >= 0.9 and main["alpha"] == 0.05
    assert not set(main["seeds"]) & set(pilot["seeds"])
    assert "no rule fires" in why


def test_a_sweep_whose_best_is_at_its_edge_is_extended_once(tmp_path):
    a = write_config(tmp_path, "a")
    options = {"configs": [a], "compare": [a], "sweep": ["level=1.0,2.0"], "seeds": 4}
    with study(tmp_path / "ws", min_effect=0.1, **options) as context:
        (_, main, later), why = run_all_plans(context)
    assert later["stage"] == "follow-up" and len(later["arms"]) == 2
    # The main plan found a difference, so its alpha is recycled.
    assert main["alpha"] == pytest.approx(0.04) and later["alpha"] == 0.025
    assert "one follow-up" in why


@pytest.mark.usefixtures("inline_runs")
def test_a_question_that_stayed_open_is_continued_on_fresh_seeds(tmp_path):
    a, b = write_config(tmp_path, "a"), write_config(tmp_path, "b", salt="b")
    options = {"configs": [a, b], "compare": [b, a], "seeds": 3}
    with study(tmp_path / "first", **options) as context:
        (_, first), _ = run_all_plans(context)
        assert preregistration.remaining_alpha(context) == 0
    options["past"] = continuation.summarize_studies([tmp_path / "first"])
    with study(tmp_path / "second", taken_over=[], **options) as context:
        (_, second), _ = run_all_plans(context)
    assert (first["seeds"], second["seeds"]) == ([1, 2, 3], [4, 5, 6])
    assert second["alpha"] == 0.05


@pytest.mark.usefixtures("inline_runs")
def test_a_resumed_study_cannot_end_without_the_runs_of_its_last_plan(tmp_path):
    a, b = write_config(tmp_path, "a", crash=1), write_config(tmp_path, "b", crash=2)
    with study(tmp_path / "ws", configs=[a, b]) as context:

        def check():
            return " ".join(checks.check_runs(context.workspace, context.events()))

        arms = [{"name": "a", "config": a}, {"name": "b", "config": b}]
        tested = [{"name": "b_vs_a", "weights": {"b": 1, "a": -1}}]
        preregistration.propose_plan(
            context, "eval/loss", "lower", arms, [1, 2], tested
        )
        context.record("agent_start")
        context.record("finish", status="budget")
        assert not check()  # a partial report
        context.record("resume")
        assert "0 of 1 looks" in check()
        runner.run_plan(context, 1)
        assert "all its runs failed" in check()


def test_budget_caps_the_number_of_seeds(tmp_path):
    a, b = write_config(tmp_path, "a"), write_config(tmp_path, "b", level=1.999)
    options = {"configs": [a, b], "compare": [b, a], "min_effect": 0.001}
    budget = {"budget": {"runs": 14}}
    with study(tmp_path / "ws", settings=budget, **options) as context:
        (_, main), _ = run_all_plans(context)
        assert len(main["seeds"]) == 4 and main["power"] < 0.9
    small = {"budget": {"runs": 5}}
    with study(tmp_path / "small", settings=small, **options) as context:
        with pytest.raises(BudgetSpent, match="raise --budget"):
            run_all_plans(context)
        assert not any(e.kind == "run_start" for e in context.events())


@pytest.mark.parametrize(
    ("request_", "arms"),
    [
        ("m1: also try level=1.5", ["b", "a", "level=1.5"]),
        ("m1: drop nothing", "no arm 'nothing'"),
        ("m1: make me a sandwich", "does not understand"),
    ],
)
def test_requests_amend_the_plan(tmp_path, request_, arms):
    a, b = write_config(tmp_path, "a"), write_config(tmp_path, "b", level=1.9)
    options = {"configs": [a, b], "compare": [b, a], "min_effect": 0.1}
    with study(tmp_path / "ws", **options) as context:
        next_plan.follow_up(context, register_plan=True)
        result = next_plan.follow_up(context, request=request_, register_plan=True)
        if isinstance(arms, str):
            assert isinstance(result, dict) and arms in result["why"]
        else:
            plan = preregistration.read_plan(
                context.workspace, result.value["plan_number"]
            )
            assert [x["name"] for x in plan["arms"]] == arms and plan["amends"] == 1
            kinds = [e.kind for e in context.events()]
            assert kinds[-1] == "amendment"


def test_plan_with_a_missing_trainer_is_amended(tmp_path):
    """This happens when the checkout moves or the environment changes."""
    a, b = write_config(tmp_path, "a"), write_config(tmp_path, "b", level=1.9)
    options = {"configs": [a, b], "compare": [b, a], "min_effect": 0.1}
    gone = Path(shutil.copy(TRAINER, tmp_path / "gone.py"))
    with study(tmp_path / "ws", trainer=str(gone), **options) as context:
        next_plan.follow_up(context, register_plan=True)
    gone.unlink()
    with study(tmp_path / "ws", **options) as context:
        (pilot, main), _ = run_all_plans(context)
    assert pilot["amends"] == 1 and pilot["trainer"] == str(TRAINER) == main["trainer"]


def test_unparseable_question_needs_the_user(tmp_path):
    from jaxlab.research import study as studies

    outcome = studies.run("Why?", tmp_path / "ws", log_fn=lambda line: None)
    assert outcome.code == 5 and "cannot read" in outcome.why
    assert not (tmp_path / "ws/paper/paper.pdf").exists()
