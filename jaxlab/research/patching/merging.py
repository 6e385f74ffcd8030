"""Applies the edits of tries to the user's files, and keeps the user's own lines.

The working tree may be at any try, at the baseline or somewhere between, and git does
not record which. So an edit is applied to a file only if the file has text that the
edit replaces, and then by git's three-way merge:

    for edit in edits:
        if the files have text of edit.before:
            files = merge(ours=files, ancestor=edit.before, theirs=edit.after)

A version of a file is given as an entry: its mode and object id, or "" if it is absent.
"""

import dataclasses
import io
import re
import subprocess
import sys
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

    def reverse(self) -> "Edit":
        """Returns the edit that undoes this one."""
        return Edit(self.after, self.before)

    def select(self, names: Iterable[str]) -> "Edit":
        """Returns the part of the edit that is in the files `names`."""
        names = sorted(self.before.keys() & set(names))
        before = {name: self.before[name] for name in names}
        return Edit(before, {name: self.after[name] for name in names})

    def split(self) -> list["Edit"]:
        """Returns one edit for each changed file."""
        return [self.select([name]) for name in self.list_files()]


class Hunk(NamedTuple):
    """Adjacent lines that differ between two versions, numbered from 0 in each."""

    old: range
    new: range


class Merge(NamedTuple):
    """The result of `Merger.apply_edits`."""

    files: Entries
    conflicts: list[str]
    """The files whose own lines keep an edit from replacing the text that it should."""
    overlaps: list[str]
    """The files that have their own lines in the place of an edit's text."""


# Other changes than those of lines are hunks before the first line.
_MODE = Hunk(range(-2, -1), range(-2, -1))
_EXISTENCE = Hunk(range(-2, sys.maxsize - 2), range(-2, sys.maxsize - 2))
_HUNK_HEADER = re.compile(r"^@@ -(\d+)(?:,(\d+))? \+(\d+)(?:,(\d+))? @@", re.MULTILINE)


