"""Brings a try's code into the user's working tree, and keeps the user's other edits.

The working tree may be at any try, at the baseline or somewhere between, and git does
not record which. Each file is therefore merged from the version that is closest to it.
"""

import difflib
import shlex
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from jaxlab.research.patching import working_tree
from jaxlab.research.patching.repository import Entries, Repository, compare_entries
from jaxlab.research.types import ToolError


def merge_try(
    repository: Repository, root: Path, tries: Sequence[Entries], winner: Entries
) -> tuple[list[str], str]:
    """Merges `winner`, one of `tries`; returns the changed files and the undo command.

    `tries` starts with the baseline. On a conflict, it raises `ToolError` and changes
    nothing.
    """
    baseline = tries[0]
    names = {name for entries in tries for name in compare_entries(baseline, entries)}
    current = repository.hash_files(root, [n for n in names if (root / n).is_file()])
    merged = {}
    for name in sorted(names):
        versions = [entries.get(name, "") for entries in tries]
        ours = current.get(name, "")
        merged[name] = _merge_file(
            repository, root, name, ours, winner.get(name, ""), versions
        )
    old = repository.write_tree(current)
    new = repository.write_tree(merged)
    if old == new:
        return [], ""
    undo = working_tree.write_restore_patch(
        repository, root, new, old, f"apply-{new[:12]}-{old[:12]}"
    )
    apply = ["apply", "--whitespace=nowarn"]
    repository.git(apply, text=repository.diff(old, new), folder=root)
    changes = compare_entries(current, {n: e for n, e in merged.items() if e})
    return [*changes], undo


def _merge_file(
    repository: Repository,
    root: Path,
    name: str,
    ours: str,
    theirs: str,
    versions: Sequence[str],
) -> str:
    """Merges the winning try's version of one file into the user's version.

    Versions are given as entries: a file's mode and object id, or "" if it is absent.

    Args:
        repository: the study's repository, which stores all versions.
        root: the user's working tree, for the error message.
        name: the file's path.
        ours: the version in the working tree.
        theirs: the winner's version.
        versions: the version of each try, beginning with the baseline's.

    Returns:
        The merged file's entry.

    Raises:
        ToolError: the user's own edits overlap the winner's.
    """
    if ours in versions:
        return theirs
    if not ours:  # the user has deleted it
        return "" if theirs == versions[0] else theirs
    if not theirs:  # the user has edited a file that the winner lacks
        return ours
    latest_first = [entry for entry in reversed(versions) if entry]
    ancestor = find_closest(repository, latest_first, ours)
    merged = merge_entries(repository, ours, ancestor, theirs)
    if merged is None:
        stash = shlex.join(["git", "-C", str(root), "stash", "-u", "--", name])
        raise ToolError(
            f"your own edits of {name} overlap the try's, so nothing was changed; set "
            f"them aside with `{stash}`, and repeat the command"
        )
    return merged


def find_closest(repository: Repository, versions: Sequence[str], entry: str) -> str:
    """Returns the first of a file's `versions` that differs least from `entry`."""
    if entry in versions:
        return entry
    if len(set(versions)) == 1:
        return versions[0]
    texts = {x: repository.read_blob(x) if x else b"" for x in {*versions, entry}}
    distinct = dict.fromkeys(versions)
    return min(distinct, key=lambda x: _count_changed_lines(texts[x], texts[entry]))


def merge_entries(
    repository: Repository, ours: str, ancestor: str, theirs: str
) -> str | None:
    """Returns the three-way merge of a file's entries, or None on a conflict."""
    if ours in (ancestor, theirs):
        return theirs
    if not (ours and ancestor and theirs):
        return None
    merged = _merge_text(*map(repository.read_blob, (ours, ancestor, theirs)))
    return None if merged is None else repository.write_blob(merged, ours)


def _count_changed_lines(old: bytes, new: bytes) -> int:
    old_lines = old.splitlines()
    new_lines = new.splitlines()
    blocks = difflib.SequenceMatcher(None, old_lines, new_lines).get_matching_blocks()
    return len(old_lines) + len(new_lines) - 2 * sum(block.size for block in blocks)


def _merge_text(ours: bytes, ancestor: bytes, theirs: bytes) -> bytes | None:
    """Returns the three-way merge of a file, or None on a conflict."""
    if ancestor == theirs:  # git refuses binary files even then
        return ours
    texts = {"ours": ours, "ancestor": ancestor, "theirs": theirs}
    with tempfile.TemporaryDirectory() as scratch:
        for name, text in texts.items():
            Path(scratch, name).write_bytes(text)
        command = ["git", "merge-file", "--stdout", *texts]
        process = subprocess.run(command, cwd=scratch, capture_output=True)
    return None if process.returncode else process.stdout
