"""The first promise: a program that follows the last release's manual keeps working."""

import copy
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.promises.compare import broken
from tests.support import ROOT
from tests.support.cases import campaign
from tests.support.examples import run_examples
from tests.support.markdown import join_python_blocks

HERE = Path(__file__).parent
RELEASED = json.loads((HERE / "last_release.json").read_text())

BREAKS: dict[str, tuple[str, ...]] = {
    "`JAX_CUDA_VISIBLE_DEVICES`": ("JAX_CUDA_VISIBLE_DEVICES is gone",),
    "One deadline ends a hang": (
        r"--detect.(stall-alone|stall-first|\w+-limit|uninstrumented-timeout) is gone",
        r"--recovery.(pause|standstill) is gone",
        r"health.DetectConfig",
    ),
}
"""By the changelog's words for a break, patterns for the lines of `broken`."""


@pytest.mark.slow
def test_only_the_listed_names_and_flags_break():
    """Runs in a subprocess, since the tests wrap functions in type checks."""
    command = [sys.executable, HERE / "surface.py"]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    current = json.loads(subprocess.check_output(command, cwd=ROOT, env=environment))
    lines = broken(RELEASED, current)
    patterns = [pattern for group in BREAKS.values() for pattern in group]
    assert [x for x in lines if not any(re.search(y, x) for y in patterns)] == []
    assert [x for x in patterns if not any(re.search(x, line) for line in lines)] == []


def test_changelog_explains_each_break():
    unreleased = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1]
    entries = [x for x in unreleased.split("\n- ") if x.startswith("**Breaking:**")]
    assert [words for words in BREAKS if not any(words in x for x in entries)] == []


def is_unchanged(page):
    """Returns whether tests/test_docs.py still runs a page's released examples."""
    text = (ROOT / page).read_text() if (ROOT / page).exists() else ""
    return join_python_blocks(text).split() == RELEASED["examples"][page].split()


@pytest.mark.slow
@pytest.mark.parametrize(
    "page",
    [campaign(x) if is_unchanged(x) else x for x in RELEASED["examples"]],
)
def test_released_examples_run(page, tmp_path):
    """For an unchanged page, CI runs `test_examples_run` of test_docs.py."""
    run_examples(RELEASED["examples"][page], page, tmp_path)


CONFIG = "modules", "jaxlab.config"
TRAIN = "flags", "train gpt_tiny"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("where", "value", "line"),
    [
        (("modules", "jaxlab.data"), None, "jaxlab.data cannot be imported"),
        ((*CONFIG, "save"), None, "jaxlab.config.save is gone"),
        ((*CONFIG, "save"), "(path, run)", "'run' is not number 1 any more"),
        ((*CONFIG, "save"), "(run, to)", "'path' is gone"),
        ((*CONFIG, "save"), "(run, path, mode)", "'mode' is new, and required"),
        ((*CONFIG, "save"), "(run, *, path)", "'path' is not number 2 any more"),
        ((*CONFIG, "parse"), "(argv, prog)", "'prog' has no default any more"),
        ((*CONFIG, "Init"), "class()", "jaxlab.config.Init: the argument 'path' is go"),
        ((*CONFIG, "GPT(dtype)"), ["float32"], "GPT(dtype) no longer takes 'bfloat16'"),
        (("modules", "jaxlab.rl", "Store.queued"), None, "Store.queued is gone"),
        (("modules", "jaxlab.health", "Kind.CORRUPT"), "= 7", "'corrupt', and is = 7"),
        ((*TRAIN, "--batch-size"), None, "--batch-size is gone"),
        ((*TRAIN, "--new"), "INT (required)", "--new is new, and required"),
        ((*TRAIN, "--seed"), "INT (required)", "--seed is required now"),
        ((*TRAIN, "--lr"), "INT", None),
        ((*TRAIN, "--batch-size"), "FLOAT", None),
        ((*TRAIN, "--model.remat"), "{none}", "--model.remat no longer takes block"),
        ((*CONFIG, "save"), "(run, path, mode=...)", None),
        ((*CONFIG, "save"), "(*args, **kwargs)", None),
        ((*CONFIG, "new"), "()", None),
        (("extras",), [], "extras: gpu is gone"),
    ],
)
def test_each_break_is_named(where, value, line):
    """Additions, and arguments that accept more than before, are not breaks."""
    edited = copy.deepcopy(RELEASED)
    *keys, last = where
    node = edited
    for key in keys:
        node = node[key]
    if value is None:
        del node[last]
    else:
        node[last] = value
    lines = broken(RELEASED, edited)
    assert any(line in message for message in lines) if line else lines == []
