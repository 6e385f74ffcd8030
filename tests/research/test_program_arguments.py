"""Tests that programs get their fields in the form that they expect, and as text."""

import json
import random
import sys
from pathlib import Path

import pytest

from jaxlab.commands import research as command
from jaxlab.errors import UserError
from jaxlab.research import verbs
from jaxlab.research.experimentation import (
    by_hand,
    overridden_edits,
    program_commands,
)
from jaxlab.research.experimentation.program_schema import load_program
from jaxlab.research.types import Arm, ToolError
from tests.research.support.projects import (
    describe_program,
    shell,
)

needs_research = pytest.mark.requires("scipy", "matplotlib", "typst")


def resolve(folder, toml, script="", is_trusted=True, **overrides):
    (folder / "fit.py").write_text(script)
    (path := folder / "fit.toml").write_text(toml)
    return program_commands.resolve_program_arm(
        load_program(path), Arm("a", str(path), overrides), is_trusted
    )


def list_arguments(resolved):
    """Returns the arguments behind the script of a run with the seed 7."""
    config = resolved["config"] | {"seed": 7}
    launch = program_commands.program_launch_spec(resolved["program"], config, Path())
    return launch["command"][2:]


@pytest.mark.parametrize(
    ("declaration", "on", "off"),
    [
        ('p.add_argument("-a", "--aug", action="store_true")', ["--aug"], []),
        (
            'p.add_argument("--aug", action=argparse.BooleanOptionalAction)',
            ["--aug"],
            ["--no-aug"],
        ),
        ('p.add_argument("--aug", type=bool)', ["--aug", "true"], ["--aug", ""]),
        (
            'p.add_argument("--aug", type=to_bool)',
            ["--aug", "true"],
            ["--aug", "false"],
        ),
        ('click.option("--aug", is_flag=True)', ["--aug"], []),
        ('click.option("--aug/--plain")', ["--aug"], ["--plain"]),
        ('flags.DEFINE_bool("aug", False, "")', ["--aug"], ["--noaug"]),
        ("aug = (", ["--aug", "true"], ["--aug", "false"]),
    ],
)
def test_on_off_flags_follow_their_declaration(tmp_path, declaration, on, off):
    (tmp_path / "another.py").write_text(
        'p.add_argument("--augment", action="store_true")'
    )
    toml = describe_program("python fit.py", "seed = false", "fields.aug = false")
    assert list_arguments(resolve(tmp_path, toml, declaration)) == off
    assert list_arguments(resolve(tmp_path, toml, declaration, aug=True)) == on


def test_switches_override_the_declaration_and_fill_placeholders(tmp_path):
    lines = 'switches.aug = { on = "-a 1", off = "--plain" }', "fields.aug = true"
    toml = describe_program("python fit.py {aug} last", *lines)
    assert list_arguments(resolve(tmp_path, toml)) == ["-a", "1", "last", "--seed", "7"]
    assert list_arguments(resolve(tmp_path, toml, aug=False))[0] == "--plain"


def test_hydra_overrides_keep_their_dots_and_interpolations(tmp_path):
    toml = describe_program(
        "python fit.py dir=${paths.root}/x",
        'flags = "{name}={value}"',
        "[fields]",
        "model.optimizer.lr = 1e-5",
        '"+trainer.fast" = true',
        '"model/net" = "small"',
    )
    resolved = resolve(tmp_path, toml, **{"model/net": "[64, 32]"})
    assert list_arguments(resolved) == [
        "dir=${paths.root}/x",
        "model.optimizer.lr=1e-05",
        "+trainer.fast=true",
        "model/net=[64, 32]",
        "seed=7",
    ]


def test_a_value_that_looks_like_a_flag_is_attached_to_its_own(tmp_path):
    toml = describe_program("python fit.py", "seed = false", "fields.x = -1")
    assert list_arguments(resolve(tmp_path, toml)) == ["--x", "-1"]
    assert list_arguments(resolve(tmp_path, toml, x=-1e-5)) == ["--x=-1e-05"]


@pytest.mark.slow
def test_any_text_reaches_a_run_and_its_command_line_unchanged(tmp_path):
    rng = random.Random(0)
    script = "import json, sys\nprint(json.dumps(sys.argv[1:]))"
    toml = describe_program(f"{sys.executable} fit.py a={{text}}", 'fields.text = ""')
    pieces = [*"/ '\"$`;|&*\\\n#é", "{seed}", "$(touch x)", "org/model"]
    for _ in range(15):
        text = "".join(rng.choices(pieces, k=rng.randint(0, 6)))
        resolved = resolve(tmp_path, toml, script, text=text)
        expected = [f"a={text}", "--seed", "7"]
        assert list_arguments(resolved) == expected
        (line,) = by_hand.format_program(resolved, tmp_path, "7")
        assert json.loads(shell(f"cd {tmp_path} && {line}")) == expected
    assert not (tmp_path / "x").exists()


