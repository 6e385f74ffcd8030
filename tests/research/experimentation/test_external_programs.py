"""Tests external programs as experiments: TOML files, runs, metrics and papers."""

import json
import sys
from pathlib import Path

import pytest

from jaxlab.research.experimentation import (
    arms,
    preregistration,
    program_commands,
    program_schema,
    runner,
)
from jaxlab.research.experimentation.program_schema import load_program
from jaxlab.research.statistics import analysis
from jaxlab.research.types import Arm, ToolError
from tests.research.support.study import study

FIT = """
import json, random, sys, time
given = dict(zip(sys.argv[1::2], sys.argv[2::2]))
x, seed = float(given["--x"]), int(given["--seed"])
time.sleep(float(given.get("--seconds", 0)))
loss = (x - 2) ** 2 + 0.01 * random.Random(seed).gauss(0, 1)
if x < 0:
    sys.exit("x is below 0")
with open("metrics.json", "w") as file:
    json.dump({"loss": loss if x < 9 else float("nan"), "note": "fine"}, file)
"""
TOML = """
command = "PYTHON fit.py"
metric = "loss"
[fields]
x = 1
"""


def write_program(folder, text=TOML, name="fit.toml"):
    folder.mkdir(exist_ok=True)
    (folder / "fit.py").write_text(FIT)
    (folder / name).write_text(text.replace("PYTHON", sys.executable))
    return folder / name


def register_pilot(context, path, values, **options):
    arm_specs = [
        {"name": f"x={x}", "config": str(path), "overrides": {"x": x}} for x in values
    ]
    defaults = {
        "metric": "loss",
        "direction": "lower",
        "seeds": [1, 2],
        "stage": "pilot",
    }
    result = preregistration.propose_plan(context, arms=arm_specs, **defaults | options)
    return result.value["plan"]


def outcomes(context, plan):
    body = preregistration.read_plan(context.workspace, plan)
    return {
        arm: {
            (result["status"], result["reason"])
            for run in runs
            if (result := analysis.read_result(context.workspace, run))
        }
        for arm, runs in body["runs"].items()
    }


@pytest.mark.slow
def test_program_runs_report_status_and_reason(tmp_path):
    path = write_program(tmp_path / "mine")
    with study(tmp_path / "ws", configs=[str(path)]) as context:
        plan = register_pilot(context, path, [2, -1, 9])
        runner.run_plan(context, plan=plan)
        assert outcomes(context, plan) == {
            "x=2": {("done", "")},
            "x=-1": {("failed", "exit code 1: x is below 0")},
            "x=9": {("diverged", "its last loss is NaN")},
        }
        body = preregistration.read_plan(context.workspace, plan)
        assert abs(analysis.metric_by_arm(context.workspace, body)["x=2"]).max() < 0.1
        # The program's source is part of the run ids.
        (tmp_path / "mine/fit.py").write_text(FIT + "\n")
        assert arms.plan_code_hash(body) != body["code_hash"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("metrics", "metric", "reason"),
    [
        ("other.json", "loss", "it wrote no other.json"),
        ("metrics.json", "accuracy", "it wrote no 'accuracy'; it has loss"),
        ("output", "loss", "it wrote no 'loss', nor any other metric"),
    ],
)
def test_missing_metric_fails_the_run(tmp_path, metrics, metric, reason):
    text = TOML.replace('"loss"', f'"{metric}"\nmetrics = "{metrics}"')
    path = write_program(tmp_path / "mine", text)
    with study(tmp_path / "ws", configs=[str(path)]) as context:
        plan = register_pilot(context, path, [1, 2], metric=metric)
        runner.run_plan(context, plan=plan)
        assert outcomes(context, plan)["x=1"] == {("failed", reason)}


