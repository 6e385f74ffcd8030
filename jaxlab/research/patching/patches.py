"""Code patches as experiment arms, applied to a temporary copy of the project.

An arm with the override `patch=ID` runs the patched code, and is hashed, run and
compared like any other. The copy is stored in the workspace and removed after the
plan's runs, so the user's files are never modified. The runs and tests of a model's
patch use the `sandbox`.

    patches/<id>.patch      the diff; the id is a prefix of its SHA-256
    patches/<id>.json       the rationale, files, line counts and tests passed
    trees/<id>-<code>/      the patched copy, while it is needed
    snapshot/               the project when `open` was called; see `repository`
"""

import difflib
import fnmatch
import hashlib
import os
import posixpath
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any

from jaxlab.research.patching import sandbox, tampering
from jaxlab.research.storage.workspace import REPOSITORY, Workspace
from jaxlab.research.types import ToolError
from jaxlab.system.files import is_file

TEST_PATTERNS = "tests/*", "test_*.py", "*/test_*.py", "*_test.py", "*conftest.py"
TEST_CONFIG_PATTERNS = "pyproject.toml", "pytest.ini", "tox.ini", "setup.cfg", "*.pth"
"""Files that decide which tests are collected."""
PATCHABLE = (
    *("jaxlab/models/*", "jaxlab/optim/*", "jaxlab/optimizers.py", "jaxlab/overlap/*"),
    *("jaxlab/core/lora.py", "jaxlab/rl/policies/*", "jaxlab/rl/algorithm/loss.py"),
    *("jaxlab/rl/algorithm/advantage.py", "jaxlab/rl/algorithm/curation.py"),
)
"""The parts of jaxlab that a patch may change: what is trained, and how.

Everything else in the package, including any new folder, is protected, because it may
decide how a run is configured, evaluated or logged."""
PACKAGE_RULES = ("jaxlab/*", *(f"!{pattern}" for pattern in PATCHABLE))
MEASURES = ("benchmarks/*", "configs/*", "scripts/*", *PACKAGE_RULES)
"""The default rules for `is_protected`."""
STARTUP_HOOKS = "sitecustomize.py", "usercustomize.py", "jaxlab.py"
"""New files that Python would run first, since the copy leads PYTHONPATH."""
HARDWARE_PATHS = "/proc/cpuinfo", "/proc/meminfo", "/proc/stat", "/sys/devices/system"
OS_PATHS = "/usr/share/doc", "/usr/share/zoneinfo", "/etc/localtime", "/bin", "/usr/bin"
JOURNAL = "journal.jsonl"
"""The file that identifies a study's workspace."""
SNAPSHOT = "snapshot"
"""Folder in a workspace that holds the project as it was when the study was opened."""
WRITTEN = "agent_program"
"""Folder in a workspace that holds the program which its agents wrote."""
CACHE = ".cache"
"""Folder in a copy where its runs cache compiled programs and tokenized data."""
MAX_PATCH_LINES = 2_000
TEST_TIMEOUT_SECONDS = 600.0


def is_written(folder: Path) -> bool:
    """Returns whether a folder is the agents' program, a project that needs no git."""
    return folder.name == WRITTEN and (folder.parent / JOURNAL).exists()


def repository_root(file: Path) -> Path:
    """Returns the root of a file's git repository, or raises `ToolError`."""
    if is_written(file.parent):
        return file.parent
    process = run_git(["rev-parse", "--show-toplevel"], file.parent)
    root = Path(process.stdout.strip())
    if process.returncode != 0 or str(file.relative_to(root)) not in project_files(
        root
    ):
        raise ToolError(
            f"{file} is in no git repository, and a changed copy is made of one; work "
            "from a checkout, or run git init and git add there"
        )
    return root


def project_files(root: Path) -> list[str]:
    """Returns a project's tracked and unignored files, excluding study workspaces."""
    if is_written(root):
        return sorted(path.name for path in root.iterdir() if path.is_file())
    if root.name == SNAPSHOT and (root.parent / REPOSITORY).is_dir():
        listing = ["ls-tree", "-rz", "--name-only", "refs/base"]
        process = run_git([f"--git-dir={REPOSITORY}", *listing], root.parent)
        return [name for name in process.stdout.split("\0") if name]
    argv = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    process = run_git(argv, root)
    names = dict.fromkeys(name for name in process.stdout.split("\0") if name)
    folders = {*(parent for name in names for parent in PurePosixPath(name).parents)}
    studies = tuple(f"{f}/" for f in folders if (root / f / JOURNAL).exists())
    paths = {name: root / name for name in names if not name.startswith(studies)}
    return [name for name, p in paths.items() if not p.is_symlink() and is_file(p)]


