"""Tells a try's edit from the user's other work, and undoes the edit alone.

A try runs the whole working tree, so that it scores as it would by hand. Its edit is
what `git restore` would undo: the uncommitted changes of tracked files. Commits are the
user's, unless the try consists of nothing else.
"""

import dataclasses
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from jaxlab.research.patching import merging, working_tree
from jaxlab.research.patching.repository import Entries, Repository, compare_entries
from jaxlab.research.statistics.attempts import Attempt, fold_attempts, list_lineage
from jaxlab.research.tool import Context


class Edit(NamedTuple):
    """The edited files without and with an edit; an absent file's entry is empty."""

    before: Entries
    after: Entries


class Undo(NamedTuple):
    """The way to take edits out of the working tree."""

    command: str
    """Empty if there is nothing to undo."""
    copy: str
    """The folder with the files that the command changes, as they were tried."""
    warnings: list[str]


@dataclasses.dataclass(frozen=True)
class Edits:
    """The edits of the tries in a study of the checkout `root`."""

    context: Context
    root: Path

    @property
    def _repository(self) -> Repository:
        return Repository(self.context.workspace)

    @property
    def _attempts(self) -> list[Attempt]:
        return fold_attempts(self.context.events())

    def _read_code(self, patch: str) -> Entries:
        return self._repository.read_tree(self._repository.apply(patch))

    def record(self, parent: Attempt, patch: str, settings: dict[str, object]) -> None:
        """Stores the edit of the next try, which depends on what is committed now."""
        if patch == parent.patch:
            return
        before, after = self._compare(parent.patch, patch)
        committed = {name: self._read_head(name, after[name]) for name in after}
        is_commit = committed == after and settings.items() <= parent.overrides.items()
        earlier = [(attempt, self.read(attempt)) for attempt in self._attempts]
        baseline = self._read_code("none")
        for name in after:
            versions = [before[name]]
            # Work that an earlier try has left to the user is still the user's.
            for attempt, edit in earlier:
                if attempt.parent == parent.n and name in edit.before:
                    versions.append(edit.before[name])
            tried = [baseline.get(name, "")]
            tried += [e.after[name] for _, e in earlier if name in _list_edited(e)]
            if not is_commit and committed[name] not in tried:
                versions.append(committed[name])
            before[name] = merging.find_closest(self._repository, versions, after[name])
        path = _name_record(len(earlier), patch)
        edit = self._omit_untracked(Edit(before, after))
        self.context.workspace.write_json(path, edit._asdict(), redact=False)

    def read(self, attempt: Attempt) -> Edit:
        """Returns a try's edit."""
        path = _name_record(attempt.n, attempt.patch)
        if attempt.parent is None or not attempt.files:
            return Edit({}, {})
        if self.context.workspace.exists(path):
            edit = Edit(**self.context.workspace.read_json(path))
        else:  # it ran a stored patch, or under an earlier release
            edit = self._compare(self._attempts[attempt.parent].patch, attempt.patch)
        edit = self._omit_untracked(edit)
        return edit if attempt.kept else self._omit_committed(edit, attempt)

    def _omit_committed(self, edit: Edit, attempt: Attempt) -> Edit:
        """Takes the files that the user has committed out of a discarded try's edit.

        Committing a file as it was tried shows that the user wants to keep it, so it
        must not be undone. But if all edited files are committed and the try changed no
        setting, the commit is the try's whole idea, and the edit is returned as it is.
        """
        names = _list_edited(edit)
        committed = [
            n for n in names if self._read_head(n, edit.after[n]) == edit.after[n]
        ]
        if committed == names and not attempt.settings:
            return edit
        before = edit.before | {name: edit.after[name] for name in committed}
        return Edit(before, edit.after)

    def _omit_untracked(self, edit: Edit) -> Edit:
        """Returns an edit without the new files that the user's git does not track.

        `git restore` would not delete such a file, so undoing the edit must not either.
        """
        if all(edit.before.values()):
            return edit
        tracked = working_tree.list_tracked(self.root)
        before = {n: entry for n, entry in edit.before.items() if entry or n in tracked}
        return Edit(before, {name: edit.after[name] for name in before})

    def _compare(self, old_patch: str, new_patch: str) -> Edit:
        old = self._read_code(old_patch)
        new = self._read_code(new_patch)
        before = {name: old.get(name, "") for name in compare_entries(old, new)}
        return Edit(before, {name: new.get(name, "") for name in before})

    def _read_head(self, name: str, entry: str) -> str:
        """Returns a file's entry in the user's last commit, with `entry`'s mode."""
        command = ["git", "cat-file", "--filters", f"HEAD:{name}"]
        process = subprocess.run(command, cwd=self.root, capture_output=True)
        if process.returncode:
            return ""
        return self._repository.write_blob(process.stdout, entry)

    def list_other_work(self, attempt: Attempt) -> list[str]:
        """Returns the files with changes that a try ran, but which are not its edit."""
        before = self.read(attempt).before
        old = self._read_code(self._attempts[attempt.parent or 0].patch)
        return [name for name in attempt.files if before.get(name) != old.get(name, "")]

    def format_manual_undo(self, attempt: Attempt) -> str:
        """Returns a command that undoes all of a try's changes to a single file.

        This includes the changes that are no part of the try's edit. The command ends
        in `--include=FILE`, where the user fills in the file's name.
        """
        repository = self._repository
        parent = self._attempts[attempt.parent or 0]
        old, new = (repository.apply(a.patch) for a in (attempt, parent))
        command = working_tree.write_restore_patch(
            repository, self.root, old, new, f"{attempt.arm}-all"
        )
        return f"{command} --include=FILE"

    def find_rejected(self, parent: Attempt, patch: str) -> Attempt | None:
        """Returns an earlier try whose edit is in `patch`, but not in `parent`'s code.

        The whole edit must be present, which suggests that the user forgot to undo it.
        A try that crashed counts only if its code is exactly `patch`, since the user
        may have fixed the crash by further edits. Returns None if there is no such try.
        """
        repository = self._repository
        lines = working_tree.list_changed_lines(repository, parent.patch, patch)
        files = {name for name, _ in lines}
        for attempt in reversed(self._attempts):
            is_fixed = attempt.status == "failed" and attempt.patch != patch
            if files & set(attempt.files) and not is_fixed:
                old, new = map(repository.write_tree, self.read(attempt))
                edit = working_tree.compare_lines(repository, old, new)
                if edit and ({x for x in edit if x[1][0] == "+"} or edit) <= lines:
                    return attempt
        return None

    def find_present(self, tries: Sequence[Attempt]) -> Attempt:
        """Returns the last of `tries` whose edit is still in the working tree.

        An edit counts as present if one of its files is closer to the edited version
        than to the version before. If no edit is present, the result is the first try.
        """
        for attempt in reversed(tries):
            edit = self.read(attempt)
            names = _list_edited(edit)
            current = self._read_working_tree(names)
            for name in names:
                versions = [edit.before[name], edit.after[name]]
                entry = current.get(name, "")
                closest = merging.find_closest(self._repository, versions, entry)
                if closest == edit.after[name]:
                    return attempt
        return tries[0]

    def _read_working_tree(self, names: Sequence[str]) -> Entries:
        present = [name for name in names if (self.root / name).is_file()]
        return self._repository.hash_files(self.root, present)

    def prepare_undo(self, source: Attempt, target: Attempt) -> Undo:
        """Returns the `Undo` that takes the working tree from try `source` to `target`.

        Its command reverts the edits that only `source` and its ancestors have, and
        applies those that only `target` and its ancestors have. The user's other work
        stays. A file in which that work overlaps the edits is left as it is, with a
        warning.
        """
        repository = self._repository
        old = list_lineage(self._attempts, source.n)
        new = list_lineage(self._attempts, target.n)
        undone = [self.read(attempt) for attempt in old if attempt not in new]
        steps = [Edit(edit.after, edit.before) for edit in undone]
        steps += [self.read(attempt) for attempt in reversed(new) if attempt not in old]
        names = sorted({name for step in steps for name in _list_edited(step)})
        if not names:
            return Undo("", "", [])
        current = self._read_working_tree(names)
        tried = self._read_code(source.patch)
        merged = dict(current)
        warnings = []
        for name in names:
            entry = self._replay_steps(name, current.get(name, ""), steps)
            if entry is None:
                warnings.append(
                    f"your later edits of {name} overlap those of try {source.n}, so "
                    "undo that file by hand"
                )
            else:
                merged[name] = entry
        before, after = map(repository.write_tree, (current, merged))
        label = f"{source.arm}-{before[:8]}-{after[:8]}"
        command = working_tree.write_restore_patch(
            repository, self.root, before, after, label
        )
        if len(names) > 1 or source.settings:
            warnings.append(
                f"`restore` undoes the changes of {', '.join(names)}; to keep one, "
                "append --exclude=FILE to it, and commit that file"
            )
        workspace = self.context.workspace
        copy = workspace.root / "restore" / source.arm
        copy.mkdir(parents=True, exist_ok=True)
        for name in tried.keys() & names:
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            (copy / name).write_bytes(repository.read_blob(tried[name]))
        return Undo(command, str(copy), warnings)

    def _replay_steps(self, name: str, entry: str, steps: Sequence[Edit]) -> str | None:
        """Returns a file after successive edits, or None on a conflict."""
        steps = [step for step in steps if name in _list_edited(step)]
        # The user may have taken some of the steps already.
        versions = [*(step.before[name] for step in steps), steps[-1].after[name]]
        start = versions.index(merging.find_closest(self._repository, versions, entry))
        for step in steps[min(start, len(steps) - 1) :]:
            merged = merging.merge_entries(
                self._repository, entry, step.before[name], step.after[name]
            )
            if merged is None:
                return None
            entry = merged
        return entry

    def isolate(self, attempt: Attempt, parent: Entries) -> Entries:
        """Returns the files `parent` with only the edit of the try `attempt` applied.

        The user's other changes, which merely ran along with that try, are left out. A
        file stays as it is in `parent` if the edit cannot be separated from them.
        """
        edit = self.read(attempt)
        code = dict(parent)
        for name in _list_edited(edit):
            merged = self._replay_steps(name, parent.get(name, ""), [edit])
            if merged is not None:  # otherwise the two cannot be told apart
                code[name] = merged
        return {name: entry for name, entry in code.items() if entry}


def _list_edited(edit: Edit) -> list[str]:
    return list(compare_entries(edit.before, edit.after))


def _name_record(n: int, patch: str) -> str:
    return f"restore/try{n}-{patch}.json"