@dataclasses.dataclass(frozen=True)
class Merger:
    """Compares and merges the versions that a study's repository stores."""

    repository: Repository
    _hunks: dict[tuple[str, str], list[Hunk]] = dataclasses.field(default_factory=dict)

    def apply_edits(
        self, files: Entries, edits: Sequence[Edit], goal: Entries
    ) -> Merge:
        """Applies each edit to the files that have its text, or to none on a conflict.

        Args:
            files: the user's versions.
            edits: the edits, in the order in which they are applied.
            goal: the code to which they lead. Text that it shares with an edit is no
                sign that the edit is needed.
        """
        files = dict(files)
        overlaps = set()
        blocked = []
        for edit in edits:
            names = self.list_applicable(files, edit, goal)
            merged = {name: self._merge(files, edit, name) for name in names}
            overlapping = {
                name
                for name in edit.list_files()
                if name not in names and self._has_own_lines(files, edit, name, edits)
            }
            overlaps |= overlapping
            failed = overlapping | {name for name in names if merged[name] is None}
            if failed:
                blocked.append((edit, failed))
            else:
                files |= {name: entry or "" for name, entry in merged.items()}
        # Two tries may share text, so that a later edit does a blocked one's work.
        conflicts = set()
        for edit, failed in blocked:
            if self.list_applicable(files, edit, goal):
                conflicts |= failed
        return Merge(files, sorted(conflicts), sorted(overlaps))

    def list_applicable(self, files: Entries, edit: Edit, goal: Entries) -> list[str]:
        """Returns the files with text that `edit` replaces, and that `goal` lacks."""
        names = []
        for name in edit.list_files():
            versions = edit.before[name], edit.after[name]
            ours = self.find_intact(*versions, files.get(name, ""))
            if ours and ours - self.find_intact(*versions, goal.get(name, "")):
                names.append(name)
        return names

    def find_intact(self, old: str, new: str, entry: str) -> set[Hunk]:
        """Returns the hunks from `old` to `new` at which `entry` has `old`'s text."""
        changes = self._diff(old, entry)
        return {
            hunk
            for hunk in self._diff(old, new)
            if not any(_touches(change.old, hunk.old) for change in changes)
        }

    def has_text(self, old: str, new: str, entry: str) -> bool:
        """Returns whether `entry` has the text of `old` wherever `new` differs."""
        return self.find_intact(old, new, entry) == set(self._diff(old, new))

    def omit_hunks(self, old: str, new: str, omitted: set[Hunk]) -> str:
        """Returns `new` with the text of `old` at some hunks from `old` to `new`."""
        if not omitted:
            return new
        if omitted == set(self._diff(old, new)):
            return old
        old_lines = self._read_lines(old)
        lines = self._read_lines(new)
        for hunk in reversed(self._diff(old, new)):
            if hunk in omitted and hunk != _MODE:
                text = old_lines[hunk.old.start : hunk.old.stop]
                lines[hunk.new.start : hunk.new.stop] = text
        return self.repository.write_blob(b"".join(lines), new)

    def _has_own_lines(
        self, files: Entries, edit: Edit, name: str, edits: Sequence[Edit]
    ) -> bool:
        """Returns whether a file has lines of none of `edits` where `edit` applies."""
        ours = files.get(name, "")
        before = edit.before[name]
        after = edit.after[name]
        if self.has_text(after, before, ours):  # the edit has been made
            return False
        lines = self._read_lines(ours)
        own = set()
        for change in self._diff(before, ours):
            if any(_touches(change.old, h.old) for h in self._diff(before, after)):
                own.update(line for i, line in enumerate(lines) if i in change.new)
        for version in {side.get(name, "") for other in edits for side in other}:
            if own:
                own.difference_update(self._read_lines(version))
        return bool(own)

    def _merge(self, files: Entries, edit: Edit, name: str) -> str | None:
        """Returns the three-way merge of an edit into a file, or None on a conflict."""
        ours = files.get(name, "")
        ancestor = edit.before[name]
        theirs = edit.after[name]
        if ours in (ancestor, theirs):
            return theirs
        if not (ours and ancestor and theirs):
            return None
        text = _merge_text(*map(self.repository.read_blob, (ours, ancestor, theirs)))
        if text is None:
            return None
        is_mode_changed = _MODE in self._diff(ancestor, theirs)
        return self.repository.write_blob(text, theirs if is_mode_changed else ours)

    def _diff(self, old: str, new: str) -> list[Hunk]:
        if old == new:
            return []
        if not old or not new:
            return [_EXISTENCE]
        if (old, new) not in self._hunks:
            old_mode, old_blob, _ = old.split()
            new_mode, new_blob, _ = new.split()
            # With these flags, git aligns the lines as it does in a merge.
            flags = "-U0", "--text", "--no-indent-heuristic"
            diff = self.repository.git(["diff", *flags, old_blob, new_blob])
            hunks = [] if old_mode == new_mode else [_MODE]
            for header in _HUNK_HEADER.findall(diff):
                hunks.append(Hunk(_parse_range(*header[:2]), _parse_range(*header[2:])))
            self._hunks[old, new] = hunks
        return self._hunks[old, new]

    def _read_lines(self, entry: str) -> list[bytes]:
        text = self.repository.read_blob(entry) if entry else b""
        return io.BytesIO(text).readlines()  # like git, it splits only at "\n"


def _parse_range(first: str, count: str) -> range:
    """Returns the lines of a hunk's header, which names the line before a gap."""
    length = int(count or 1)
    start = int(first) - 1 if length else int(first)
    return range(start, start + length)


def _touches(change: range, lines: range) -> bool:
    """Returns whether a change alters some lines, or may fill a gap between two."""
    if not lines:
        return change.start <= lines.start <= change.stop
    return change.start < lines.stop and lines.start < change.stop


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
