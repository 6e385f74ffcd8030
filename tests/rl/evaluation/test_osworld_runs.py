"""Tests of runs on OSWorld: task lists, waits, and an evaluation that resumes."""

import contextlib
import json
import shlex
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from jaxlab import config, rl
from jaxlab.commands import env as env_command
from jaxlab.data import bpe
from jaxlab.errors import UserError
from jaxlab.rl.config import Curation, Envs, RLRun, Rollout, VLMPolicy
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.envs.api import Crash, score_episode
from jaxlab.rl.envs.desktop import osworld
from jaxlab.rl.envs.desktop.osworld_tasks import expand_tasks
from jaxlab.rl.envs.gestures import Done, Series, Type
from jaxlab.rl.evaluation import evaluate
from jaxlab.rl.evaluation.report import verify_report
from tests.rl.support.runs import tiny, train_forked
from tests.support import ROOT
from tests.support.markdown import commands
from tests.support.waiting import PATIENCE_S

PACKAGE = """
import io
from pathlib import Path
from PIL import Image

def log(*words):
    with open("calls", "a") as file:
        print(*words, file=file)

class DesktopEnv:
    def __init__(self, action_space, require_a11y_tree, cache_dir="cache",
                 provider_name="", headless=0):
        self.cache = cache_dir
        log("start")
    def reset(self, task_config):
        self.task = task_config
        self.note = Path(self.cache, task_config["id"], "note")
        self.note.parent.mkdir(parents=True, exist_ok=True)
        log("reset", task_config["id"])
        return self._get_obs()
    def _get_obs(self):
        log("screenshot")
        Image.new("RGB", (192, 108)).save(file := io.BytesIO(), "PNG")
        return {"screenshot": None if self.task["id"] == "dead" else file.getvalue()}
    def step(self, action, pause=2):
        log("step", pause)
        self.gave_up = action == "FAIL"
        if "write" in action:
            self.note.write_text("1")
        return self._get_obs(), 0, action in ("DONE", "FAIL"), {}
    def evaluate(self):
        log("evaluate")
        if self.task["score"] == "infeasible":
            return self.gave_up
        if self.gave_up:
            return 0
        if self.note.exists():
            return float(self.note.read_text())
        return self.task["score"]
    def close(self):
        log("close")
"""
INSTRUCTION = "Öffne  “a”.\n" * 40
SCORES = {"a": 1, "b": 0.5, "c": 0, "dead": 1}
FILES = tuple(f"examples/os/{name}.json" for name in SCORES)


@pytest.fixture
def envs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("desktop_env").mkdir()
    Path("desktop_env/desktop_env.py").write_text(PACKAGE)
    Path("examples/os").mkdir(parents=True)
    for file, (name, score) in zip(FILES, SCORES.items(), strict=True):
        task = {"id": name, "instruction": INSTRUCTION, "score": score}
        Path(file).write_text(json.dumps(task))
    Path("all.json").write_text(json.dumps({"os": [*SCORES]}), "utf-16")
    options = {"python": sys.executable, "step_timeout": PATIENCE_S}
    return Envs("jaxlab/OSWorld-v0", ("all.json",), hosts=1, slots=1, **options)


def take_calls():
    calls = Path("calls").read_text().splitlines()
    Path("calls").unlink()
    return calls


def test_index_lists_each_task_once_and_all_must_exist(envs):
    assert expand_tasks(envs.id, ["all.json", FILES[1]]) == FILES
    assert expand_tasks("jaxlab/Pix-v0", ["all.json"]) == ("all.json",)
    Path(FILES[2]).unlink()
    with pytest.raises(UserError, match="cannot read the OSWorld task 'examples/os/c"):
        expand_tasks(envs.id, ["all.json"])


def test_episode_follows_the_benchmarks_runner(envs, monkeypatch):
    def sleep(seconds):
        with open("calls", "a") as file:
            print("sleep", seconds, file=file)

    monkeypatch.setattr(osworld, "time", SimpleNamespace(sleep=sleep))
    with contextlib.closing(make_env(envs)) as env:
        assert not Path("calls").exists()  # reading the spaces boots nothing
        observation, _ = env.reset()
        assert observation["text"] == INSTRUCTION
        assert observation["image"].shape == (1080, 1920, 3)
        assert env.observation_space.contains(observation)
        assert env.step(Done())[1] == 1
        assert ", ".join(take_calls()) == (
            "start, reset a, screenshot, sleep 60, screenshot, "
            "step 5, screenshot, sleep 20, evaluate"
        )
        with pytest.raises(Crash, match="no screenshot"):
            env.reset(options={"task": FILES[3]})
    assert take_calls()[-1] == "close"


