"""A project with an environment of its own, which lacks jaxlab."""

import os
import subprocess
import venv
from pathlib import Path

import pytest

from jaxlab.research import verbs
from jaxlab.research.experimentation import arms, code_tools, preregistration, runner
from jaxlab.research.patching import sandbox
from jaxlab.research.statistics import analysis
from jaxlab.research.types import ToolError
from tests.research.support.projects import describe_program, read_files
from tests.research.support.solver import install
from tests.research.support.study import study

FIT = """
import importlib.util, math, sys
import model, solver
assert not importlib.util.find_spec("jaxlab") and not importlib.util.find_spec("numpy")
assert "/tree" in model.__file__, "it must come from the run's copy"
print("loss=", model.LEVEL * (1 + math.sin(int(sys.argv[1]) - 1) / 100) + solver.ERROR)
"""
INSTALLER = """
import pathlib, sysconfig
pathlib.Path(sysconfig.get_path("purelib"), "solver.py").write_text("ERROR = 5")
"""
FINDER = """
import importlib.util, sys
MAPPING = {{"model": {path!r}}}
class Finder:
    def find_spec(name, path=None, target=None):
        if name in MAPPING:
            return importlib.util.spec_from_file_location(name, MAPPING[name] + ".py")
sys.meta_path.append(Finder)
"""


@pytest.fixture(autouse=True)
def no_python_path(monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)


def create_project(make_project, python, env):
    """Returns a study's folder. `env` has a library, and the project as editable."""
    toml = describe_program(f"{python} fit.py {{seed}}")
    files = {"fit.toml": toml, "fit.py": FIT, "lib/model.py": "LEVEL = 100\n"}
    files |= {".gitignore": ".*/\n__pycache__/\n", "test_solver.py": ""}
    folder = make_project(files)
    venv.create(env, symlinks=True)
    (site,) = Path(env).glob("lib/*/site-packages")
    install(site, 10)
    (site / "project.pth").write_text(os.path.abspath("lib"))
    return folder


def test_a_run_gets_nothing_of_jaxlabs_environment(make_project, monkeypatch):
    folder = create_project(make_project, ".venv/bin/python", ".venv")
    # jaxlab's own environment may be in the project's folder too.
    venv.create(".tools", symlinks=True)
    (site,) = Path(".tools").absolute().glob("lib/*/site-packages")
    install(site, 1000)
    monkeypatch.syspath_prepend(site)
    assert verbs.open(folder, "fit.toml")["tries"][0]["score"] == 110


def test_a_try_imports_a_package_that_setuptools_has_mapped(make_project):
    folder = create_project(make_project, ".venv/bin/python", ".venv")
    (site,) = Path(".venv").glob("lib/*/site-packages")
    # As `pip install -e` of a flat layout writes it, in short.
    (site / "project.pth").write_text("import __editable___project_finder")
    (site / "__editable___project_finder.py").write_text(
        FINDER.format(path=os.path.abspath("lib/model"))
    )
    verbs.open(folder, "fit.toml")
    Path("lib/model.py").write_text("LEVEL = 90\n")
    assert verbs.try_(folder, "Lower the level.")["candidate"]["score"] == 100


@pytest.mark.slow
def test_a_gain_is_confirmed_in_the_activated_environment(make_project, monkeypatch):
    folder = create_project(make_project, "python", ".venv")
    monkeypatch.setenv("PATH", os.path.abspath(".venv/bin"), prepend=os.pathsep)
    verbs.open(folder, "fit.toml")
    Path("lib/model.py").write_text("LEVEL = 90\n")
    assert verbs.try_(folder, "Lower the level.")["candidate"]["score"] == 100
    assert verbs.confirm(folder)["confirmed"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("env", "launcher"),
    [
        (".venv", ".venv/bin/install && .venv/bin/python"),
        (".venv", ". .venv/bin/activate && install && python"),
        ("../env", "install && python"),
        ("../env", '"$VIRTUAL_ENV/bin/install" && python'),
    ],
)
def test_a_launcher_installs_for_its_run_alone(
    make_project, monkeypatch, env, launcher
):
    folder = create_project(make_project, "sh launch.sh", env)
    env = Path(env).resolve()
    if not env.is_relative_to(Path.cwd()):
        monkeypatch.setenv("PATH", str(env / "bin"), prepend=os.pathsep)
        monkeypatch.setenv("VIRTUAL_ENV", str(env))
        folder = folder.with_name("a study")  # no shebang can name this path
    Path("launch.sh").write_text(f'{launcher} "$@"')
    (env / "bin/install").write_text(f"#!{env}/bin/python\n{INSTALLER}")
    (env / "bin/install").chmod(0o755)
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    before = read_files(env)
    assert verbs.open(folder, "fit.toml")["baseline"]["score"] == 105
    assert read_files(env) == before


def test_a_trainer_does_not_search_the_folders_of_the_calling_program(
    make_project, monkeypatch
):
    files = {
        "tools/json.py": "raise SystemExit('shadowed')",
        "trainer.py": "import json",
    }
    tree = make_project(files).parents[1]
    monkeypatch.syspath_prepend(tree / "tools")
    snapshot = {"root": str(tree), "tree": str(tree)}
    resolved = {"snapshot": snapshot}
    launch = arms._launch_in_copy(resolved, tree / "trainer.py", {}, tree, tree, [])
    assert subprocess.run(launch["command"]).returncode == 0


@pytest.mark.slow
@pytest.mark.skipif(bool(sandbox.check()), reason="no sandbox here")
def test_a_patch_is_tested_and_run_with_the_projects_python(make_project, tmp_path):
    env = tmp_path / "env"
    folder = create_project(make_project, env / "bin/python", env)
    (site,) = env.glob("lib/*/site-packages")
    # The real one would have to be installed with its dependencies.
    (site / "pytest").mkdir()
    (site / "pytest/__main__.py").write_text("import solver, lib.model")
    toml = os.path.abspath("fit.toml")

    def propose(level):
        edits = [{"file": "lib/model.py", "old": "100", "new": level}]
        arguments = "Lower the level.", ["test_solver.py"], edits
        return code_tools.propose_patch(context, *arguments, of=toml).value["patch"]

    with study(folder, configs=[toml]) as context:
        with pytest.raises(ToolError, match="ZeroDivisionError"):
            propose("1 / 0")
        arms = [{"name": "a", "config": toml, "overrides": {"patch": propose("90")}}]
        plan = "loss", "lower", arms, [1, 2]
        preregistration.propose_plan(context, *plan, stage="pilot")
        runner.run_plan(context, 1)
        run, _ = preregistration.read_plan(context.workspace, 1)["runs"]["a"]
        assert analysis.read_metrics(context.workspace, run)[-1]["loss"] == 100
