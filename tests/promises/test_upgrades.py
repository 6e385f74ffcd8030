"""Stored runs and programs keep working where a later release changed a default."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from jaxlab import config
from jaxlab.commands._stored_run import parse_run
from jaxlab.rl.config import Envs
from jaxlab.rl.env_cluster.factory import prepare_env
from jaxlab.rl.envs import WebAppEnv, WebProblem
from jaxlab.rl.evaluation.evaluate import run_episode
from jaxlab.system.package import shipped_configs
from jaxlab.training import resume
from tests.research.support.projects import make_project as make_project
from tests.rl.support.requirements import TIMEOUT_S, needs_browser
from tests.rl.support.web_site import serve

RELEASED = json.loads(Path(__file__).with_name("shipped_configs.json").read_text())
"""By "NAME RELEASE": the config.json of shipped configs, as that release wrote it."""
TRAINING = "steps batch_size seq_len model data optimizer curation objective".split()


def store_run(folder, key):
    (folder / "checkpoints/1").mkdir(parents=True)
    (folder / "config.json").write_text(json.dumps(RELEASED[key]))
    command = ["scripts/train.py", f"configs/{key.split()[0]}.py"]
    (folder / "versions.json").write_text(json.dumps({"command": command}))


@pytest.mark.parametrize(
    "key",
    [
        pytest.param(x, marks=() if x == "gpt_noloco 0.3" else pytest.mark.slow)
        for x in RELEASED
    ],
)
def test_shipped_config_resumes_as_its_release_began_it(key, tmp_path):
    store_run(tmp_path, key)
    name = key.split()[0]
    source = name if name in shipped_configs() else str(tmp_path / "config.json")
    resumed = parse_run([source, "--out", str(tmp_path)], "train")
    stored = config.load(tmp_path / "config.json")
    for name in TRAINING:
        assert getattr(resumed, name, None) == getattr(stored, name, None)


def test_new_run_from_an_old_config_gets_today_s_behavior(tmp_path):
    store_run(tmp_path, "gpt_noloco 0.3")
    arguments = [str(tmp_path / "config.json"), "--out"]

    def list_versions(run):
        return run.data.release, run.data.order_version, run.evaluate.version

    today = list_versions(config.Run())
    resumed = parse_run([*arguments, str(tmp_path)], "train")
    assert list_versions(resumed) == ("0.7", 1, 1)
    arguments.append(str(tmp_path / "new"))
    assert list_versions(parse_run(arguments, "train")) == today
    assert parse_run([*arguments, "--recipe", "1"], "train").recipe == 1
    in_python = replace(resumed, out=str(tmp_path / "new"), recipe=1)
    assert list_versions(resume.pin_release(in_python)) == today
    assert resume.pin_release(in_python).recipe == 2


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
