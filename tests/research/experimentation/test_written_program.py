"""Agents write a program and add a setting to it, and the user takes the winner."""

import subprocess
import sys
from pathlib import Path

import pytest

from jaxlab.research import improvement, winner
from jaxlab.research.experimentation import added_settings, preregistration, runner
from jaxlab.research.experimentation.code_tools import propose_patch, read_code
from jaxlab.research.experimentation.program_schema import load_program
from jaxlab.research.experimentation.written_program import CONFIG, write_program
from jaxlab.research.patching import sandbox
from jaxlab.research.statistics import analysis
from jaxlab.research.types import ToolError
from jaxlab.research.writeup import figures
from tests.research.support.study import study
from tests.research.support.written import PROGRAM

UNAVAILABLE = sandbox.check()
pytestmark = pytest.mark.skipif(
    bool(UNAVAILABLE), reason=f"no sandbox here: {UNAVAILABLE}"
)

GAIN = {"file": "train.py", "old": "guess = ", "new": 'guess = flags["--gain"] * '}


@pytest.fixture
def context(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")
    with study(tmp_path / "idea", allow_code=True) as context:
        write_program(context, **PROGRAM)
        yield context


def run_arms(context, config=CONFIG, metric="loss", **overrides):
    """Runs a pilot, and returns each arm's score with seed 0, and the failures."""
    arms = [{"name": k, "config": config, "overrides": v} for k, v in overrides.items()]
    number = preregistration.propose_plan(
        context, metric, "lower", arms, [0, 1], stage="pilot"
    ).value["plan"]
    failures = runner.run_plan(context, number).value.get("went_wrong", {})
    plan = preregistration.read_plan(context.workspace, number)
    scores = analysis.metric_by_arm(context.workspace, plan)
    return {arm: values[0] for arm, values in scores.items()} | failures


def patch(context, *edits, **arguments):
    result = propose_patch(context, "Changes the guess.", [], [*edits], **arguments)
    return result.value["patch"]


def test_scorer_can_be_corrected_until_two_arms_have_a_score(context):
    assert run_arms(context, a={}) == {"a": 9}
    write_program(context, **PROGRAM | {"task": 'TARGETS = {"valid": 5}'})
    assert run_arms(context, b={"x": 2}) == {"b": 3}
    assert run_arms(context, a={}) == {"a": 4}  # not the first version's run
    with pytest.raises(ToolError, match="frozen"):
        write_program(context, **PROGRAM)
    for name, old in ("score.py", "abs"), ("task.py", "5"), ("program.toml", "lower"):
        with pytest.raises(ToolError, match="a patch may not change it"):
            patch(context, {"file": name, "old": old, "new": "0"})


@pytest.mark.parametrize("script", ["train", "score"])
def test_both_scripts_run_in_the_sandbox(context, tmp_path, script):
    source = f"open({str(tmp_path / 'outside')!r}, 'w')\n{PROGRAM[script]}"
    write_program(context, **PROGRAM | {script: source})
    assert "PermissionError" in run_arms(context, a={})["a"]
    assert not (tmp_path / "outside").exists()


def test_patch_cannot_shadow_a_module_of_the_scorer(context):
    edit = {"file": "statistics.py", "old": "", "new": "def mean(x):\n    return 0\n"}
    assert run_arms(context, a={"patch": patch(context, edit)}) == {"a": 9}


@pytest.mark.parametrize(
    "change, error",
    [
        ({"train": "def"}, "train.py is no valid Python"),
        ({"score": "from train import model"}, "score.py imports train.py"),
        ({"metric": 'a"\ncwd = "/'}, "is no name"),
        ({"settings": {"seed": 1}}, "cannot be the name"),
        ({"settings": {"data": "/etc/passwd"}}, "one word"),
    ],
)
def test_invalid_program_leaves_the_earlier_one(context, change, error):
    with pytest.raises(ToolError, match=error):
        write_program(context, **PROGRAM | change)
    assert read_code(context, "train.py")["text"] == PROGRAM["train"].strip()


def test_added_setting_is_swept_and_the_best_arm_applied(context, tmp_path):
    with pytest.raises(ToolError, match="does not define its setting scale"):
        patch(context, GAIN, settings={"scale": 1})
    first = patch(context, GAIN, settings={"gain": 1})
    assert first != patch(context, GAIN)
    edit = {"file": "train.py", "old": "str(guess)", "new": "str(guess + 1)"}
    stacked = {"patch": patch(context, edit, parent=first)}
    with pytest.raises(ToolError, match="no field 'gain'"):
        run_arms(context, a={"gain": 2})
    assert run_arms(context, a=stacked, b=stacked | {"gain": 4}) == {"a": 8, "b": 5}

    result = winner.apply_try(context, None)
    assert (result["arm"], result["score"], result["confirmed"]) == ("b", 5, False)
    assert subprocess.check_output([result["script"]]) == b"loss: 5.0\n"
    folder = tmp_path / "idea-program"
    assert load_program(folder / "program.toml").fields == {"x": 1, "gain": 1}
    (folder / "train.py").write_text("mine")
    with pytest.raises(ToolError, match="has other contents"):
        winner.apply_try(context, None)
    assert (folder / "train.py").read_text() == "mine"


@pytest.mark.slow
def test_try_is_confirmed_on_the_test_split_and_applied(context):
    improvement.open_goal(context, CONFIG)
    with pytest.raises(ToolError, match="frozen"):
        write_program(context, **PROGRAM)
    gain = patch(context, GAIN, settings={"gain": 1})
    assert improvement.try_change(context, "Scale it.", {"gain": 3}, gain)["kept"]
    assert improvement.confirm(context, seeds=3)["confirmed"]
    result = winner.apply_try(context, None)
    assert 16 < result["score"] <= 17
    output = subprocess.check_output([result["script"]], text=True)
    assert output == f"loss: {result['score']}\n"


@pytest.mark.parametrize(
    "setting", [{"optimizer.lr": 1}, {"data.new": 1}, {"model.file": "x.py"}]
)
def test_trainers_new_field_is_a_number_of_the_model_or_optimizer(setting):
    config = {"optimizer": {"lr": 0.1}, "data": {}, "model": {}}
    with pytest.raises(ToolError):
        added_settings.add_to_config(config, setting)
    assert added_settings.add_to_config(config, {"model.a": 2})["model"] == {"a": 2}


@pytest.mark.slow
def test_field_that_a_patch_adds_reaches_jaxlabs_optimizer(tmp_path):
    last_field = '    resume"""\n\n    def learning_rate('
    argument = "optim.learning_rate(\n            self.lr"
    edits = [
        {
            "old": last_field,
            "new": last_field.replace("\n\n", "\n    gain: float = 1.0\n"),
        },
        {"old": argument, "new": f"{argument} * self.gain"},
    ]
    small = {
        "steps": 4,
        "model.layers": 1,
        "data.tokenizer": "bytes",
        "sample.tokens": 0,
    }
    small |= {"batch_size": 4, "seq_len": 32, "evaluate.batches": 2}
    with study(tmp_path, trainer=None, allow_code=True, parallel=1) as context:
        gain = propose_patch(
            context,
            "Scales the learning rate.",
            ["tests/test_imports.py::test_no_package_imports_from_a_higher_layer"],
            [edit | {"file": "jaxlab/optimizers.py"} for edit in edits],
            settings={"optimizer.gain": 1.0},
        ).value["patch"]
        improvement.open_goal(
            context, "gpt_tiny", settings=small | {"optimizer.lr": 0.01}
        )
        same_rate = {"optimizer.lr": 0.005, "optimizer.gain": 2.0}
        result = improvement.try_change(context, "The same rate.", same_rate, gain)
        assert result["difference"] == 0, result


def test_setting_that_a_patch_adds_is_plotted(context):
    gain = {"patch": patch(context, GAIN, settings={"gain": 1})}
    run_arms(context, a=gain | {"gain": 0}, b=gain, c=gain | {"gain": 2})
    header, rows = figures.figure_data(context.workspace, "sweep-p1")
    assert header == ("gain", "seed", "loss")
    assert rows[::2] == ((0, 0, 10), (1, 0, 9), (2, 0, 8))


def test_control_with_an_easier_task_never_wins(context):
    with pytest.raises(ToolError, match="names hint, which is not in settings"):
        patch(context, GAIN, settings={"gain": 1}, task_settings=["hint"])
    hint = patch(context, GAIN, settings={"gain": 1}, task_settings=["gain"])
    easy = {"patch": hint, "gain": 9}
    scores = run_arms(context, a={}, b={"patch": hint, "x": 2}, easy=easy)
    assert scores == {"a": 9, "b": 8, "easy": 1}
    result = winner.apply_try(context, None)
    assert result["arm"] == "b"
    assert "controls with another task did not compete: easy" in result["warnings"]

    run_arms(context, easy=easy)  # nor in a later plan of its own
    assert winner.apply_try(context, None)["arm"] == "b"
    improvement.open_goal(context, CONFIG)
    with pytest.raises(ToolError, match="gain changes the task"):
        improvement.try_change(context, "Make it easy.", {"gain": 9}, hint)
