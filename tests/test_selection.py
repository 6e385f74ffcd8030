"""CI runs the tests of a change first, ends in time, and reports what it left out."""

import os
import re
import subprocess
import sys

import pytest

from tests.support import ROOT, parts, selection, shards

pytestmark = pytest.mark.requires("git")

ESSENTIAL = "tests/promises/test_data.py"
CHANGED = "tests/data/test_bpe.py"
OF_CHANGED_PACKAGE = "tests/multi/optim/test_any.py"
IN_SHARD, IN_OTHER_SHARD = (
    next(x for x in shards.read_shards()[shard] if x.startswith("tests/rl/"))
    for shard in (1, 2)
)


def git(folder, *arguments):
    identity = "-c", "user.name=A", "-c", "user.email=a@localhost"
    command = ["git", *identity, *arguments]
    return subprocess.check_output(command, cwd=folder, text=True).strip()


def commit(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    git(folder, "add", ".")
    git(folder, "commit", "--message=Change")
    return git(folder, "rev-parse", "HEAD")


@pytest.fixture
def checkout(tmp_path):
    """A repository whose last commit changed `optim` and one test file."""
    git(tmp_path, "init", "--quiet")
    files = ESSENTIAL, CHANGED, OF_CHANGED_PACKAGE, IN_SHARD, IN_OTHER_SHARD
    commit(tmp_path, dict.fromkeys(files, "def test_a(): pass") | {"pytest.ini": ""})
    commit(tmp_path, {"jaxlab/optim/noloco.py": "", CHANGED: "def test_b(): pass"})
    return tmp_path


def run_ci_tests(checkout, deadline):
    """Returns the files whose tests passed, in order, and the output."""
    options = f"""-v -p tests.support.selection -p tests.support.schedule
        -n 1 --dist=loadfile --no-loadscope-reorder
        --essential --shard=1 --changed-since=HEAD~ --deadline={deadline}""".split()
    output = subprocess.check_output(
        [sys.executable, "-B", "-m", "pytest", *options],
        cwd=checkout,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        text=True,
    )
    return re.findall(r"PASSED (\S+)::", output), output


@pytest.mark.slow
def test_change_is_tested_before_the_shard(checkout):
    passed, output = run_ci_tests(checkout, deadline="inf")
    assert passed == [ESSENTIAL, CHANGED, OF_CHANGED_PACKAGE, IN_SHARD]
    assert "changed since HEAD~: optim\n" in output
    assert re.search(r"1 files were not selected =+\nrl 1\n", output)


@pytest.mark.slow
def test_only_essential_tests_start_after_the_deadline(checkout):
    passed, output = run_ci_tests(checkout, deadline=0)
    assert passed == [ESSENTIAL]
    assert "LEFT OUT: 3 tests" in output
    assert f"1  {OF_CHANGED_PACKAGE} (changed package)" in output
    assert f"1  {IN_SHARD} (shard)" in output


def test_moved_and_untracked_files_count_as_changed(checkout):
    git(checkout, "mv", CHANGED, "moved.py")
    (checkout / "new file.py").touch()
    files = selection.list_changed_files(checkout, "HEAD")
    assert files == {CHANGED, "moved.py", "new file.py"}
    with pytest.raises(pytest.UsageError, match="--changed-since absent"):
        selection.list_changed_files(checkout, "absent")


def test_ci_compares_with_the_previous_submission(checkout):
    (assignment,) = re.findall(r"^base=.*", (ROOT / ".ci/run").read_text(), re.M)
    command = ["bash", "-euo", "pipefail", "-c", f"{assignment}\necho -n $base"]
    previous = commit(checkout, {".ci/counter": "1"})
    assert subprocess.check_output(command, cwd=checkout, text=True) == ""
    commit(checkout, {"before.py": ""})
    commit(checkout, {".ci/counter": "2"})
    commit(checkout, {"after.py": ""})
    assert subprocess.check_output(command, cwd=checkout, text=True) == previous


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        ("jaxlab/overlap/collective_matmul/ring.py", {"overlap"}),
        ("jaxlab/commands/supervise.py", {"health"}),
        ("jaxlab/commands/train.py", {"training"}),
        ("jaxlab/config.py", {"training"}),
        ("jaxlab/_moved/fields.py", {"promises"}),
        ("configs/gui_web.py", {"rl"}),
        ("benchmarks/health/goodput.py", {"health"}),
        ("tests/rl/support/browser.py", {"rl"}),
        ("tests/rl/test_acting.py", set()),
        ("tests/support/runs.py", {"project"}),
        ("README.md", {"docs"}),
        ("Makefile", {"project"}),
    ],
)
def test_changed_file_selects_its_package(file, expected):
    assert parts.find_affected_parts(file) == expected


def test_every_source_file_selects_tests():
    for path in (ROOT / "jaxlab").rglob("*.py"):
        affected = parts.find_affected_parts(path.relative_to(ROOT).as_posix())
        assert affected and affected <= parts.list_parts() - {"project"}, path
