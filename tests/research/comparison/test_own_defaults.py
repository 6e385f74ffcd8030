"""A field that only repeats a program's default does not hide a change of it."""

import sys

import pytest

from jaxlab.research.comparison.own_defaults import find_suspects
from tests.research.support.repositories import (
    check,
    commit,
    create_repository,
)
from tests.support.cases import slow_after

FIT = """import argparse, random, tomllib
from settings import STEP_SIZE
CONFIG = tomllib.load(open("config.toml", "rb"))
parser = argparse.ArgumentParser()
parser.add_argument("--seed")
parser.add_argument(
    "--lr",
    type=float,
    {default},
)
args = parser.parse_args()
noise = random.Random(args.seed + str(args.lr)).random() / 99
print("loss:", args.lr + noise + {noise})
"""
TOML = f"""command = "{sys.executable} -S fit.py"
metric = "loss"
metrics = "output"
fields.lr = 0.1
"""
DEFAULTS = {
    "fit.py": "default=0.1",
    "settings.py": "default=STEP_SIZE",
    "config.toml": 'default=CONFIG["rate"]',
}


def compare_after_edit(folder, edited, default, noise="0"):
    files = {"settings.py": "STEP_SIZE = 0.1", "config.toml": "rate = 0.1"}
    files |= {"fit.py": FIT.format(default=default, noise=noise), "fit.toml": TOML}
    create_repository(folder, files)
    commit(folder, {edited: files[edited].replace("0.1", "9.0")})
    return check(folder)


@pytest.mark.parametrize("edited", slow_after(1, list(DEFAULTS)))
def test_a_ruinous_default_fails_the_check(tmp_path, edited):
    result = compare_after_edit(tmp_path, edited, DEFAULTS[edited])
    assert (result["verdict"], result["own_defaults"]) == ("worse", ["lr"])


@pytest.mark.slow
def test_it_does_so_too_if_runs_do_not_repeat_their_results(tmp_path):
    noise = "random.random() / 999"
    result = compare_after_edit(tmp_path, "fit.py", "default=0.1", noise)
    assert result["verdict"] == "worse"


@pytest.mark.slow
@pytest.mark.parametrize("default", ["default=0.5", "required=True"])
def test_a_field_that_the_program_needs_stays(tmp_path, default):
    result = compare_after_edit(tmp_path, "settings.py", default)
    assert (result["verdict"], result["own_defaults"]) == ("no difference", [])
    assert result["base"]["score"] < 0.2


@pytest.mark.parametrize(
    ("value", "old", "new", "suspects"),
    [
        (0.001, "LR = 1e-3", "LR = 1e-2", {"opt.lr": True}),
        (1000, "RATE = 1_000", "RATE = 5", {"opt.lr": False}),
        (True, "lr: True", "lr: False", {"opt.lr": True}),
        ("cosine", "x = 'cosine'", "x = 'linear'", {"opt.lr": False}),
        (0.1, "f(lr=0.1, x=2)", "f(lr=0.1, x=3)", {}),
        (1, "lr = 10 + x1 + 0.1", "", {}),
    ],
)
def test_a_field_is_suspect_if_its_value_is_replaced(value, old, new, suspects):
    diff = f"diff --git a/x b/x\n--- a/x\n+++ b/x\n@@ -1 +1 @@\n-{old}\n+{new}\n"
    assert find_suspects({"opt.lr": value}, diff) == suspects
