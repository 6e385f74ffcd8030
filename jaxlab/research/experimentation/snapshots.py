"""Stores the user's project as git sees it, so that a study measures one version.

The verbs store their one project when the study opens, in the workspace's own
`Repository`. The built-in agents may compare several projects, and store each one in
`snapshots/` when they first read it.
"""

import json
import os
import re
import shutil
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.errors import UserError
from jaxlab.research.experimentation import program_files, program_inputs
from jaxlab.research.experimentation.program_schema import load_program
from jaxlab.research.patching import outputs, patches, untracked, working_tree
from jaxlab.research.patching.repository import BASE, Repository, compare_entries
from jaxlab.research.storage.journal import Event, hash_json
from jaxlab.research.storage.state import fold_events
from jaxlab.research.storage.workspace import SNAPSHOTS, Workspace
from jaxlab.research.tool import Context
from jaxlab.research.types import ToolError
from jaxlab.system import logs
from jaxlab.system.files import write_text

logger = logs.get_logger(__name__)
Snapshot = dict[str, Any]
"""The project's `root` and the `hash` of its files. The agents' snapshots also have
their `folder` in the workspace, and the `config` that they were taken for."""
_RECORD = "project.json"
_LOG = re.compile(r".*\.(log|out|err|swp)|(.*[/_-])?log\d*\.txt")
OUTSIDE_GIT = (
    "{file} is in no git checkout: only settings can vary, and a program runs in a "
    "folder that has only its `files` and `data`; run git init and git add there"
)


def open_repository(workspace: Workspace, snapshot: Mapping[str, Any]) -> Repository:
    """Returns the repository that stores a snapshot."""
    return Repository(workspace, snapshot.get("folder", ""))


def store(repository: Repository, root: Path, file: Path, known: Sequence[str]) -> str:
    """Stores the checkout of a config `file`, and returns the hash of its contents.

    It omits the untracked files that match the `known` patterns of outputs.
    """
    leftovers = []
    if file.suffix == ".toml":
        data = program_inputs.list_data(load_program(file), file.parent)
        leftovers = _select_leftovers(patches.project_files(root), known, root, data)
    working_tree.commit_baseline(repository, root, set(leftovers))
    return _hash_code(repository, root)


def _hash_code(repository: Repository, root: Path) -> str:
    """Hashes a snapshot without documents and logs, whose edits repeat no runs."""
    entries = repository.read_tree(BASE)
    log_files = {name for name in entries if _LOG.fullmatch(name)}
    tree = repository.ensure_tree("none", [])
    omitted = log_files - working_tree.list_tracked(root)
    omitted |= working_tree.find_documents(tree, entries, entries)
    return repository.write_tree(entries | dict.fromkeys(omitted, ""))


def find(context: Context, file: Path) -> Snapshot | None:
    """Returns the snapshot of a config's or program's project; None outside git."""
    if "led_by" in context.options:
        return context.options.get("snapshot")
    workspace = context.workspace
    for snapshot in _read_all(workspace):
        if file.is_relative_to(snapshot["root"]):
            tree = open_repository(workspace, snapshot).ensure_tree("none", [])
            if (tree / file.relative_to(snapshot["root"])).is_file():
                return snapshot
    if "recorded" in context.options:  # a replay has those of the recorded study
        return None
    try:
        root = patches.repository_root(file)
    except ToolError:
        return None
    if patches.is_written(root) or (root / patches.JOURNAL).exists():
        return None  # the files are a study's own
    if any(snapshot["root"] == str(root) for snapshot in _read_all(workspace)):
        raise ToolError(f"{file} is newer than the study's snapshot of its project")
    return _take(workspace, context.events(), root, file)


def locate(context: Context, file: Path) -> Path:
    """Returns the version of a config or program that the study measures."""
    if (snapshot := find(context, file)) is None:
        return file
    tree = open_repository(context.workspace, snapshot).ensure_tree("none", [])
    return tree / file.relative_to(snapshot["root"])


def _take(
    workspace: Workspace, events: Sequence[Event], root: Path, file: Path
) -> Snapshot:
    known = outputs.list_baseline_patterns(events, str(root)) or []
    for study in fold_events(events).options.get("past", ()):
        known += study.get("outputs", ())
    if file.suffix == ".toml":
        known += program_files.list_outputs(load_program(file), root)
    folder = f"{SNAPSHOTS}/{hash_json([str(root)])[:8]}"
    shutil.rmtree(workspace.root / folder, ignore_errors=True)
    snapshot = {"root": str(root), "folder": folder, "config": str(file)}
    snapshot["hash"] = store(open_repository(workspace, snapshot), root, file, known)
    _write(workspace, snapshot)
    return snapshot


def _write(workspace: Workspace, snapshot: Snapshot) -> None:
    write_text(workspace.root / snapshot["folder"] / _RECORD, json.dumps(snapshot))


