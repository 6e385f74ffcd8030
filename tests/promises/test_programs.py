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
from tests.support.examples import run_examples
from tests.support.markdown import join_python_blocks

HERE = Path(__file__).parent
RELEASED = json.loads((HERE / "last_release.json").read_text())

_ROUND_FIELDS = (
    "inner.steps|fragments|delay|comm.dtype|outer.lr|momentum|gamma|(no-)?nesterov"
    "|exchange|exchange.inner"
)
_TEST_FIELDS = (
    "false.alarms.per.hour|deviations|block|chance|persistence(.all)?|warmup"
    "|history(.stride)?"
)
BREAKS = {
    "islands in rounds": (
        rf"--island\.({_ROUND_FIELDS}) is gone",
        rf"\.Island: the argument '({_ROUND_FIELDS})' is gone",
        r"\.Island: the argument '(relay|may_differ|max_mbit)' is not number",
        r"\.Island\.(is_streaming|outer_kwargs|should_join_rounds|with_rounds_of) ",
    ),
    "`jaxlab.optim.islands`": (r"^jaxlab\.optim\.islands cannot",),
    "`Peers`": (r"\.islands\.(Peers|Message) is gone",),
    "`NetworkPeers`": (
        r"\.NetworkPeers\.(fetch|fetch_from|place|share|swap) is gone",
        r"\.NetworkPeers: the argument '(profile|entries)' has no default",
    ),
    "`IslandLoop`": (r"\.IslandLoop: the argument 'options' has no default",),
    "`Checkpoints.orbax`": (
        r"\.Checkpoints: the argument ('orbax'|'other_items'|.* is not number)",
    ),
    "`overlap` predicts no times": (
        r"\.overlap\.(Hardware|Report\.exposed_seconds) is gone",
        r"\.overlap\.(Policy|schedule_report): the argument 'hardware' is gone",
        r"\.overlap\.(Report|Site): the argument '(\w*seconds|error|times)' is ",
    ),
    "`Recorder.record_gc_pauses`": (r"\.record_gc_pauses is gone",),
    "the supervisor's own straggler test": (
        r"\.detect_slow is gone",
        rf"--detect\.({_TEST_FIELDS}) is gone",
        r"\.health\.(DetectConfig|Baseline): the argument ",
    ),
    "`objective.replay_rewordings`": (
        r"--objective\.replay.rewordings is gone",
        r"\.Objective: the argument 'replay_rewordings' is gone",
    ),
    "the dashboard's own routes": (r"^routes: /(wish|frame/\{host\}/\{slot\}) ",),
    "the extra `baselines`": ("^extras: baselines ",),
    "`SHARD`": ("^targets of make: SHARD ",),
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
    assert [x for x in lines if not re.search("|".join(patterns), x)] == []
    assert [x for x in patterns if not any(re.search(x, line) for line in lines)] == []


@pytest.mark.parametrize("words", BREAKS)
def test_changelog_explains_each_break(words):
    unreleased = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1]
    entries = unreleased.split("\n- ")
    assert any(x.startswith("**Breaking:**") and words in x for x in entries)


def is_unchanged(page):
    """Returns whether tests/test_docs.py still runs a page's released examples."""
    text = (ROOT / page).read_text() if (ROOT / page).exists() else ""
    return join_python_blocks(text).split() == RELEASED["examples"][page].split()


@pytest.mark.slow
@pytest.mark.parametrize(
    "page",
    [x for x in RELEASED["examples"] if x == "README.md" or not is_unchanged(x)],
)
def test_released_examples_run(page, tmp_path):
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
