"""Applies the edits of tries to the user's files by git's three-way merge.

The working tree may be at any try, at the baseline or somewhere between, and git does
not record which. So every edit is merged, in order. One that is there already changes
nothing, and at a conflict the user's lines stay.

A version of a file is given as an entry: its mode and object id, or "" if it is absent.
"""

import dataclasses
import subprocess
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from jaxlab.research.patching.repository import Entries, Repository, compare_entries


class Edit(NamedTuple):
    """The edited files without and with an edit; an absent file's entry is empty."""

    before: Entries
    after: Entries

    def list_files(self) -> list[str]:
        """Returns the files that the edit changes."""
        return list(compare_entries(self.before, self.after))

    def reverse(self) -> Edit:
        """Returns the edit that undoes this one."""
        return Edit(self.after, self.before)

    def select(self, names: Iterable[str]) -> Edit:
        """Returns the part of the edit that is in the files `names`."""
        names = sorted(self.before.keys() & set(names))
        before = {name: self.before[name] for name in names}
        return Edit(before, {name: self.after[name] for name in names})

    def split(self) -> list[Edit]:
        """Returns one edit for each changed file."""
        return [self.select([name]) for name in self.list_files()]


class Merge(NamedTuple):
    """The result of `Merger.apply_edits`."""

    files: Entries
    conflicts: list[str]
    """The files whose own lines keep an edit from replacing the text that it should."""
    overlaps: list[str]
    """The files that have their own lines in the place of an edit's text."""


@dataclasses.dataclass(frozen=True)
class Merger:
    """Merges the versions that a study's repository stores."""

    repository: Repository

    def apply_edits(self, files: Entries, edits: Sequence[Edit]) -> Merge:
        """Merges each of `edits` into the user's `files`."""
        merged = dict(files)
        blocked = []
        for i, edit in enumerate(edits):
            for name in edit.list_files():
                versions = edit.before[name], edit.after[name]
                merged[name], is_clean = self.merge(merged.get(name, ""), *versions)
                if not is_clean:
                    blocked.append((i, name))
        conflicts = set()
        overlaps = set()
        for i, name in blocked:
            # A later edit of the same lines may have done the blocked one's work.
            goal = edits[i].after[name]
            for later in (edit for edit in edits[i + 1 :] if name in edit.before):
                goal, _ = self.merge(goal, later.before[name], later.after[name])
            if self.has_edit(merged[name], edits[i].before[name], goal):
                continue
            is_changed = any(
                files.get(x, "") != merged[x] for x in edits[i].list_files()
            )
            if is_changed or self._is_pending(merged[name], edits[i], name, goal):
                conflicts.add(name)
            else:
                overlaps.add(name)
        return Merge(merged, sorted(conflicts), sorted(overlaps))

    def has_edit(self, entry: str, before: str, after: str) -> bool:
        """Returns whether a file has the change from `before` to `after`."""
        return self.merge(entry, before, after) == (entry, True)

    def merge(self, ours: str, ancestor: str, theirs: str) -> tuple[str, bool]:
        """Returns a merge, with `ours` at each conflict, and whether it is clean."""
        if theirs in (ours, ancestor):
            return ours, True
        if ours == ancestor:
            return theirs, True
        if not (ours and ancestor and theirs):
            return ours, False
        versions = {"ours": ours, "ancestor": ancestor, "theirs": theirs}
        with tempfile.TemporaryDirectory() as scratch:
            for name, entry in versions.items():
                Path(scratch, name).write_bytes(self.repository.read_blob(entry))
            process = _merge_file(scratch, *versions)
            if is_conflict := process.returncode != 0:
                process = _merge_file(scratch, "--ours", *versions)
        if process.returncode:  # git merges no binary files
            return ours, False
        is_mode_changed = ancestor.split()[0] != theirs.split()[0]
        like = theirs if is_mode_changed else ours
        return self.repository.write_blob(process.stdout, like), not is_conflict

    def _is_pending(self, entry: str, edit: Edit, name: str, goal: str) -> bool:
        """Returns whether a file still has lines that an edit replaces.

        Otherwise the user has written their own in that place.
        """
        ours, before, after, wanted = (
            set(self.repository.read_blob(x).splitlines()) if x else set()
            for x in (entry, edit.before[name], edit.after[name], goal)
        )
        if removed := before - after:
            return bool((removed & ours) - wanted)
        return bool(((after - before) & wanted) - ours)


def _merge_file(folder: str, *argv: str) -> subprocess.CompletedProcess[bytes]:
    command = ["git", "merge-file", "--stdout", *argv]
    return subprocess.run(command, cwd=folder, capture_output=True)
