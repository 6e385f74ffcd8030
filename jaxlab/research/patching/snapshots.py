"""Snapshots of a working tree, and patches that build on earlier ones.

A study that its user's own agent leads copies the project to `snapshot/` when it is
opened. Each later state of the working tree is stored as one diff against that copy, so
changes stack, and every attempt can be rerun whatever the working tree now holds. The
user made these changes, so they run without the sandbox. The repository is only read.
"""

import filecmp
import hashlib
import os
import shutil
import sys
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from jaxlab.research.patching import patches
from jaxlab.research.storage.workspace import Workspace

FILE_LIST = "snapshot.json"
NOT_CODE = (".md", ".rst", ".log", ".tsv", ".out", ".patch", ".orig")
"""Suffixes of the notes and logs that an agent keeps beside the code."""


def take_snapshot(workspace: Workspace, root: Path) -> dict[str, str]:
    """Copies a project into the workspace; returns its `root` and content `hash`."""
    base, sha = workspace.root / patches.SNAPSHOT, hashlib.sha256()
    patches.make_tree(root, "", base)
    names = sorted(patches.project_files(root))
    for name in names:
        with open(base / name, "rb") as file:
            sha.update(
                f"{name}\0".encode() + hashlib.file_digest(file, "sha256").digest()
            )
    workspace.write_json(FILE_LIST, names)
    return {"root": str(root), "hash": sha.hexdigest()}


def diff_working_tree(
    workspace: Workspace, root: Path, protected: Sequence[str]
) -> tuple[str, list[str]]:
    """Returns the diff from the snapshot to `root`, and the changed files it omits.

    Those are binary files, notes, tests and files that are `protected`.
    """
    base, known = workspace.root / patches.SNAPSHOT, workspace.read_json(FILE_LIST)
    changed = _differing(base, root, {*known, *patches.project_files(root)})
    omitted = [
        name
        for name in changed
        if name.endswith(NOT_CODE)
        or patches.decides_tests(name)
        or patches.is_protected(name, protected)
        or not all(_is_text(folder / name) for folder in (base, root))
    ]
    return diff_folders(base, root, set(changed) - set(omitted)), omitted


def diff_patches(base: Path, old: str, new: str) -> str:
    """Returns the diff from `base` with the patch `old` to `base` with `new`."""
    names = {*patches.changed_files(old), *patches.changed_files(new)}
    with tempfile.TemporaryDirectory() as scratch:
        folders = Path(scratch, "old"), Path(scratch, "new")
        for folder, diff in zip(folders, (old, new), strict=True):
            _copy_files(base, folder, names)
            patches.apply_patch(diff, folder)
        return diff_folders(*folders, names)


def stack_patch(
    root: Path, parent: str, edits: Sequence[Mapping[str, str]], diff: str = ""
) -> str:
    """Returns one diff against `root`: the diff `parent`, then `edits` or `diff`."""
    with tempfile.TemporaryDirectory() as scratch:
        tree, inherited = Path(scratch, "tree"), patches.changed_files(parent)
        patches.make_tree(root, parent, tree)
        if not diff.strip():
            names = {*patches.project_files(root), *inherited}
            files = [name for name in names if (tree / name).is_file()]
            diff = patches.edits_to_diff(tree, edits, files)
        diff = diff if diff.endswith("\n") else f"{diff}\n"
        patches.apply_patch(diff, tree)
        return diff_folders(root, tree, {*inherited, *patches.changed_files(diff)})


def diff_folders(old: Path, new: Path, names: Iterable[str]) -> str:
    """Returns the unified diff of the named text files, which may be missing."""
    names = _differing(old, new, names)
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        _copy_files(old, folder / "a", names)
        _copy_files(new, folder / "b", names)
        flags = "--no-index --no-prefix --no-renames --no-color --no-ext-diff -U3"
        flags += " --no-textconv --text --output=diff"  # a pipe would lose CRLF
        patches.run_git(["diff", *flags.split(), "a", "b"], folder)
        return (folder / "diff").read_bytes().decode()


def import_prefix(snapshot: Mapping[str, str], is_program: bool) -> list[str]:
    """Returns the argv prefix with which Python imports from the copy `tree`.

    Otherwise an editable install of the project would load the working tree, `root`.
    """
    root, tree = Path(snapshot["root"]), Path(snapshot["tree"])
    inherited = [*filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
    paths = [Path(path).resolve() for path in (*inherited, *sys.path) if path]
    moved = [tree / p.relative_to(root) for p in paths if p.is_relative_to(root)]
    ours = [str(path) for path in (*moved, tree, tree / "src") if path.is_dir()]
    search = os.pathsep.join(dict.fromkeys([*ours, *inherited]))
    # The trainer starts in the working tree, which `python -m` would search first.
    return [
        "env",
        f"PYTHONPATH={search}",
        *([] if is_program else ["PYTHONSAFEPATH=1"]),
    ]


def _differing(old: Path, new: Path, names: Iterable[str]) -> list[str]:
    def differs(a: Path, b: Path) -> bool:
        if a.is_file() and b.is_file():
            return not filecmp.cmp(a, b, shallow=False)
        return a.is_file() or b.is_file()

    filecmp.clear_cache()  # it would miss an edit within one tick of the file clock
    return sorted(name for name in names if differs(old / name, new / name))


def _copy_files(source: Path, target: Path, names: Iterable[str]) -> None:
    target.mkdir()
    for name in names:
        if (source / name).is_file():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source / name, target / name)


def _is_text(path: Path) -> bool:
    try:
        return not path.is_file() or "\0" not in path.read_bytes().decode()
    except UnicodeDecodeError:
        return False
