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
Is a cosine schedule better than a constant learning rate for gpt_tiny? | schedule=cosine; schedule=constant
Which of cosine, constant and wsd is the best schedule? | schedule=cosine; schedule=constant; schedule=wsd
What's the best activation? | activation=swiglu; activation=gelu; activation=geglu
Is SwiGLU really worth it compared to GELU? | activation=swiglu; activation=gelu
Does a GELU activation help? | activation=gelu;
Is bf16 as good as f32? | dtype=bfloat16; dtype=float32
Is half precision as good as full precision? | dtype=bfloat16; dtype=float32
Is int8 on the wire as good as float32? | wire=int8; wire=float32
What learning rate should I use with batch=32? | batch=32 lr=0.0017; batch=32 lr=0.005; batch=32 lr=0.015
Is my learning rate of 6e-4 too high? | lr=0.0006; lr=0.0002
Should I use a batch size of 8 or 16? | batch=8; batch=16
Is a batch of 4, 8 or 16 best? | batch=4; batch=8; batch=16
Does warm-up matter for gpt_dp? | warmup=40; warmup=0
Is weight decay pulling its weight? | weight_decay=0.1; weight_decay=0
How many warm-up steps do I need? | warmup=10; warmup=40; warmup=160
Do 100 steps of warm-up help? | warmup=100; warmup=0
Is a warm-up of 100 steps better than 10 steps? | warmup=100; warmup=10
Is a context of 256 tokens better than 128? | length=256; length=128
Are 8 layers better than 4 layers? | layers=8; layers=4
Is beta2 of 0.99 better than 0.95? | b2=0.99; b2=0.95
Can I double the batch if I double the learning rate? | lr=0.01 batch=16;
Does doubling the batch size and the learning rate hurt? | lr=0.01 batch=16;
Does halving the batch from 8 to 4 hurt? | batch=4;
does qk norm make training more stable at high learning rates | qk_norm=True lr=0.015; qk_norm=False lr=0.015
how many steps between exchanges can I afford with noloco | inner_steps=6; inner_steps=12; inner_steps=24; inner_steps=48
How does loss scale with model width from 64 to 256? | width=64; width=128; width=256
Does NoLoCo lose anything against data parallel? | ;
Does NoLoCo still keep up with DiLoCo with 8 replicas? | ;
Is the loss the same with batch=16 and with batch=1 and accumulate=16? | batch=16; batch=16 accumulate=16
Does gpt_tiny with batch=32 give more throughput than with batch=16? | batch=32; batch=16
Is cosine better than constant as the learning-rate schedule? | schedule=cosine; schedule=constant
Is 3e-4 a better learning rate than 1e-3? | lr=0.0003; lr=0.001
Does adding warm-up help or hurt? | warmup=40; warmup=0
What happens to gpt_tiny's loss with no weight decay? | weight_decay=0.1; weight_decay=0
What if I turn warm-up off? | warmup=40; warmup=0
How much do we lose without warm-up? | warmup=40; warmup=0
What if we don't use weight decay? | weight_decay=0.1; weight_decay=0
What does leaving the warm-up out cost? | warmup=40; warmup=0
How large can the batch be without hurting? | batch=8; batch=16; batch=32; batch=64
Does weight_decay=0 hurt? | weight_decay=0;
Does lr=0.01 beat lr=0.02 for gpt_dp.toml? | lr=0.01; lr=0.02
compare gpt_tiny with lr=1e-3 and gpt_dp with lr=3e-3 | lr=0.001; lr=0.003
compare gpt_tiny with lr=1e-3 and batch=4, dp, and noloco at H=2 | lr=0.001 batch=4; ; inner_steps=2
compare gpt_tiny with lr=1e-3 with dp | lr=0.001;
compare gpt_tiny vs dp with steps=9, batch=2 | steps=9 batch=2; steps=9 batch=2
does gpt_tiny with tokenizer=bpe:512 match gpt_tiny | tokenizer=bpe:512;
sweep width over 64,128,256 of gpt_tiny | width=64; width=128; width=256
"""  # noqa: E501

REJECTED = """
Does halving the batch size and doubling the learning rate hurt? | doubling
Does doubling the batch at the same learning rate help? | doubling
Does warm-up matter with half the data? | half
What happens with no activation? | no
What happens without attention heads? | without
Is a weight decay of 0.1, 0.01 or none best? | none
Does warm-up help without decay? | without decay
What if I triple the learning rate? | triple
Does a longer warm-up help? | longer warmup
Would training for 2,000 steps with a learning rate of 3e-4 help? | 2,000
Does warm-up help when training for 2000 steps? | 2000 steps
Does warm-up help in a 2000-step run? | 2000
Does a warm-up of 10% of the steps help? | %
Does a batch of 16 help after 3 epochs? | 3 epochs
Is a batch of 4096 tokens better? | 4096 tokens
Does a learning rate of 3e-4 help with 4 workers? | 4 workers
Does warm-up of 1k steps help? | 1k
Does weight decay help GPT-2? | gpt-2
Does weight decay matter for larger models? | larger models
Does warm-up make it converge faster? | converge faster
Does ReLU work as well as GELU as the activation? | relu
Is Mish a good activation? | mish
Which is best: linear, cosine or constant? | linear
Is bf16 as good as f32 or fp8? | fp8
Is bf16 as good as f32 with weight decay? | weight decay
Does NoLoCo still keep up with DiLoCo with 4 replicas? | 4 replicas
Does NoLoCo keep up with DiLoCo with four replicas? | four
Does NoLoCo beat DiLoCo if momentum is off? | momentum
Does NoLoCo beat DiLoCo with a batch of 16? | diloco
Does gpt_noloco beat gpt_dp with a batch of 16? | gpt_dp
Does gpt_noloco match gpt_diloco on wikitext? | wikitext
Does gpt_noloco match gpt_diloco by accuracy? | accuracy
Does gpt_noloco match gpt_diloco within 2%? | %
Does gpt_noloco match gpt_diloco within 500 steps? | 500 steps
Is Muon better than Lion at a learning rate of 0.02? | lion
Does warm-up matter for llama? | llama
Does lr=1e-3 help with batch=16? | batch=16
Does llama with lr=0.1 beat gpt_tiny? | llama
Does dropout help more than weight decay? | dropout
Does lr=1e-3 beat 3e-3? | 3e-3
Does gpt_tiny with steps=2,000 match gpt_tiny? | 2,000
compare lr=0.01 and lr=0.02 | lr=0.01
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
            if reason not in str(error).partition("' in ")[0]:
                wrong[question] = str(error)
    assert not wrong


