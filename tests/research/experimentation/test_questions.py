"""Tests that the rules read a question correctly or reject it."""

import json
import random

import pytest

from jaxlab.commands import research
from jaxlab.research.ideation import cost_estimate, next_plan, question_parser
from jaxlab.research.types import NeedsHuman, ToolError
from tests.research.support.study import study

FIELDS = dict(
    steps=800, batch=8, length=128, accumulate=1, layers=4, width=192, heads=2
)
FIELDS |= dict(lr=0.005, warmup=40, weight_decay=0.1, b2=0.95, qk_norm=False, experts=0)
FIELDS |= dict(schedule="cosine", activation="swiglu", dtype="float32", tokenizer="a")
REPLICATED = dict(replica=8, inner_steps=6, momentum=0.6, wire="int8")


@pytest.fixture(scope="module")
def configs(tmp_path_factory):
    """Programs with the names and fields of shipped configs; they resolve at once."""
    folder, paths = tmp_path_factory.mktemp("configs"), []
    for name in ("tiny", "dp", "noloco", "diloco"):
        fields = FIELDS | (REPLICATED if "loco" in name else {})
        lines = [f"{k} = {json.dumps(v)}" for k, v in fields.items()]
        paths.append(folder / f"gpt_{name}.toml")
        header = 'command = "true"\nmetric = "loss"\n[fields]\n'
        paths[-1].write_text(header + "\n".join(lines))
    return [str(path) for path in paths]


@pytest.fixture
def read(tmp_path, configs):
    def read_question(question, **options):
        folder = tmp_path / str(len([*tmp_path.iterdir()]))
        with study(folder, question, configs=configs, **options) as context:
            return question_parser.parse_question(context)

    return read_question


READ = """
Does lr=0.01 beat lr=0.02 for gpt_dp.toml? | lr=0.01; lr=0.02
compare gpt_tiny with lr=1e-3 and gpt_dp with lr=3e-3 | lr=0.001; lr=0.003
compare gpt_tiny with lr=1e-3 and batch=4, dp, and gpt_noloco at H=2 | lr=0.001 batch=4; ; inner_steps=2
compare gpt_tiny with lr=1e-3 with dp | lr=0.001;
compare gpt_tiny vs dp with steps=9, batch=2 | steps=9 batch=2; steps=9 batch=2
does gpt_tiny with tokenizer=bpe:512 match gpt_tiny | tokenizer=bpe:512;
sweep width over 64,128,256 of gpt_tiny | width=64; width=128; width=256
"""  # noqa: E501

REJECTED = """
What learning rate should I use? | cannot read
Does warm-up matter for gpt_dp? | cannot read
Is bf16 as good as f32? | names no config
Does gpt_noloco beat gpt_dp with a batch of 16? | cannot read
Does gpt_noloco match gpt_diloco on wikitext? | cannot read
Does gpt_noloco match gpt_diloco by accuracy? | cannot read
Does gpt_noloco match gpt_diloco within 2%? | cannot read
Does gpt_noloco match gpt_diloco within 500 steps? | cannot read
Does lr=1e-3 help with batch=16? | cannot read
Does llama with lr=0.1 beat gpt_tiny? | names no config
Does lr=1e-3 beat 3e-3? | cannot read
Does gpt_tiny with steps=2,000 match gpt_tiny? | cannot read
compare lr=0.01 and lr=0.02 | cannot read
compare gpt_tiny with lr=0.01 and lr=0.02 | each field once
compare gpt_tiny and gpt_dp for 100 steps | 100 steps
ablate warmup=0 and clipping of gpt_tiny | cannot read the settings
sweep steps over 1,000, 2,000 of gpt_tiny | cannot read the values
"""


def rows(table):
    return [line.split(" | ") for line in table.strip().splitlines()]


@pytest.mark.slow
def test_questions_are_read_correctly(read):
    wrong = {}
    for question, expected in rows(READ):
        try:
            arms = [arm["overrides"] for arm in read(question)["arms"]]
        except ToolError as error:
            wrong[question] = str(error)
            continue
        settings = [[f"{k}={v}" for k, v in arm.items()] for arm in arms]
        if settings != [arm.split() for arm in expected.split(";")]:
            wrong[question] = settings
    assert not wrong


@pytest.mark.slow
def test_questions_with_something_left_over_are_rejected(read):
    wrong = {}
    for question, reason in rows(REJECTED):
        try:
            wrong[question] = read(question)["read_as"]
        except ToolError as error:
            if reason not in str(error):
                wrong[question] = str(error)
    assert not wrong


