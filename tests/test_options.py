"""The options of the test suite: further seeds, random search and type checks."""

import os
import re
import subprocess
import sys

import pytest

from tests.support import ROOT

pytestmark = pytest.mark.slow

TESTS = """
import os

import pytest
from hypothesis import given, strategies

from jaxlab.system.flatten import flatten_config

if "CI" in os.environ:
    import literals

@pytest.mark.seeds(3, 7)
def test_seed(seed):
    print(f"\\nseed: {seed}")

@pytest.mark.seeds(20, stop=22)
def test_few_seeds(seed):
    print(f"\\nseed: {seed}")

@given(strategies.integers(), strategies.text())
def test_property(number, text):
    print(f"\\nexample: {number} {text!a}")

def test_wrong_type():
    try:
        flatten_config({}, keep_none="yes")
    except TypeError:
        print("\\ntypes: checked")
"""


@pytest.fixture(scope="module")
def run_tests(tmp_path_factory):
    """Returns a function that runs TESTS, and returns the printed values by name."""
    tmp_path = tmp_path_factory.mktemp("sample")
    (tmp_path / "test_sample.py").write_text(TESTS)
    (tmp_path / "literals.py").write_text(f"X = {[*range(1000, 99000, 1001)]}")
    (tmp_path / "pytest.ini").touch()
    environment = {name: x for name, x in os.environ.items() if name != "CI"}
    environment["PYTHONPATH"] = str(ROOT)
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"

    def run(*options, **variables):
        plugins = "-p tests.support.seeds -p tests.support.type_checks".split()
        output = subprocess.check_output(
            [sys.executable, "-m", "pytest", "-s", *plugins, *options],
            cwd=tmp_path,
            env=environment | variables,
            text=True,
        )
        return {
            name: re.findall(f"^{name}: (.*)", output, re.MULTILINE)
            for name in ("seed", "example", "types")
        }

    return run


@pytest.fixture(scope="module")
def default(run_tests):
    return run_tests()


def test_inputs_are_the_same_in_ci_and_whatever_is_imported(run_tests, default):
    assert default["seed"] == ["3", "7", "20"]
    assert len(default["example"]) == 100
    assert run_tests(CI="true") == default


def test_options_add_seeds_other_examples_and_type_checks(run_tests, default):
    printed = run_tests("--more-seeds=2", "--random-search", "--check-types")
    assert printed["seed"] == ["3", "7", "8", "9", "20", "21"]
    assert printed["example"] != default["example"]
    assert printed["types"] == ["checked"]
    assert default["types"] == []
