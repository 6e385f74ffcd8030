"""Runs the real `desktop-env` in its own Python; only Docker and its guest are ours."""

import contextlib
import json

import pytest

from jaxlab.rl.config import Envs
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.envs.gestures import Done, Series
from jaxlab.rl.policies import parse_response
from tests.rl.support.osworld_docker import Docker
from tests.rl.support.other_python import install_python
from tests.support.waiting import PATIENCE_S

pytestmark = [
    pytest.mark.campaign,
    pytest.mark.requires("python3.11"),
    pytest.mark.requires("Xvfb", "l3afpad"),
]

TEXT = "=IF(A1<5,1,0)\nit's <b>\nGrüße 日本"
TASK = {
    "id": "formula",
    "instruction": f"Replace the note by “{TEXT}”, and save it.",
    "config": [
        {"type": "execute", "parameters": {"command": "echo old >note", "shell": True}},
        {"type": "launch", "parameters": {"command": ["l3afpad", "note"]}},
    ],
    "evaluator": {
        "func": "exact_match",
        "result": {"type": "vm_command_line", "command": ["cat", "note"]},
        "expected": {"type": "rule", "rules": {"expected": TEXT}},
    },
}
SOLUTION = (
    "click(start_box='(900,500)')",
    "press(key='ctrl')\n\nhotkey(key='a')\n\nrelease(key='ctrl')",
    r"type(content='=IF(A1<5,1,0)\nit\'s <b>\n')",
    "type(content='Grüße 日本')",
    "hotkey(key='ctrl s')\n\nfinished(content='')",
)


def test_task_is_solved_and_scored(tmp_path, monkeypatch):
    python = install_python("desktop-env==1.0.2")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "task.json").write_text(json.dumps(TASK))
    waits = {"boot_seconds": 1, "pause_seconds": 1, "settle_seconds": 1}
    envs = Envs(
        id="jaxlab/OSWorld-v0",
        python=python,
        tasks=("task.json",),
        step_timeout=PATIENCE_S,
        arguments={"provider_name": "docker", "path_to_vm": "unused", **waits},
    )
    with Docker(python) as docker:
        monkeypatch.setenv("DOCKER_HOST", docker.address)
        with contextlib.closing(make_env(envs)) as env:
            observation, _ = env.reset()
            assert observation["text"] == TASK["instruction"]
            assert observation["image"].shape == (1080, 1920, 3)
            for action in SOLUTION:
                text = f"Action: {action}"
                response = parse_response(text, "ui-tars-1.5", (1920, 1080))
                _, reward, terminated, _, _ = env.step(Series(response.gestures))
            assert (docker.running["1"].home / "note").read_text() == TEXT
            assert (reward, terminated) == (1, True)

            env.reset()  # the control: a new machine, in which nothing is done
            assert env.step(Done())[1:3] == (0, True)
        assert docker.created == 2 and not docker.running
