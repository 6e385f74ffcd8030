"""A run is reused only if everything that it is given has the same contents."""

import shutil
from pathlib import Path

import pytest

from jaxlab.research import verbs
from jaxlab.research.experimentation import preregistration, project_code, runner
from jaxlab.research.experimentation.fingerprint import TRAINER
from jaxlab.research.types import ToolError
from tests.research.support.projects import (
    PYTHON,
    describe_program,
    score_by_hand,
)
from tests.research.support.study import study

FILES = {
    "fit/fit.py": "import model, sys\nprint('loss=', model.SCALE * int(sys.argv[2]))",
    "fit/fit.toml": describe_program(
        "PYTHON fit.py", 'files = ["fit.py"]', 'outputs = ["*.pt"]', "fields.x = 2"
    ),
    "fit/model.py": "SCALE = 1\n",
    ".gitignore": "local.py\n",
}


def edit(name):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    with open(name, "a") as file:
        file.write("SCALE = 3\n")


def register(context):
    arm = {"name": "a", "config": context.options["configs"][0], "overrides": {}}
    result = preregistration.propose_plan(
        context,
        metric="loss",
        direction="lower",
        arms=[arm],
        seeds=[1, 2],
        stage="pilot",
    )
    return preregistration.read_plan(context.workspace, result.value["plan"])["runs"]


@pytest.mark.parametrize("in_git", [True, False])
def test_any_given_file_changes_the_run_ids(make_project, in_git):
    make_project(FILES)
    given = ["fit/model.py", "fit/sizes.json"]
    if in_git:
        given += ["lib/layers.py", "lib/local.py"]
    else:
        shutil.rmtree(".git")
    configs = [str(Path("fit/fit.toml").resolve())]
    with study(Path("fit/first"), configs=configs) as context:
        runs = register(context)
    for name in ("nohup.out", "model.pt", "__pycache__/a.pyc", "first/notes.py"):
        edit(f"fit/{name}")
    with study(Path("fit/second"), configs=configs) as context:
        assert register(context) == runs
    for i, name in enumerate(given):
        edit(name)
        with study(Path(f"fit/study{i}"), configs=configs) as context:
            assert runs != (runs := register(context)), name
    if not in_git:  # there is no snapshot that the first plan could run
        with study(Path("fit/second"), configs=configs) as context:
            with pytest.raises(ToolError, match="the project of fit.toml"):
                runner.run_plan(context, 1)


@pytest.mark.parametrize("in_git", [True, False])
def test_modules_beside_a_config_are_its_code(make_project, in_git):
    make_project(FILES)
    if not in_git:
        shutil.rmtree(".git")
    arm = {"code": str(Path("fit/fit.py").resolve())}
    plan = {"trainer": str(TRAINER), "resolved": {"a": arm}}
    for name in ("fit/model.py", "fit/layers/mlp.py", "fit/local.py"):
        before = project_code.hash_projects(plan)
        edit(name)
        assert project_code.hash_projects(plan) != before, name


@pytest.mark.slow
def test_repeated_try_outside_git_runs_the_edited_code(make_project):
    workspace = make_project(FILES)
    shutil.rmtree(".git")
    verbs.open(workspace, "fit/fit.toml")
    verbs.try_(workspace, "Less", {"x": 1})
    edit("fit/model.py")
    result = verbs.try_(workspace, "Less", {"x": 1})
    for arm, x in ("candidate", 1), ("parent", 2):
        assert result[arm]["score"] == score_by_hand(f"{PYTHON} fit/fit.py --x {x}")
    assert "the project of fit.toml" in str(result["warnings"])