def open_machine(envs, **arguments):
    arguments |= {"boot_seconds": 0, "settle_seconds": 0}
    envs = replace(envs, size=(32, 32), max_steps=2, arguments=arguments)
    return contextlib.closing(make_env(envs))


def test_episodes_share_no_files(envs, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", tempfile.mkdtemp(dir=tmp_path))
    Path("cache/a").mkdir(parents=True)
    Path("cache/a/note").write_text("0.25")
    with open_machine(envs) as solver, open_machine(envs) as idle:
        for task, untouched in (FILES[0], 0.25), (FILES[2], 0):
            solver.reset(options={"task": task})
            idle.reset(options={"task": task})
            solver.step(Type("x"))
            assert idle.step(Done())[1] == untouched
            assert solver.step(Done())[1] == 1
            solver.reset()
            assert solver.step(Done())[1] == untouched
    assert Path("cache/a/note").read_text() == "0.25"
    assert not list(Path(tempfile.gettempdir()).iterdir())


@pytest.mark.parametrize("is_recipe", [True, False])
def test_recipe_gives_up_at_the_step_limit(envs, is_recipe):
    task = {"id": "none", "instruction": "Install Python 4.", "score": "infeasible"}
    Path("none.json").write_text(json.dumps(task))
    arguments = config.load("gui_osworld").envs.arguments if is_recipe else {}

    def score_both(end):
        scores = []
        for file in FILES[0], "none.json":
            env.reset(options={"task": file})
            env.step(Type("x"))
            scores.append(end())
        return scores

    unfinished = [0, 1] if is_recipe else [1, 0]
    with open_machine(envs, **arguments) as env:
        assert score_both(lambda: env.step(Type("x"))[1]) == unfinished
        assert score_both(lambda: score_episode(env, 0.0, {}, False)[0]) == unfinished
        assert score_both(lambda: env.step(Series((Type("x"), Done())))[1]) == [1, 0]
        assert score_both(lambda: env.step(Done(success=False))[1]) == [0, 1]


@pytest.mark.slow
@pytest.mark.requires("ui_tars")
def test_guide_checks_one_task_of_the_recipe(envs, capsys):
    Path("tokenizer.json").write_text(bpe.byte_tokenizer_json("<|endoftext|>"))
    page = (ROOT / "docs/osworld.md").read_text()
    (command,) = [x for _, x in commands(page) if x.startswith("jaxlab env check")]
    argv = [*shlex.split(command)[2:-1], FILES[0], "--python", sys.executable]
    argv += "--tokenizer . --tokens 2000 --arguments".split()
    env_command.main([*argv, "boot_seconds", "0", "settle_seconds", "0"])
    assert "Öffne" in capsys.readouterr().out
    assert take_calls()[-2:] == ["evaluate", "close"]


def test_missing_python_is_reported_before_the_model_is_downloaded(envs):
    policy = VLMPolicy(model="nobody/nothing")
    with pytest.raises(UserError, match="envs.python absent is no program"):
        rl.train(RLRun(out="run", policy=policy, envs=replace(envs, python="absent")))


@pytest.mark.slow
def test_evaluation_runs_each_task_once_and_resumes(envs, monkeypatch):
    Path("train.json").write_text(json.dumps({"os": ["a"]}))
    envs = replace(envs, tasks=("train.json",), max_steps=1, size=(32, 32))
    envs = replace(envs, arguments={"boot_seconds": 0, "settle_seconds": 0})
    curation = Curation(n_max=2, keep_uninformative=True, experience=False)
    rollout = Rollout(workers=1, max_lag=0, buckets=(1,))
    options = {"envs": envs, "curation": curation, "rollout": rollout}
    train_forked(tiny("run", steps=1, groups=1, **options))
    take_calls()
    run_episode = evaluate.run_episode

    def stop_after_two(env, name, actor, task, *args):
        if task not in FILES[:2]:
            raise UserError("stopped")
        return run_episode(env, name, actor, task, *args)

    with monkeypatch.context() as patch, pytest.raises(UserError, match="stopped"):
        patch.setattr(evaluate, "run_episode", stop_after_two)
        evaluate.evaluate_run("run", ["all.json"], None)
    (log,) = Path("run/eval").iterdir()
    log.write_text(log.read_text() + '\n{"actor": "pol')
    report = evaluate.evaluate_run("run", ["all.json"], None)

    resets = [call.split()[1] for call in take_calls() if call.startswith("reset")]
    assert resets == ["a", "b", "c", "dead", "dead"]
    assert report["reward"] == {"policy": 1.5 / 4}
    assert report["seen"]["fraction"] == 1 / 4  # the crashed problem counts too
    assert verify_report("run")["success"] == report["success"]
    assert not log.exists()
