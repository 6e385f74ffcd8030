"""Tools with which an agent reads the project's code and proposes a patch.

An arm uses a patch through the override `patch`; see `patching.patches`.
"""

import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jaxlab.research.experimentation import (
    added_settings,
    arms,
    command_lines,
    environment,
    libraries,
    program_files,
    snapshots,
    written_program,
)
from jaxlab.research.experimentation.fingerprint import TRAINER
from jaxlab.research.experimentation.program_schema import load_program
from jaxlab.research.experimentation.task_settings import check_names, declare
from jaxlab.research.patching import patches, stacking, untracked
from jaxlab.research.tool import Context, Result, tool
from jaxlab.research.types import ToolError

MAX_LINES = 400


@tool("pure")
def read_code(
    context: Context, path: str = "", first: int = 1, lines: int = 120, of: str = ""
) -> dict[str, Any]:
    """Reads a source file of the project under study, or lists a directory.

    In jaxlab, the optimizers are in jaxlab/optim/ and the model in
    jaxlab/models/gpt.py.

    Args:
        path: relative to the project's root; empty: list the root.
        first: first line to return, from 1.
        lines: number of lines.
        of: TOML file of an external program; empty: the study's only one, or jaxlab.
    """
    of = of or _only_program(context)
    live, _ = find_project(context, of)
    root = locate_code(context, of)
    files = patches.project_files(root)
    path = path.removeprefix(f"{live}/")
    if patches.is_written(root):
        path = path.removeprefix(patches.WRITTEN)
    path = path.strip("/.") if path.strip("./") == "" else path.strip("/")
    if path in files:
        text = (root / path).read_text(errors="replace").splitlines()
        begin = max(first, 1)
        count = max(min(lines, MAX_LINES), 1)
        excerpt = "\n".join(text[begin - 1 :][:count])
        return {"path": path, "lines": len(text), "first": begin, "text": excerpt}
    descendants = [name for name in files if not path or name.startswith(f"{path}/")]
    if not descendants:
        raise ToolError(f"there is no {path!r}; read_code without a path lists what is")
    depth = len(Path(path).parts)
    entries = {"/".join(Path(name).parts[: depth + 1]) for name in descendants}
    return {"folder": path or ".", "has": sorted(entries)}


@tool("idempotent")
def propose_patch(
    context: Context,
    why: str,
    tests: list[str],
    edits: list[dict[str, str]] = [],  # noqa: B006
    diff: str = "",
    of: str = "",
    parent: str = "",
    settings: added_settings.Settings | None = None,
    task_settings: list[str] | None = None,
) -> Result:
    """Stores a code change, runs tests on it, and returns its patch ID.

    Pass the ID to `try`, or give an arm the override {"patch": ID}. A patch may change
    neither the tests nor the code that measures the metric.

    Args:
        why: one sentence that describes the change, for the paper.
        tests: the project's tests that cover it, as FILE or FILE::TEST; all must pass.
        edits: each {"file": path, "old": text that occurs once, "new": replacement}. An
            empty "old" creates the file.
        diff: a unified diff, instead of `edits`.
        of: TOML file of an external program; empty: the study's only one, or jaxlab.
        parent: ID of an earlier patch to apply this one on top of.
        settings: new settings that the patched code reads, with their defaults. Arms
            with this patch can override them. A program receives them like its other
            fields; in jaxlab, name a new dataclass field, such as "optimizer.gain".
        task_settings: those of `settings` that make the task easier or harder. Put any
            such change behind one of them, with a default that keeps the task.
    """
    workspace = context.workspace
    of = of or _only_program(context)
    _, protected = find_project(context, of)
    root = locate_code(context, of)
    is_editable = patches.editable(protected)
    if patches.is_written(root):  # agents also know its files by their workspace paths
        edits = [
            edit | {"file": edit.get("file", "").removeprefix(f"{patches.WRITTEN}/")}
            for edit in edits
        ]
    has_diff = bool(diff.strip())
    if bool(edits) == has_diff:
        raise ToolError("give either edits or a diff")
    why = " ".join(why.split())
    if not 10 <= len(why) <= 400:
        raise ToolError("why takes a sentence, of 400 letters at most")

    settings = settings or {}
    check_names(task_settings, settings)
    if parent:
        parent_path = f"patches/{parent}.patch"
        if not workspace.exists(parent_path):
            raise ToolError(f"there is no patch {parent!r} to build on")
        if workspace.exists(parent_record := f"patches/{parent}.json"):
            settings = workspace.read_json(parent_record).get("settings", {}) | settings
        inherited = workspace.read_text(parent_path)
        diff = stacking.stack_patch(root, inherited, edits, diff, is_editable)
    elif not has_diff:
        diff = patches.edits_to_diff(root, edits)
    if not diff.endswith("\n"):
        diff += "\n"
    changed = patches.validate_patch(diff, protected)
    _check_test_names(root, tests)

    if settings:
        diff = added_settings.declare_in_diff(diff, settings)
        changed["settings"] = settings
    patch_id = patches.patch_hash(diff)
    diff_path = f"patches/{patch_id}.patch"
    record_path = f"patches/{patch_id}.json"
    workspace.write_text(diff_path, diff)
    # A record means that the tests have passed, so a replay does not run them again.
    recorded_study = context.options.get("recorded")
    if recorded_study:
        recorded_file = Path(recorded_study, record_path)
        if recorded_file.exists():
            workspace.write_bytes(record_path, recorded_file.read_bytes())
    if not workspace.exists(record_path):
        _test_patch(context, patch_id, of, tests, is_editable)
        record = {"id": patch_id, "why": why, "tests": tests}
        workspace.write_json(record_path, record | changed)

    declare(context, task_settings)
    record = workspace.read_json(record_path)
    summary = {"patch": patch_id, "files": record["files"], "tests": record["tests"]}
    return Result(summary, (workspace.ref(diff_path), workspace.ref(record_path)))


