"""CI runs every test but the campaigns, and fails if its deadline left any out."""

import os
import re
import subprocess
import sys

import pytest

from tests.support import ROOT, cases

TESTS = """
import pytest

from tests.support.cases import campaign

@pytest.mark.parametrize("size", [1, campaign(2)])
def test_size(size):
    pass
"""


@pytest.fixture
def run_tests(tmp_path):
    """Returns a function that runs TESTS, and returns what passed and the output."""
    (tmp_path / "test_sample.py").write_text(TESTS)
    (tmp_path / "pytest.ini").touch()
    variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    # In its default folder, pytest would spend minutes deleting earlier runs' files.
    temp = f"--basetemp={tmp_path / 'temp'}"

    def run(*options, exit_code=0):
        arguments = "-m", "pytest", "-v", "-p", "tests.support.selection", *options
        done = subprocess.run(
            [sys.executable, *arguments, temp],
            cwd=tmp_path,
            env=os.environ | variables,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert done.returncode == exit_code, done.stdout
        return re.findall(r"::(\S+) PASSED", done.stdout), done.stdout

    return run


@pytest.mark.slow
def test_campaigns_run_only_on_request(run_tests):
    assert run_tests()[0] == ["test_size[1]"]
    assert run_tests("--campaigns")[0] == ["test_size[1]", "test_size[2]"]


@pytest.mark.slow
def test_deadline_that_is_met_changes_nothing(run_tests):
    passed, output = run_tests("--deadline=inf")
    assert passed == ["test_size[1]"]
    assert "LEFT OUT" not in output


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 1])
def test_run_that_leaves_tests_out_lists_them_and_fails(run_tests, workers):
    options = "--deadline=0", "-p", "xdist.plugin", f"--numprocesses={workers}"
    passed, output = run_tests(*options, exit_code=1)
    assert not passed
    assert re.search(r"LEFT OUT: 1 tests.*\n +1  test_sample.py\n", output)


def test_ci_meets_each_value_of_a_product():
    params = cases.each_value_once("abc", (1, 2))
    assert len(params) == 6
    assert [x.values for x in params if not x.marks] == [("a", 1), ("b", 2), ("c", 1)]
