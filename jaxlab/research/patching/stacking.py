"""Combines a patch and further edits into one diff against the project."""

import shutil
import tempfile
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path

from jaxlab.research.patching import patches


def stack_patch(
    root: Path,
    parent: str,
    edits: Sequence[Mapping[str, str]],
    diff: str,
    is_editable: Callable[[str], bool],
) -> str:
    """Returns one diff against `root`: the diff `parent`, then `edits` or `diff`."""
    with tempfile.TemporaryDirectory() as scratch:
        tree = Path(scratch, "tree")
        inherited = patches.changed_files(parent)
        patches.make_tree(root, parent, tree, is_editable)
        if not diff.strip():
            names = {*patches.project_files(root), *inherited}
            files = [name for name in names if (tree / name).is_file()]
            diff = patches.edits_to_diff(tree, edits, files)
        diff = diff if diff.endswith("\n") else f"{diff}\n"
        patches.apply_patch(diff, tree)
        return diff_folders(root, tree, {*inherited, *patches.changed_files(diff)})


def diff_folders(old: Path, new: Path, names: Collection[str]) -> str:
    """Returns the unified diff of the named text files, which may be missing."""
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        for source, target in (old, folder / "a"), (new, folder / "b"):
            target.mkdir()
            for name in names:
                if (source / name).is_file():
                    (target / name).parent.mkdir(parents=True, exist_ok=True)
                    shutil.copy(source / name, target / name)
        flags = "--no-index --no-prefix --no-renames --no-color --no-ext-diff -U3"
        flags += " --no-textconv --text --output=diff"  # a pipe would lose CRLF
        patches.run_git(["diff", *flags.split(), "a", "b"], folder)
        return (folder / "diff").read_bytes().decode()