@pytest.mark.parametrize(
    ("line", "value", "is_trusted", "is_valid"),
    [
        ("python fit.py", "org/model", False, True),
        ("python fit.py", "/etc/passwd", False, False),
        ("python fit.py", "a/../../b", False, False),
        ("python fit.py", "a b", False, False),
        ("sh -c 'python fit.py {text}'", "org/model", True, True),
        ("sh -c 'python fit.py {text}'", "a; b", True, False),
        ("bash -ec {text}", "$(a)", True, False),
    ],
)
def test_text_reaches_no_shell_and_a_model_names_no_outside_path(
    tmp_path, line, value, is_trusted, is_valid
):
    toml = describe_program(line, 'fields.text = ""')
    if is_valid:
        assert (
            resolve(tmp_path, toml, "", is_trusted, text=value)["config"]["text"]
            == value
        )
    else:
        with pytest.raises(ToolError, match="cannot be"):
            resolve(tmp_path, toml, "", is_trusted, text=value)


@pytest.mark.parametrize(
    ("lines", "complaint"),
    [
        (["a.py && b.py"], "no shell runs"),
        (["a.py", 'flags = "--x"'], "flags is a form"),
        (["a.py", 'switches.x.on = "-x"'], "add x = false"),
        (["a.py", 'switches.x = "-x"', "fields.x = true"], "write x = "),
        (["a.py", "[fields]", "seed = false"], "move it above"),
    ],
)
def test_unusable_arguments_are_rejected_with_a_remedy(tmp_path, lines, complaint):
    with pytest.raises(ToolError, match=complaint):
        resolve(tmp_path, describe_program(*lines))


@pytest.mark.parametrize(
    ("line", "is_default"),
    [
        ("+  batch_size: 32", True),
        ("+    config.batch_size = 32", True),
        ('+  "batch_size": 32,', True),
        ("+    batch_size: int = 32", True),
        ('+p.add_argument("--batch-size", type=int, default=32)', True),
        ('+flags.DEFINE_integer("batch_size", 32, "")', True),
        ("-  batch_size: 32", False),
        ("+  eval_batch_size: 32", False),
        ("+    batch_size = args.batch_size * 2", False),
        ("+    loader = Loader(data, batch_size=config.batch_size)", False),
    ],
)
def test_an_edited_default_is_recognized(line, is_default):
    files = overridden_edits.find_overridden(["data.batch_size"], [("a", line)])
    assert bool(files) == is_default


@pytest.mark.slow
@needs_research
def test_a_program_without_a_seed_gets_typed_text_from_the_command(
    make_project, capsys
):
    script = """import argparse
parser = argparse.ArgumentParser()
parser.add_argument("--name")
parser.add_argument("--" + "short", action="store_true")
arguments = parser.parse_args()
print("loss=", len(arguments.name) - arguments.short)
"""
    toml = describe_program("PYTHON fit.py", "[fields]", 'name = "a"', "short = false")
    study = str(make_project({"fit.py": script, "fit.toml": toml}))
    for remedy in ("seed = false", 'switches.short = { on = "--short" }'):
        with pytest.raises(UserError, match=f"add {remedy}"):
            verbs.open(study, "fit.toml")
        Path("fit.toml").write_text(f"{remedy}\n{Path('fit.toml').read_text()}")
    command.main(["open", study, "fit.toml", "--set", "name=1e-003"])
    assert json.loads(capsys.readouterr().out)["baseline"]["score"] == 6
    command.main(["try", study, "Shorter.", "--set", "name=007", "short=true"])
    assert json.loads(capsys.readouterr().out)["candidate"]["score"] == 2
    assert "seed" not in Path(verbs.apply(study)["script"]).read_text()


@pytest.mark.slow
@needs_research
def test_a_claim_names_no_seeds_that_a_program_did_not_get(make_project):
    script = """import json, sys
x = float(sys.argv[2])
rows = [{"group": i // 2, "loss": x + i % 3} for i in range(30)]
json.dump(rows, open("r.json", "w"))
print("loss=", x + 1)
"""
    lines = "seed = false", 'rows = "r.json"', "fields.x = 2"
    toml = describe_program("PYTHON fit.py", *lines)
    study = make_project({"fit.py": script, "fit.toml": toml})
    verbs.open(study, "fit.toml")
    verbs.try_(study, "A lower x.", {"x": 1})
    assert verbs.confirm(study, seeds=2)["data"].startswith("on repeated runs")
    (claim,) = verbs.facts(study)["claims"].values()
    assert "2 repeated runs and 30 evaluation samples in 15 groups" in claim
    assert "seed" not in claim