def test_modifiers_apply_to_forms_and_options(read):
    assert read("Is dp as good as gpt_tiny within 0.02?")["min_effect"] == 0.02
    assert read("Alike within 0.02?", compare=["dp", "gpt_tiny"])["min_effect"] == 0.02
    with pytest.raises(ToolError, match="has lr=0.5, but no arm"):
        read("Does dp with lr=0.5 win?", compare=["dp", "gpt_tiny"])
    with pytest.raises(ToolError, match="one config"):
        read("?", compare=["dp", "gpt_tiny"], sweep=["lr=0.1,0.2"])


@pytest.mark.slow
def test_each_setting_of_a_comparison_reaches_its_arm(read):
    rng = random.Random(0)
    for _ in range(30):
        names = rng.sample(["gpt_tiny", "dp", "gpt_noloco"], rng.randint(2, 3))
        wanted, words = [], []
        for i, name in enumerate(names):
            fields = rng.sample(["batch", "steps", "warmup"], rng.randint(i == 0, 2))
            wanted.append({field: rng.randint(1, 999) for field in fields})
            settings = [f"{k}={v}" for k, v in wanted[-1].items()]
            own = rng.choice([", ", " and "]).join(settings)
            words.append(f"{name} with {own}" if own else name)
        question = "compare " + rng.choice([", ", " and ", " vs "]).join(words)
        assert [arm["overrides"] for arm in read(question)["arms"]] == wanted, question


def test_begun_study_keeps_the_form_to_which_its_question_was_rewritten(
    tmp_path, configs
):
    with study(tmp_path, "Does a batch of 16 help?", configs=configs) as context:
        result = {"read_as": "does gpt_tiny with batch=16 match gpt_tiny"}
        context.record("tool_end", result=result)
        arms = question_parser.parse_question(context)["arms"]
    assert [arm["overrides"] for arm in arms] == [{"batch": 16}, {}]


@pytest.mark.parametrize(
    "message",
    [
        "also try lr=0.1 and lr=0.2",
        "also try lr=0.1 for 300 steps",
        "also compare gpt_dp with lr=0.1",
        "drop gpt_dp and gpt_tiny",
    ],
)
def test_request_is_not_followed_in_part(tmp_path, configs, message):
    with study(
        tmp_path, "compare dp, gpt_noloco, gpt_tiny", configs=configs
    ) as context:
        next_plan.follow_up(context, register_plan=True)
        assert next_plan.follow_up(context, f"m1: {message}")["next"] == "none"
        assert next_plan.follow_up(context, "m2: also try lr=0.1.")["next"] == "amend"


def test_dry_run_prints_the_plan(tmp_path, configs, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    research.main(["run", f"sweep lr over 0.1, 0.2, 0.3 of {configs[0]}", "--dry-run"])
    plan = json.loads(capsys.readouterr().out)
    assert len(plan["arms"]) == 3 and "runs" in plan["takes"]
    with pytest.raises(NeedsHuman, match="(?s)cannot read.*sweep FIELD over"):
        research.main(["run", f"Does warm-up help {configs[0]}?", "--dry-run"])
    assert not list(tmp_path.iterdir())


def test_wall_budget_counts_the_runs_that_run_at_once(tmp_path, monkeypatch):
    """80 % of 1,000 s on 4 of 8 cores allow 8 seeds of two arms that take 190 s."""
    monkeypatch.setattr("os.cpu_count", lambda: 8)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    budget = {"budget": {"wall": 1000}}
    with study(tmp_path, parallel=None, settings=budget) as context:
        workspace = context.workspace
        workspace.write_json("runs/a/result.json", {"status": "done", "seconds": 190.0})
        workspace.write_json("runs/a/work/result.json", {"loss": 1})  # a program's own
        assert cost_estimate.run_seconds(context) == 190
        assert next_plan._max_seeds(context, 2, {"runs": {"a": ["a"]}}) == 8


@pytest.mark.parametrize(("lines", "printed"), [(0, 0), (2, 2), (9, 3)])
def test_log_prints_the_last_lines(tmp_path, capsys, lines, printed):
    with study(tmp_path) as context:
        for run in "abc":
            context.start_run(run)
    research.main(["log", str(tmp_path), "--lines", str(lines)])
    assert len(capsys.readouterr().out.splitlines()) == printed