def test_rejection_offers_a_form_that_is_read(read):
    with pytest.raises(ToolError, match="with each setting as FIELD=VALUE") as error:
        read("Does NoLoCo still keep up with DiLoCo with 4 replicas?")
    form = str(error.value).split("'")[-2]
    arms = read(f"{form} with replica=4")["arms"]
    assert [arm["overrides"] for arm in arms] == [{"replica": 4}] * 2


def test_modifiers_apply_to_free_text_and_options(read):
    assert read("Is bf16 as good as f32 within 0.02?")["min_effect"] == 0.02
    assert read("Alike within 0.02?", compare=["dp", "gpt_tiny"])["min_effect"] == 0.02
    with pytest.raises(ToolError, match="has lr=0.5, but no arm"):
        read("Does dp with lr=0.5 win?", compare=["dp", "gpt_tiny"])
    with pytest.raises(ToolError, match="one config"):
        read("?", compare=["dp", "gpt_tiny"], sweep=["lr=0.1,0.2"])


@pytest.mark.slow
def test_each_setting_of_a_comparison_reaches_its_arm(read):
    rng = random.Random(0)
    for _ in range(30):
        names = rng.sample(["gpt_tiny", "dp", "noloco"], rng.randint(2, 3))
        wanted, words = [], []
        for i, name in enumerate(names):
            fields = rng.sample(["batch", "steps", "warmup"], rng.randint(i == 0, 2))
            wanted.append({field: rng.randint(1, 999) for field in fields})
            settings = [f"{k}={v}" for k, v in wanted[-1].items()]
            own = rng.choice([", ", " and "]).join(settings)
            words.append(f"{name} with {own}" if own else name)
        question = "compare " + rng.choice([", ", " and ", " vs "]).join(words)
        assert [arm["overrides"] for arm in read(question)["arms"]] == wanted, question


@pytest.mark.parametrize(
    "protocol, question, kind",
    [
        (1, "Does a batch of 16 help after 3 epochs?", "compare"),
        (2, "What happens with no weight decay?", "sweep"),
    ],
)
def test_begun_study_of_an_earlier_release_keeps_its_reading(
    tmp_path, configs, protocol, question, kind
):
    with study(tmp_path, question, configs=configs, protocol=protocol) as context:
        context.record("plan", n=1)
        assert question_parser.parse_question(context)["kind"] == kind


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
    with study(tmp_path, "compare dp, noloco, gpt_tiny", configs=configs) as context:
        next_plan.follow_up(context, register_plan=True)
        assert next_plan.follow_up(context, f"m1: {message}")["next"] == "none"
        assert next_plan.follow_up(context, "m2: also try lr=0.1.")["next"] == "amend"


def test_dry_run_prints_the_plan(tmp_path, configs, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    research.main(["run", f"What learning rate suits {configs[0]}?", "--dry-run"])
    plan = json.loads(capsys.readouterr().out)
    assert plan["read_as"] == "sweep lr over 0.0017, 0.005, 0.015 of gpt_tiny"
    assert len(plan["arms"]) == 3 and "runs" in plan["takes"]
    with pytest.raises(NeedsHuman, match="cannot account for '3 epochs'"):
        question = f"Does warm-up help {configs[0]} after 3 epochs?"
        research.main(["run", question, "--dry-run"])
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