def _check_test_names(root: Path, tests: list[str]) -> None:
    """Raises `ToolError` if a test is unknown, or none is named though some exist."""
    files = patches.project_files(root)
    for test in tests:
        file = test.partition("::")[0]
        if file not in files:
            raise ToolError(f"there is no test {test!r}; read_code lists the files")
    if not tests and any(patches.is_test(name) for name in files):
        raise ToolError("name the project's tests that cover the change")


def _choose_test_python(context: Context, of: str, root: Path) -> libraries.Python:
    """Returns the Python of the user's program if that has pytest, or else jaxlab's."""
    own = libraries.Python(Path(sys.executable))
    # A command that agents wrote must never run outside the sandbox.
    if not of or patches.is_written(root):
        return own
    path = arms.config_path(of, context)
    if path.suffix != ".toml":
        return own
    program = load_program(snapshots.locate(context, path))
    words = command_lines.split_command(program.command)
    folders = libraries.list_project_folders(path.parent / program.cwd, root)
    for python in libraries.find_pythons(words, folders):
        if any(Path(x, "pytest").is_dir() for x in python.search_path):
            return python
    return own


def _test_patch(
    context: Context,
    patch_id: str,
    of: str,
    tests: list[str],
    is_editable: Callable[[str], bool],
) -> None:
    """Runs `tests` in a temporary, patched copy; raises `ToolError` if they fail."""
    # The tests run the model's code, so they get none of the user's `pass_env`.
    env = environment.run_environment(context.options | {"pass_env": ()})
    # The copy is named after this call, so that no run uses it when it is removed.
    call_hash = patches.patch_hash(context.call)
    code = locate_code(context, of)
    tree = patches.ensure_tree(
        context.workspace, patch_id, code, call_hash, is_editable
    )
    root, _ = find_project(context, of)
    python = _choose_test_python(context, of, root)
    readable = untracked.link_untracked(root, tree) + python.list_runtime_paths()
    failure = None
    try:
        if tests:
            executable = str(python.executable)
            failure = patches.run_tests(tree, tests, env, readable, executable)
    finally:
        shutil.rmtree(tree)
    if failure:
        raise ToolError(f"the tests fail with this patch: {failure}")


def _only_program(context: Context) -> str:
    """Returns the program that a study is about, or "" unless it is exactly one."""
    if context.workspace.exists(written_program.CONFIG):
        return written_program.CONFIG
    configs = context.options.get("configs", ())
    return configs[0] if len(configs) == 1 and configs[0].endswith(".toml") else ""


def find_project(context: Context, of: str) -> tuple[Path, tuple[str, ...]]:
    """Returns a project's git root and its rules for `patches.is_protected`.

    `of` is an external program's TOML file; "" means the trainer's project.
    """
    if not of:
        trainer = arms.trainer_path(context.options)
        # jaxlab's trainer needs nothing outside the package, where a new file could
        # shadow an installed module.
        strict = "*", *patches.PACKAGE_RULES
        rules = strict if trainer == TRAINER else patches.MEASURES
        return patches.repository_root(trainer), rules
    path = arms.config_path(of, context)
    if path.suffix != ".toml":
        return find_project(context, "")
    snapshot = snapshots.find(context, path)
    root = Path(snapshot["root"]) if snapshot else patches.repository_root(path)
    folder = path.parent.relative_to(root)
    program = load_program(snapshots.locate(context, path))
    measures = [*program.measures, *program_files.scoring_files(program)]
    protected = (str(folder / name) for name in measures)
    return root, (*patches.PACKAGE_RULES, str(path.relative_to(root)), *protected)


def locate_code(context: Context, of: str) -> Path:
    """Returns the folder with the code that a patch changes: a program's snapshot."""
    if of and (path := arms.config_path(of, context)).suffix == ".toml":
        if snapshot := snapshots.find(context, path):
            repository = snapshots.open_repository(context.workspace, snapshot)
            return repository.ensure_tree("none", [])
    return find_project(context, of)[0]


TOOLS = (read_code, propose_patch)