def edits_to_diff(
    root: Path, edits: Iterable[Mapping[str, str]], files: Sequence[str] | None = None
) -> str:
    """Converts search-and-replace edits, each {file, old, new}, to a unified diff.

    `old` must occur exactly once, or `ToolError` is raised; "" creates the file.
    `files` lists the project, by default as git does.
    """
    before: dict[str, str] = {}
    after: dict[str, str] = {}
    files = project_files(root) if files is None else files
    for edit in edits:
        name, old, new = (str(edit.get(key, "")) for key in ("file", "old", "new"))
        name = str(PurePosixPath(name))
        if name not in before:
            before[name] = (root / name).read_text() if name in files else ""
            after[name] = before[name]
        count = after[name].count(old) if old else int(bool(after[name]))
        if count != (1 if old else 0):
            raise ToolError(
                f"{name}: the old text is there {count} times, and must be there once"
                if old
                else f"{name} is there already; give the old text that is replaced"
            )
        after[name] = after[name].replace(old, new) if old else new
    return "".join(_diff(name, before[name], after[name]) for name in before)


def _diff(name: str, before: str, after: str) -> str:
    lines = difflib.unified_diff(
        before.splitlines(keepends=True),
        after.splitlines(keepends=True),
        f"a/{name}" if before else "/dev/null",
        f"b/{name}",
    )
    return "".join(
        line if line.endswith("\n") else f"{line}\n\\ No newline at end of file\n"
        for line in lines
    )


def is_protected(name: str, rules: Sequence[str] = MEASURES) -> bool:
    """Returns whether a file is evaluation code, which a patch may not touch.

    As in .gitignore, the last matching pattern wins and a leading "!" exempts. `a.py`
    also covers `a/*`, since a package shadows a module. Only paths are checked; see
    also `tampering`.
    """
    for rule in reversed((*STARTUP_HOOKS, *rules)):
        if rule.startswith("!"):
            if fnmatch.fnmatchcase(name, rule[1:]):
                return False
        elif _matches(name, (rule, re.sub(r"\.py$", "/*", rule))):
            return True
    return False


def editable(rules: Sequence[str]) -> Callable[[str], bool]:
    """Returns the predicate of the files that a patch may change."""
    return lambda name: not decides_tests(name) and not is_protected(name, rules)


def _matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns)


def _numstat(diff: str, *flags: str) -> list[list[str]]:
    """Returns [added, removed, path] for each file of a diff."""
    process = run_git(["apply", "--numstat", "-z", *flags, "-"], Path("/"), diff)
    rows = [row.split("\t", 2) for row in process.stdout.split("\0") if row]
    if process.returncode != 0 or not rows:
        raise ToolError(
            f"this is no patch: {_first_line(process.stderr) or 'it is empty'}"
        )
    return rows


def validate_patch(diff: str, measures: Sequence[str] = MEASURES) -> dict[str, Any]:
    """Validates a patch; returns its `files` and its `added` and `removed` line counts.

    Raises `ToolError` if it is malformed, or touches a test or a file in `measures`.
    """
    rows = _numstat(diff)
    if diff.count("\n") > MAX_PATCH_LINES:
        raise ToolError(f"a patch has {MAX_PATCH_LINES} lines at most")
    if re.search(r"^(new|new file) mode 1[26]0000", diff, re.M) or any(
        "-" in row[:2] for row in rows
    ):
        raise ToolError("a patch changes text, and makes no links")
    # For a rename git lists only the new path; reversing the diff gives the old one.
    for _, _, path in (*rows, *_numstat(diff, "--reverse")):
        name = posixpath.normpath(path)
        for role, forbidden in (
            ("a test, or which tests there are", decides_tests(name)),
            ("how runs are measured", is_protected(name, measures)),
        ):
            if forbidden:
                raise ToolError(f"{name} decides {role}: a patch may not change it")
    return count_lines(diff)


def count_lines(diff: str) -> dict[str, Any]:
    """Returns a diff's `files`, and the lines `added` to and `removed` from text."""
    rows = _numstat(diff)
    added, removed = (sum(int(row[i]) for row in rows if row[i] != "-") for i in (0, 1))
    return {"files": [name for _, _, name in rows], "added": added, "removed": removed}


def changed_files(diff: str) -> list[str]:
    """Returns the paths that a diff adds, changes or removes."""
    rows = [*_numstat(diff), *_numstat(diff, "--reverse")] if diff else []
    return list(dict.fromkeys(name for _, _, name in rows))


def apply_patch(diff: str, tree: Path) -> None:
    """Applies a diff, which may be empty, to a folder, or raises `ToolError`."""
    process = run_git(["apply", "--whitespace=nowarn", "-"], tree, diff)
    if diff and process.returncode != 0:
        raise ToolError(f"the patch does not apply: {_first_line(process.stderr)}")


