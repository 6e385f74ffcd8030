"""Programs of earlier releases keep working where a later one changed a default."""

import json
from pathlib import Path

import pytest

from jaxlab import config
from jaxlab.commands import train
from jaxlab.research import verbs
from jaxlab.rl.config import Envs
from jaxlab.rl.env_cluster.factory import prepare_env
from jaxlab.rl.envs import WebAppEnv, WebProblem
from jaxlab.rl.evaluation.evaluate import run_episode
from tests.research.support.projects import describe_program, score_by_hand
from tests.research.support.projects import make_project as make_project
from tests.rl.support.requirements import TIMEOUT_S, needs_browser
from tests.rl.support.web_site import serve

RELEASED = json.loads(Path(__file__).with_name("shipped_configs.json").read_text())
"""By "NAME RELEASE": the config.json of shipped configs, as that release wrote it."""
TRAINING = "steps batch_size seq_len model data optimizer curation objective".split()


@pytest.mark.parametrize(
    "key",
    [
        pytest.param(x, marks=() if x == "gpt_noloco 0.3" else pytest.mark.slow)
        for x in RELEASED
    ],
)
def test_shipped_config_resumes_as_its_release_began_it(key, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(RELEASED[key]))
    resumed = train._parse([key.split()[0], "--out", str(tmp_path)], dry=False)
    stored = config.load(tmp_path / "config.json")
    for name in TRAINING:
        assert getattr(resumed, name, None) == getattr(stored, name, None)


@pytest.mark.slow
def test_flag_that_repeats_an_earlier_default_does_not_outlast_its_command(tmp_path):
    arguments = ["gpt_tiny", "--out", str(tmp_path)]
    flagged = config.parse([*arguments, "--batch-size", "16", "--optimizer.b1", "0.9"])
    config.save(flagged, tmp_path / "config.json")
    assert train._parse(arguments, dry=False) == config.parse(arguments)


@pytest.mark.slow
@needs_browser
@pytest.mark.parametrize(("max_steps", "steps"), [(1, 1), (2, 2), (3, 2)])
def test_step_limit_needs_no_room_for_finish(max_steps, steps):
    problem = WebProblem("Press it.", "window.done", [("click", "Press")])
    with serve() as server:
        server.html = "<button onclick='window.done = true'>Press</button>"
        app = WebAppEnv(server.url, lambda *_: problem, timeout=TIMEOUT_S)
        with prepare_env(app, Envs(max_steps=max_steps, elements=True)) as env:
            episode = run_episode(env, "oracle", None, "task", 0)
    assert (episode.success, episode.steps) == (True, steps)


@pytest.mark.slow
@pytest.mark.requires("scipy", "matplotlib", "typst")
@pytest.mark.parametrize(
    ("source", "target"), [("{out}/data.txt", "{out}/model"), ("data.txt", "model")]
)
def test_program_may_take_out_for_its_working_directory(make_project, source, target):
    fit = """import sys
print(float(open(sys.argv[1]).read()) * int(sys.argv[5]), file=open(sys.argv[2], "w"))
"""
    command = f"PYTHON fit.py {source} {target} {{out}}"
    lines = 'score = "PYTHON judge.py {out}/model"', "fields.x = 3"
    files = {"fit.toml": describe_program(command, *lines), "fit.py": fit}
    files["judge.py"] = "import sys\nprint('loss=', open(sys.argv[1]).read())"
    study = make_project(files | {"data.txt": "2"})
    assert verbs.open(study, "fit.toml")["baseline"]["score"] == 6
    assert verbs.try_(study, "A lower x.", {"x": 2})["candidate"]["score"] == 4
    assert score_by_hand(verbs.apply(study)["command"]) == 4
