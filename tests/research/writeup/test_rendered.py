"""Tests that a model which follows its instructions leaves a portable record."""

import dataclasses

import pytest

from jaxlab import research
from jaxlab.research.manager.rule_model import Action, make_policy
from jaxlab.research.review.verify import verify
from jaxlab.research.statistics import history, hypothesis_tests
from jaxlab.research.writeup import build_pdf, figures, rendered
from jaxlab.research.writeup.markdown import render
from tests.research.support import scripted
from tests.research.support.runs import assert_verifies, events_of, text_of
from tests.research.support.server import fake_server, policy_handler
from tests.research.support.study import repository, study

MODEL = "openai:small" + "-and-long" * 14  # the footer wraps at a hyphen
PROGRAM = """awk -v x=$1 -v seed=$2 'BEGIN {
  for (i = 1; i < 5; i++)
    print "step", 500 * i, "| loss", 1 / i + x + sin(seed + x) / 99
}'
"""
CONFIG = """command = "sh fit.sh {eps} {seed}"
metric = "loss"
metrics = "output"
fields = { eps = 0.0 }
"""
PAPER = """# A sweep

## Abstract

{claim:2/c_vs_a}.

## Results

![The pilot.](sweep-p1)

![Training.](curves-p2)

![The effect.](effects-p2)
"""


def call(tool, **args):
    return lambda view: Action(tool, args)


def make_rules(config):
    values = {"a": 0.0, "b": 0.01, "c": 0.3}
    arms = [
        {"name": name, "config": config, "overrides": {"eps": eps}}
        for name, eps in values.items()
    ]
    plan = {"metric": "loss", "direction": "lower"}
    test = [{"name": "c_vs_a", "weights": {"c": 1, "a": -1}}]
    checklist = dict.fromkeys(scripted.CHECKED, True)
    steps = {
        "experiment": [
            call("propose_plan", **plan, arms=arms, seeds=[8, 9], stage="pilot"),
            call("run_plan", plan=1),
            call(
                "propose_plan",
                **plan,
                arms=arms[::2],
                seeds=[2, 3, 4],
                comparisons=test,
            ),
            call("run_plan", plan=2),
        ],
        "curator": [call("compute_facts"), call("list_facts"), call("make_figures")],
        "writer": [
            call("check_gates"),
            call("facts"),
            call("paper", markdown=f"{PAPER}\nWe follow Guo et al. (2017)."),
            call("paper", markdown=PAPER),
            call("draft_section", section="method", place=True),
            call("look"),
            call("compile_paper"),
        ],
        "reviewer": [
            call("read", path="paper/paper.pdf"),
            call("verify"),
            call("record_review", checklist=checklist, blockers=[]),
        ],
    }
    rules = {agent: scripted.sequential_rule(*calls) for agent, calls in steps.items()}
    return rules | {"manager": scripted.manager}


def test_verify_has_the_hashes_that_the_model_lacks(tmp_path):
    with study(tmp_path) as context:
        paths = "figures/a.svg", "paper/fonts/0.otf"
        refs = [context.workspace.write_text(path, "one") for path in paths]
        (shown,) = rendered.withhold_hashes(context, refs)
    assert (shown.id, shown.sha256) == ("figures/a.svg", None)
    (tmp_path / "figures/a.svg").write_text("two")
    assert "figures/a.svg was changed" in verify(tmp_path).findings[0]


def test_denied_plan_is_no_result_unless_it_had_started(tmp_path):
    with study(tmp_path) as context:
        for n in 1, 2, 3:
            context.record("plan", n=n)
        context.start_run("a", plan=2)
        for target in "plan-1", "plan-2":
            context.record(
                "human", message=target, command="deny", text="", target=target
            )
        assert history.find_denied_plans(context.events()) == {1}


def test_footer_names_every_model():
    models = {"manager": ["rule", "x:a"], "writer": ["x:b"]}
    footer = build_pdf.authorship_footer({"protocol": 4, "agent_models": models})
    assert footer.startswith(
        "Led by fixed rules and the language model x:a, with the language model x:b "
    )


@pytest.mark.slow
def test_study_replays_with_other_renderers_and_rounding(tmp_path, monkeypatch):
    project = repository(tmp_path / "project", {"fit.sh": PROGRAM, "fit.toml": CONFIG})
    config = str(project / "fit.toml")
    first = tmp_path / "first"
    with fake_server(policy_handler(make_policy(make_rules(config)))) as (url, _):
        model = research.ModelOptions(MODEL, url, window=200_000, images="no")
        options = {"configs": [config], "parallel": 2}
        assert research.run("Which eps?", first, model=model, options=options).code == 0
    ends = [e.data for e in events_of(first) if e.kind == "tool_end"]
    assert {end["status"] for end in ends} == {"ok"}
    results = {end["tool"]: end["result"] for end in reversed(ends)}
    assert "sweep-p1" in results["make_figures"]["figures"]
    assert "'Guo et al. (2017)' is typed" in results["paper"]["problems"][0]
    assert "\na,2000,3," in (first / "figures/curves-p2.csv").read_text()
    text = text_of(first / "paper/paper.pdf")
    assert "by the language model openai:small-" in text and "same data" not in text

    decide = hypothesis_tests.decide

    def decide_on_another_cpu(*args, **kwargs):
        verdicts = decide(*args, **kwargs).items()
        return {k: dataclasses.replace(v, low=v.low * (1 + 1e-14)) for k, v in verdicts}

    monkeypatch.setattr(hypothesis_tests, "decide", decide_on_another_cpu)
    assert_verifies(first)
    draw = figures.draw
    monkeypatch.setattr(figures, "draw", lambda *args: draw(*args) + b"\n")
    smaller = render._PREAMBLE.replace("top: 2.4cm", "top: 16cm")
    monkeypatch.setattr(render, "_PREAMBLE", smaller)
    monkeypatch.setattr(build_pdf, "tool_versions", lambda: {"typst": "99"})
    monkeypatch.setenv("PATH", str(tmp_path))  # without TeX
    second = tmp_path / "second"
    assert research.replay(first, second).code == 0
    assert_verifies(second)
    for path in "facts/ledger.json", "figures/sweep-p1.svg", "paper/paper.pdf":
        assert (first / path).read_bytes() != (second / path).read_bytes()