def make_tree(
    root: Path, diff: str, tree: Path, is_editable: Callable[[str], bool]
) -> None:
    """Copies a project to `tree`, and patches it.

    Raises `ToolError` if the patch does not apply, or tampers with the measurement.
    """
    staging = tree.with_name(f".{tree.name}")
    shutil.rmtree(staging, ignore_errors=True)
    (staging / CACHE).mkdir(parents=True)
    for name in project_files(root):
        (staging / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(root / name, staging / name)
    try:
        apply_patch(diff, staging)
        names = changed_files(diff)
        tampering.check_files(root, staging, names, is_editable)
        for name in names:  # bytecode misses an edit of equal size in the same second
            shutil.rmtree((staging / name).with_name("__pycache__"), ignore_errors=True)
    except ToolError:
        shutil.rmtree(staging)
        raise
    staging.rename(tree)


def ensure_tree(
    workspace: Workspace,
    patch: str,
    root: Path,
    code: str,
    is_editable: Callable[[str], bool],
) -> Path:
    """Returns a copy of the project `root` with a patch applied; creates it if missing.

    `patch` is the id of a stored patch, and `code` is the hash of the project's code.
    Together they name the copy's folder. `is_editable` is passed on to `make_tree`.
    """
    tree = workspace.root / "trees" / f"{patch}-{code[:8]}"
    if not tree.is_dir():
        make_tree(
            root, workspace.read_text(f"patches/{patch}.patch"), tree, is_editable
        )
    return tree


def is_test(name: str) -> bool:
    """Returns whether a file holds tests or their fixtures."""
    return _matches(name, TEST_PATTERNS)


def decides_tests(name: str) -> bool:
    """Returns whether a file holds tests, or decides which ones are collected."""
    return _matches(name, (*TEST_PATTERNS, *TEST_CONFIG_PATTERNS))


def remove_trees(workspace: Workspace) -> None:
    """Removes all patched copies."""
    shutil.rmtree(workspace.root / "trees", ignore_errors=True)


def sandboxed_command(
    command: Sequence[str],
    tree: Path,
    folder: Path,
    readable: Iterable[Path] = (),
    writable: Iterable[Path] = (),
) -> list[str]:
    """Returns the command that runs the code of the copy `tree` in the sandbox.

    It can also read `readable`, and write only to `folder`, `writable` and its cache.
    """
    limits = sandbox.Limits(cpu=-1, memory=-1, file=-1, files=4096, processes=4096)
    read_paths = [tree, *map(Path, (*HARDWARE_PATHS, *OS_PATHS)), *readable]
    cache = tree / CACHE
    env = {"PYTHONPATH": tree, "HOME": folder, "TMPDIR": folder, "JAXLAB_CACHE": cache}
    variables = [f"{name}={value}" for name, value in env.items()]
    writable = [cache, Path(os.devnull), *writable]
    sandboxed = sandbox.confined_command(command, folder, limits, read_paths, writable)
    return ["env", "PYTHONDONTWRITEBYTECODE=1", *variables, *sandboxed]


def run_tests(
    tree: Path,
    tests: Sequence[str],
    env: Mapping[str, str],
    data: Iterable[Path] = (),
    python: str = sys.executable,
) -> str | None:
    """Runs tests in a copy; returns None if they pass, or else pytest's output."""
    folder = tree / CACHE / "tests"
    folder.mkdir(exist_ok=True)
    argv = [python, "-m", "pytest", "-q", "--no-header", "--tb=line"]
    argv += ["-p", "no:cacheprovider", "-p", "no:xdist", "-o", "addopts=", *tests]
    try:
        process = subprocess.run(
            sandboxed_command(argv, tree, folder, data),
            cwd=tree,
            env=dict(env),
            capture_output=True,
            text=True,
            stdin=subprocess.DEVNULL,
            timeout=TEST_TIMEOUT_SECONDS,
        )
    except subprocess.TimeoutExpired:
        return f"they took more than {TEST_TIMEOUT_SECONDS:g} s"
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    output = (process.stdout + process.stderr).strip()
    return None if process.returncode == 0 else output[-1200:]


def patch_hash(diff: str) -> str:
    """Returns a patch's id."""
    return hashlib.sha256(os.fsencode(diff)).hexdigest()[:12]


def run_git(
    argv: Sequence[str], folder: Path, text: str = ""
) -> subprocess.CompletedProcess[str]:
    """Runs git; `apply` ignores any repository that encloses `folder`."""
    env = {**os.environ, "GIT_CEILING_DIRECTORIES": str(folder.parent)}
    if argv[0] != "apply":
        del env["GIT_CEILING_DIRECTORIES"]
    try:
        return subprocess.run(
            ["git", *argv],
            cwd=folder,
            env=env,
            input=text,
            capture_output=True,
            errors="surrogateescape",
        )
    except FileNotFoundError:
        raise ToolError("git is not installed, and patches need it") from None


def _first_line(text: str) -> str:
    lines = text.strip().splitlines()
    return lines[0][:300] if lines else ""
