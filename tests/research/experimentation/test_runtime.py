"""Tests that runs with other libraries or variables are never compared."""

import sys
import venv

import pytest

from jaxlab.research import verbs
from jaxlab.research.experimentation import libraries, preregistration, runner
from jaxlab.research.manager.registry import builtin_registry
from jaxlab.research.study import replay, run
from jaxlab.research.types import ToolError
from tests.research.support import scripted
from tests.research.support.papers import propose
from tests.research.support.runs import events_of, started_runs
from tests.research.support.solver import FILES, install
from tests.research.support.study import TRAINER, study, write_config


@pytest.mark.parametrize(
    "python",
    ["{env}/bin/python", pytest.param("sh run.sh", marks=pytest.mark.slow)],
)
def test_the_libraries_are_those_of_the_programs_python(
    make_project, tmp_path, monkeypatch, python
):
    env = tmp_path / "env"
    venv.create(env, symlinks=True)
    (site,) = env.glob("lib/*/site-packages")
    monkeypatch.setenv("SHIFT", "0")
    if "run.sh" in python:
        monkeypatch.setenv("PATH", str(env / "bin"), prepend=":")
    toml = FILES["fit.toml"].replace("PYTHON", python.format(env=env))
    folder = make_project(FILES | {"fit.toml": toml, "run.sh": 'python "$@"'})
    install(site, 10)
    verbs.open(folder, "fit.toml")
    install(site, 2)
    result = verbs.try_(folder, "Harms.", {"x": 1})
    assert (result["kept"], result["parent"]["score"]) == (False, 102)
    assert "(the library solver)" in result["warnings"][0]


def test_a_library_that_is_not_installed_counts_by_its_code(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{tmp_path}/project")
    python, _ = libraries.find_executables([sys.executable], [tmp_path])[:2]
    versions = []
    for name, text in [("mine.py", "1"), ("project/fit.py", "1"), ("mine.py", "22")]:
        (tmp_path / name).write_text(text)
        versions.append(dict(libraries.iter_versions(python, tmp_path / "project")))
    assert versions[0] == versions[1] != versions[2]


def test_a_plan_starts_no_run_after_a_change(tmp_path, monkeypatch):
    a, b = write_config(tmp_path, "a"), write_config(tmp_path, "b", level=1.0)
    with study(tmp_path / "ws", configs=[a, b], pass_env="HF_TOKEN") as context:
        first = propose(context, a, b)
        monkeypatch.setenv("HF_TOKEN", "renewed")
        monkeypatch.setenv("SOLVER_MODE", "fast")
        with pytest.raises(ToolError, match=r"\(the variable SOLVER_MODE\); amend"):
            runner.run_plan(context, 1)
        amended = preregistration.amend_plan(context, 1, "Another mode.", {}).value
    assert not started_runs(tmp_path / "ws")
    assert "SOLVER_MODE" in amended["warning"] and amended["alpha"] == first["alpha"]


@pytest.mark.slow
def test_agents_measure_again_and_replay_in_any_environment(tmp_path, monkeypatch):
    config = write_config(tmp_path, "a")

    def call(tool, mode, **arguments):
        def act(view):
            monkeypatch.setenv("SOLVER_MODE", mode)
            return view.call(tool, **arguments)

        return act

    parts = builtin_registry()
    delegate = call("delegate", "a", agent="experiment", task="Go on.")
    parts.rule("manager", scripted.sequential_rule(delegate))
    steps = [call("open", "a", config=config)]
    steps += [call("try", x, idea="Lower.", settings={"level": 1.0}) for x in "ab"]
    steps += [call("confirm", mode, seeds=2) for mode in "bcc"]
    steps += [call("retract", "c", attempt=2, reason="A leak.")]
    parts.rule("experiment", scripted.sequential_rule(*steps))
    options = {"trainer": str(TRAINER), "configs": [config]}
    outcome = run("Lower the loss.", tmp_path / "ws", options=options, parts=parts)
    monkeypatch.setenv("SOLVER_MODE", "elsewhere")
    assert replay(tmp_path / "ws", tmp_path / "again").code == outcome.code
    kinds = "data_change", "confirm", "retract"
    live, replayed = (
        [event.data for event in events_of(tmp_path / name) if event.kind in kinds]
        for name in ("ws", "again")
    )
    assert live == replayed and len(live) == 4
    assert live[0]["inputs"] == ["the variable SOLVER_MODE"]