@pytest.mark.slow
def test_program_times_out(tmp_path):
    text = TOML + "seconds = 30\n[limits]\nwall = 0.2"
    path = write_program(tmp_path / "mine", text)
    with study(tmp_path / "ws", configs=[str(path)]) as context:
        plan = register_pilot(context, path, [1, 2])
        runner.run_plan(context, plan=plan)
        assert outcomes(context, plan)["x=1"] == {("timeout", "took more than 0.2 s")}


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("command = 3", "names no metric"),
        ("metric = 'a'", "names no command"),
        ("comand = 'x'", "did you mean 'command'"),
        (TOML + "seed = 1", "'seed' is no name"),
        ("metric = 'a'\ncommand = 'f {y}'", "the command has {y}"),
        ("metric = 'a'\ncommand = 'f'\nmetrics = 'a.txt'", "ends in .json"),
        ("metric = 'a'\ncommand = 'f'\ndirection = 'up'", "lower or higher"),
        ("metric = 'a'\ncommand = 'f'\nlimits = {wal = 3}", "limit wal"),
        ("metric = 'a'\ncommand = 'f \"'", "No closing quotation"),
        ("metric =", "cannot be read"),
        pytest.param("data = " + "[" * 9999, "nested|cannot be read", id="nested"),
        ("metric = 'a'\ncommand = 'f'\nholdout = 'f'", "other data"),
    ],
)
def test_invalid_toml_is_rejected(tmp_path, text, complaint):
    path = write_program(tmp_path, text)
    with pytest.raises(ToolError, match=complaint):
        program_commands.resolve_program_arm(load_program(path), Arm("a", str(path)))


@pytest.mark.parametrize(
    "overrides", [{"y": 1}, {"x": "one"}, {"x": True}, {"seed": 3}, {"name": "a; rm b"}]
)
def test_invalid_overrides_are_rejected(tmp_path, overrides):
    path = write_program(tmp_path, TOML + "name = 'a'")
    with pytest.raises(ToolError, match="arm a"):
        program_commands.resolve_program_arm(
            load_program(path), Arm("a", str(path), overrides)
        )


@pytest.mark.parametrize(
    "key", [*program_schema.Program.__annotations__, "limits.wall"]
)
def test_a_value_of_another_type_is_rejected_by_its_key(tmp_path, key):
    for value in ("true", "nan", "[[1]]", "[{a = 1}]", "2020-01-01"):
        if (key, value) == ("seed", "true"):
            continue  # the only key of this type
        table = {"command": "'f'", "metric": "'a'", key: value}
        path = write_program(tmp_path, "\n".join(map("=".join, table.items())))
        with pytest.raises(ToolError, match=key.removeprefix("limits.")):
            load_program(path)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32"])
def test_byte_order_marks_are_read(tmp_path, encoding):
    (path := tmp_path / "fit.toml").write_text(TOML, encoding, newline="\r\n")
    assert program_schema.is_program_file(path)
    assert load_program(path).fields == {"x": 1}


def test_placeholders_and_paths_are_substituted(tmp_path):
    (tmp_path / "data.csv").write_text("1")
    text = """
    command = ["run.sh", "x={x}", "--to={out}", "fit.py", "--on", "{on}"]
    metric = "loss"
    metrics = "output"
    fields = {x = 1.5, data = "data.csv", on = true}
    """
    path = write_program(tmp_path, text)
    resolved = program_commands.resolve_program_arm(
        load_program(path), Arm("a", str(path), {"x": 2})
    )
    config = resolved["config"] | {"seed": 7}
    launch = program_commands.program_launch_spec(
        resolved["program"], config, Path("/runs/1"), Path("/runs/1/work")
    )
    assert launch["command"] == [
        *("run.sh", "x=2", "--to=/runs/1/work", str(tmp_path / "fit.py"), "--on"),
        *("true", "--data", str(tmp_path / "data.csv"), "--seed", "7"),
    ]
    assert launch["reads"]["path"] == "/runs/1/stdout.log"


@pytest.mark.slow
@pytest.mark.campaign
def test_question_about_a_program_produces_a_paper(tmp_path, monkeypatch):
    """CI runs its twin, `test_study_own_program_ends_in_a_verified_paper`."""
    from jaxlab.research import study as studies
    from jaxlab.research.review import verify

    write_program(tmp_path / "mine", name="my_program.toml")
    monkeypatch.chdir(tmp_path / "mine")
    question = "does x=1 beat x=2 for my_program.toml?"
    options = {"parallel": 2, "seeds": 6}
    ending = studies.run(
        question, tmp_path / "ws", options=options, log_fn=lambda line: None
    )
    assert ending.code == 0, ending
    assert verify.verify(tmp_path / "ws").findings == ()
    plan = json.loads((tmp_path / "ws/plans/2.json").read_text())
    assert plan["metric"] == "loss"
    ledger = json.loads((tmp_path / "ws/facts/ledger.json").read_text())["facts"]
    verdicts = [f["value"] for f in ledger if f["id"].endswith(".found")]
    assert verdicts == ["higher"]
