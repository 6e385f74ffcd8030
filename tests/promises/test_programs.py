"""The first promise: programs written for a release keep working."""

import copy
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.promises.compare import broken

HERE = Path(__file__).parent
ROOT = HERE.parent.parent
KNOWN = HERE / "v1/programs.json"


@pytest.fixture(scope="module")
def known():
    return json.loads(KNOWN.read_text())


@pytest.mark.slow
def test_released_surfaces_still_work():
    """Runs in a subprocess, since the tests wrap functions in type checks."""
    releases = sorted(HERE.glob("v*/programs.json"))
    command = [sys.executable, HERE / "surface.py", *releases]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    current = json.loads(subprocess.check_output(command, cwd=ROOT, env=environment))
    lines = [
        f"{path.parent.name}: {line}"
        for path in releases
        for line in broken(json.loads(path.read_text()), current)
    ]
    assert len(releases) >= 8 and not lines, "\n".join(["broken promises:", *lines])


CONFIG = "modules", "jaxlab.config"
TRAIN = "flags", "scripts/train.py configs/gpt_tiny.py"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("where", "value", "line"),
    [
        (("modules", "jaxlab.corpora"), None, "jaxlab.corpora cannot be imported"),
        ((*CONFIG, "save"), None, "jaxlab.config.save is gone"),
        ((*CONFIG, "save"), "(path, run)", "'run' is not number 1 any more"),
        ((*CONFIG, "save"), "(run, to)", "'path' is gone"),
        ((*CONFIG, "save"), "(run, path, mode)", "'mode' is new, and required"),
        ((*CONFIG, "save"), "(run, *, path)", "'path' is not number 2 any more"),
        ((*CONFIG, "parse"), "(argv, prog)", "'prog' has no default any more"),
        ((*CONFIG, "Init"), "class()", "jaxlab.config.Init: the argument 'path' is go"),
        ((*CONFIG, "GPT(dtype)"), ["float32"], "GPT(dtype) no longer takes 'bfloat16'"),
        (("modules", "jaxlab.rl.store", "Store.put"), None, "Store.put is gone"),
        (("modules", "jaxlab.health", "Phase.STEP"), "= 7", "was = 1, and is = 7"),
        ((*TRAIN, "--batch"), None, "--batch is gone"),
        ((*TRAIN, "--new"), "INT (required)", "--new is new, and required"),
        ((*TRAIN, "--seed"), "INT (required)", "--seed is required now"),
        ((*TRAIN, "--lr"), "INT", None),
        ((*TRAIN, "--batch"), "FLOAT", None),
        ((*TRAIN, "--model.remat"), "{none}", "--model.remat no longer takes block"),
        ((*CONFIG, "save"), "(run, path, mode=...)", None),
        ((*CONFIG, "save"), "(*args, **kwargs)", None),
        ((*CONFIG, "new"), "()", None),
        (("extras",), [], "extras: gpu is gone"),
    ],
)
def test_each_break_is_named(known, where, value, line):
    """Additions, and arguments that accept more than before, are not breaks."""
    edited = copy.deepcopy(known)
    *keys, last = where
    node = edited
    for key in keys:
        node = node[key]
    if value is None:
        del node[last]
    else:
        node[last] = value
    lines = broken(known, edited)
    assert any(line in message for message in lines) if line else lines == []