def _read_all(workspace: Workspace) -> list[Snapshot]:
    paths = sorted(workspace.root.glob(f"{SNAPSHOTS}/*/{_RECORD}"))
    return [json.loads(path.read_text()) for path in paths]


def update_arm(workspace: Workspace, resolved: dict[str, Any]) -> dict[str, Any]:
    """Returns a plan's arm with the current hash of its snapshot."""
    planned = resolved.get("snapshot", {})
    for snapshot in _read_all(workspace):
        if snapshot["folder"] == planned.get("folder"):
            return resolved | {"snapshot": planned | {"hash": snapshot["hash"]}}
    return resolved


def refresh(workspace: Workspace, events: Sequence[Event]) -> None:
    """Updates a resumed study's snapshots of the user's projects, if that is harmless.

    It is harmless if the study has no plan yet, or if all of its runs have failed.
    Otherwise the snapshots stay as they are, and a warning names the source files whose
    edits the study does not measure.
    """
    statuses = set(fold_events(events).runs.values())
    has_failed = bool(statuses - {"cancelled"}) and not statuses & {"done", "running"}
    has_plan = any(event.kind == "plan" for event in events)
    for snapshot in _read_all(workspace):
        root = Path(snapshot["root"])
        config = Path(snapshot["config"])
        if not config.is_file():  # the next run reports it, if there is one
            continue
        if has_failed or not has_plan:
            try:
                _take(workspace, events, root, config)
            except ToolError as error:
                raise UserError(f"{error}; fix this and repeat the command") from None
            continue
        repository = open_repository(workspace, snapshot)
        stored = repository.read_tree(BASE)
        current = repository.hash_files(root, patches.project_files(root), store=False)
        names = compare_entries(stored, current)
        if edited := [name for name in names if name.endswith(outputs.SOURCES)]:
            logger.warning(
                f"warning: the study measures {', '.join(edited[:5])} as of its start; "
                "to measure your edits, start a new study with --past"
            )


def find_outputs(
    context: Context, resolved: Mapping[str, Any], runs: Sequence[str]
) -> tuple[list[str], list[str]]:
    """Returns the patterns of these runs' unrecorded outputs, and their leftovers.

    Leftovers existed before the runs, because a manual run had left them.
    """
    root, live = program_inputs.locate_project(resolved)
    known = outputs.list_baseline_patterns(context.events(), str(root)) or []
    written = outputs.read_written(context.workspace, runs)
    if all(outputs.find_output(name, known) for name in written):
        return [], []
    file = Path(resolved["program"]["file"])
    data = program_inputs.list_data(load_program(file), live)
    stored = open_repository(context.workspace, resolved["snapshot"]).read_tree(BASE)
    sources = working_tree.list_tracked(root) or set(stored)
    sources |= {name for name in stored if name.endswith(outputs.SCRIPTS)}
    sources.add(str((live / file.name).relative_to(root)))
    sources |= select_data(written, root, data)
    patterns = [p for p in outputs.to_patterns(written, sources) if p not in known]
    hashes = program_inputs.read_hashes(resolved) or {}
    given = [*stored, *hashes.get("copied", ()), *hashes.get("shared", ())]
    return patterns, _select_leftovers(given, patterns, root, data)


def revise(workspace: Workspace, snapshot: Snapshot, omitted: Sequence[str]) -> None:
    """Removes files from a snapshot of the built-in agents, and gives it a new hash."""
    repository = open_repository(workspace, snapshot)
    entries = repository.read_tree(BASE)
    ignored = [name for name in omitted if name not in entries]
    tree = repository.write_tree(entries | dict.fromkeys(omitted, ""))
    repository.git(["update-ref", BASE, tree])
    shutil.rmtree(repository.ensure_tree("none", []))
    patches.remove_trees(workspace)
    record = json.loads(repository.path.with_name(_RECORD).read_text())
    code = _hash_code(repository, Path(record["root"]))
    if ignored or code == record["hash"]:
        code = hash_json([record["hash"], code])  # the files alone do not show it
    record["hash"] = code
    _write(workspace, record)


def select_data(names: Collection[str], root: Path, data: Sequence[Path]) -> set[str]:
    """Returns those of `names` that are among `data`, or in a usual folder of data."""
    return {
        name
        for name in names
        if untracked.is_usual_input(os.path.dirname(name) or name)
        or any(map((root / name).is_relative_to, data))
    }


def _select_leftovers(
    names: Sequence[str], patterns: Sequence[str], root: Path, data: Sequence[Path]
) -> list[str]:
    """Returns the outputs among `names` that are neither in git nor data."""
    matching = {name for name in names if outputs.find_output(name, patterns)}
    matching -= working_tree.list_tracked(root)
    return sorted(matching - select_data(matching, root, data))
