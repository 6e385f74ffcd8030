"""Separates a try's edit from the user's other work, and applies or undoes it alone.

A try runs the whole working tree, so that it scores as it would by hand. Its edit is
the uncommitted changes of the tracked files that its runs or its parent's have opened.
Commits are the user's, unless the try consists of nothing else.
"""

import functools
import itertools
import os
import shlex
import subprocess
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from jaxlab.research import improvement
from jaxlab.research.experimentation import preregistration
from jaxlab.research.patching import outputs, working_tree
from jaxlab.research.patching.merging import Edit, Merger
from jaxlab.research.patching.repository import Entries, Repository, compare_entries
from jaxlab.research.statistics.attempts import (
    Attempt,
    arm_name,
    fold_attempts,
    list_lineage,
)
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.tool import Context
from jaxlab.research.types import ToolError
from jaxlab.system.files import is_file


class Undo(NamedTuple):
    """The way to take edits out of the working tree."""

    command: str
    """Empty if there is nothing to undo."""
    copy: str
    """The folder with the files that the command changes, as they are now."""
    warnings: list[str]


class Delivery(NamedTuple):
    """The result of bringing a try's code into the working tree."""

    changed_files: list[str]
    undo: str
    """The command that reverts it; empty if no file has changed."""
    warnings: list[str]


class Edits:
    """The edits of the tries that a study of the checkout `root` has made so far."""

    def __init__(self, context: Context, root: Path) -> None:
        self.context = context
        self.root = root
        self._repository = Repository(context.workspace)
        self._merger = Merger(self._repository)
        self._attempts = fold_attempts(context.events())
        # The built-in agents' tries are patches, which have none of the user's work.
        self._runs_working_tree = "snapshot" in context.options
        self._codes: dict[str, Entries] = {}
        self._edits: dict[int, Edit] = {}

    def record(
        self, plan: StoredPlan, parent: Attempt, patch: str, settings: dict[str, object]
    ) -> None:
        """Stores the edit of the next try, which depends on what is committed now."""
        if patch == parent.patch:
            return
        changes = self._compare(parent.patch, patch)
        has_settings = not settings.items() <= parent.overrides.items()
        edit = self._omit_unread(changes, plan, has_settings) or changes
        edit = self._omit_untracked(edit)
        head = self._read_commit("HEAD", edit.after)
        if head == edit.after and not has_settings:
            before = self._add_earlier_work(edit, parent)
        else:
            before = self._add_commits(edit, parent)
        record = {"before": before, "after": edit.after, "head": head}
        path = _name_record(len(self._attempts), patch)
        self.context.workspace.write_json(path, record, redact=False)

    def _add_earlier_work(self, edit: Edit, parent: Attempt) -> Entries:
        """Returns `edit.before` with the work that earlier tries left to the user."""
        before = dict(edit.before)
        for sibling in (a for a in self._attempts if a.parent == parent.n):
            for name, entry in self.read(sibling).select(before).before.items():
                if self._merger.has_edit(edit.after[name], edit.before[name], entry):
                    before[name] = entry
        return before

    def _add_commits(self, edit: Edit, parent: Attempt) -> Entries:
        """Returns `edit.before` with the work that the user has committed since.

        That is HEAD with the edits of `parent` and its ancestors, and of no other try.
        """
        head = self._read_commit("HEAD", edit.before)
        names = [name for name in head if head[name]]
        # The baseline has the changes that were uncommitted when the study was opened.
        baseline = {name: self._read_code("none").get(name, "") for name in names}
        first = self._repository.git(["rev-list", "--max-parents=0", arm_name(0)])
        opened = Edit(self._read_commit(first.strip(), baseline), baseline)
        undone = [self.read(a).reverse() for a in self._list_others(parent)]
        steps = [part for x in (*undone, opened) for part in x.select(names).split()]
        steps += self._list_steps_to(parent, names)
        merge = self._merger.apply_edits({name: head[name] for name in names}, steps)
        before = edit.before | merge.files
        # If the commits cannot be separated from the tries, the file is the user's.
        return before | {name: edit.after[name] for name in merge.conflicts}

    def read(self, attempt: Attempt) -> Edit:
        """Returns a try's edit, with all files if it is unknown which ones it read."""
        if attempt.parent is None or not attempt.files:
            return Edit({}, {})
        if attempt.n not in self._edits:
            edit = self._compare(self._attempts[attempt.parent].patch, attempt.patch)
            head = self._read_code("none")
            path = _name_record(attempt.n, attempt.patch)
            # There is no record if it ran a stored patch, or under an earlier release.
            if self.context.workspace.exists(path):
                record = self.context.workspace.read_json(path)
                edit = Edit(record["before"], record["after"])
                head = record.get("head", head)
            if self._runs_working_tree:
                edit = self._omit_untracked(edit)
                plan = self._read_plan(attempt)
                edit = self._omit_unread(edit, plan, bool(attempt.settings)) or edit
            if not attempt.kept:
                edit = self._omit_committed(edit, attempt, head)
            self._edits[attempt.n] = edit
        return self._edits[attempt.n]

    def _omit_unread(
        self, edit: Edit, plan: StoredPlan, has_settings: bool
    ) -> Edit | None:
        """Returns an edit without the files that no run read; None if unknown."""
        accessed = self._list_accessed([plan])
        if accessed is not None and self._config.suffix == ".toml":
            return edit.select(accessed)
        # A try must change something, so its only change is its own.
        if len(edit.list_files()) == 1 and not has_settings:
            return edit
        if accessed is None:
            return None
        # A config is executed before its runs, which therefore need not read it.
        return edit.select({*accessed, str(self._config.relative_to(self.root))})

    def _list_accessed(self, plans: Iterable[StoredPlan]) -> set[str] | None:
        """Returns the files that plans' runs have read; None if that is unknown."""
        workspace = self.context.workspace
        names = set()
        for plan in plans:
            for _, _, run in preregistration.iter_runs(plan):
                if not workspace.exists(f"runs/{run}/accessed.json"):
                    return None
                names.update(workspace.read_json(f"runs/{run}/accessed.json"))
        return names

    def _omit_committed(self, edit: Edit, attempt: Attempt, head: Entries) -> Edit:
        """Takes the lines that the user has since committed out of a discarded edit.

        Committing them shows that the user wants to keep them. But if the whole edit is
        committed and the try changed no setting, the commit is the try's whole idea,
        and the edit is returned as it is. `head` is the last commit before the try.
        """
        edited = {name: edit.after[name] for name in edit.list_files()}
        committed = self._read_commit("HEAD", edited)
        if committed == edited and not attempt.settings:
            return edit
        before, after = (dict(side) for side in edit)
        for side, name in itertools.product((before, after), edited):
            commits = head.get(name, ""), committed[name]
            side[name], _ = self._merger.merge(side[name], *commits)
        return Edit(before, after)

    def _omit_untracked(self, edit: Edit) -> Edit:
        """Returns an edit without the new files that the user's git does not track.

        `git restore` would not delete such a file, so undoing the edit must not either.
        """
        return edit.select(n for n, x in edit.before.items() if x or n in self._tracked)

    @functools.cached_property
    def _tracked(self) -> set[str]:
        return working_tree.list_tracked(self.root)

    @functools.cached_property
    def _config(self) -> Path:
        return Path(improvement.read_goal(self.context)["config"])

    def _read_plan(self, attempt: Attempt) -> StoredPlan:
        return preregistration.read_plan(self.context.workspace, attempt.plan)

    def _read_code(self, patch: str) -> Entries:
        if patch not in self._codes:
            tree = self._repository.apply(patch)
            self._codes[patch] = self._repository.read_tree(tree)
        return self._codes[patch]

    def _compare(self, old_patch: str, new_patch: str) -> Edit:
        old = self._read_code(old_patch)
        new = self._read_code(new_patch)
        before = {name: old.get(name, "") for name in compare_entries(old, new)}
        return Edit(before, {name: new.get(name, "") for name in before})

    def _read_commit(self, commit: str, files: Entries) -> Entries:
        """Returns a user's commit's versions of `files`, with the modes of `files`."""
        entries = dict.fromkeys(files, "")
        for name, like in files.items():
            command = ["git", "cat-file", "--filters", f"{commit}:{name}"]
            process = subprocess.run(command, cwd=self.root, capture_output=True)
            if process.returncode == 0:
                entries[name] = self._repository.write_blob(process.stdout, like)
        return entries

    def _read_working_tree(self, edits: Iterable[Edit]) -> Entries:
        names = {name for edit in edits for name in edit.list_files()}
        present = [name for name in sorted(names) if is_file(self.root / name)]
        return self._repository.hash_files(self.root, present)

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
        for attempt in self._list_others(parent):
            is_fixed = attempt.status == "failed" and attempt.patch != patch
            if files & set(attempt.files) and not is_fixed:
                old, new = map(repository.write_tree, self.read(attempt))
                edit = working_tree.compare_lines(repository.git, old, new)
                if edit and ({x for x in edit if x[1][0] == "+"} or edit) <= lines:
                    return attempt
        return None

    def prepare_undo(self, undone: Sequence[Attempt], target: Attempt) -> Undo:
        """Returns the `Undo` that takes some tries' edits out of the working tree.

        The user's other work stays. A file in which that work overlaps the edits is
        left as it is, with a warning. If the edits cannot be told from that work, there
        is only a warning.

        Args:
            undone: the tries, in the order in which they ran.
            target: the try to whose code the undo leads. If it does not precede them
                all, its own edits are applied too.
        """
        source = undone[0]
        shared = list_lineage(self._attempts, source.n)
        added = [a for a in list_lineage(self._attempts, target.n) if a not in shared]
        edits = [self.read(attempt).reverse() for attempt in reversed(undone)]
        edits += [self.read(attempt) for attempt in reversed(added)]
        steps = [part for edit in edits for part in edit.split()]
        current = self._read_working_tree(steps)
        merge = self._merger.apply_edits(current, steps)
        skipped = sorted({*merge.conflicts, *merge.overlaps})
        warnings = [
            f"your later edits of {name} overlap those of try {source.n}, so undo that "
            "file by hand"
            for name in skipped
        ]
        merged = merge.files | {name: current.get(name, "") for name in skipped}
        names = _list_changes(current, merged)
        if not names:
            return Undo("", "", warnings)
        before, after = map(self._repository.write_tree, (current, merged))
        label = f"{source.arm}-{before[:8]}-{after[:8]}"
        command = working_tree.write_restore_patch(
            self._repository, self.root, before, after, label
        )
        if not all(map(self._is_known, undone)):
            warning = (
                f"the changes of {', '.join(names)} stay, since they may be your other "
                f"work: it is unknown which files the runs of try {source.n} needed. "
                f"`{command}` undoes them; append --exclude=FILE to keep one"
            )
            return Undo("", "", [*warnings, warning])
        if len(names) > 1 or source.settings:
            warnings.append(
                f"`restore` undoes the changes of {', '.join(names)}; to keep one, "
                "append --exclude=FILE to it, and commit that file"
            )
        copy = self.context.workspace.root / "restore" / source.arm
        copy.mkdir(parents=True, exist_ok=True)
        for name in current.keys() & names:
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            (copy / name).write_bytes(self._repository.read_blob(current[name]))
        return Undo(command, str(copy), warnings)

    def deliver(self, winner: Attempt) -> Delivery:
        """Takes other tries' edits out of the working tree, and brings in the winner's.

        Raises:
            ToolError: the user's own edits allow only a part of that. No file is then
                changed.
        """
        repository = self._repository
        others = self._list_others(winner)
        doubtful = [attempt for attempt in others if not self._is_known(attempt)]
        steps = [self.read(a).reverse() for a in others if a not in doubtful]
        needed = self._list_needed(winner)
        steps += self._list_steps_to(winner, needed)
        # A file that the winner has changed returns, as after `git clean`.
        changed = self._compare("none", winner.patch).select(needed).after
        absent = [name for name in changed if not os.path.lexists(self.root / name)]
        steps += Edit(dict.fromkeys(changed, ""), changed).select(absent).split()
        patterns = outputs.list_patterns(self.context.events())
        steps = [
            step.select(n for n in step.before if not outputs.find_output(n, patterns))
            for step in steps
        ]
        current = self._read_working_tree(steps)
        merge = self._merger.apply_edits(current, steps)
        if merge.conflicts:
            stash = ["git", "-C", str(self.root), "stash", "-u", "--", *merge.conflicts]
            raise ToolError(
                f"your own edits of {', '.join(merge.conflicts)} overlap a try's, so "
                f"nothing was changed; set them aside with `{shlex.join(stash)}`, or "
                "edit those lines by hand, and repeat the command"
            )
        old, new = map(repository.write_tree, (current, merge.files))
        label = f"apply-{new[:12]}-{old[:12]}"
        undo = working_tree.write_restore_patch(repository, self.root, new, old, label)
        if undo:
            apply = ["apply", "--whitespace=nowarn"]
            repository.git(apply, text=repository.diff(old, new), folder=self.root)
        warnings = [
            f"your own edits of {name} overlap a try's, so those lines were left alone"
            for name in merge.overlaps
        ]
        if doubtful:
            warnings += self.prepare_undo(doubtful[::-1], winner).warnings
        return Delivery(_list_changes(current, merge.files), undo, warnings)

    def _list_others(self, target: Attempt) -> list[Attempt]:
        """Returns the tries that `target` does not build on, the latest first."""
        lineage = list_lineage(self._attempts, target.n)
        return [a for a in reversed(self._attempts) if a not in lineage and a.files]

    def _is_known(self, attempt: Attempt) -> bool:
        """Returns whether a try's edit is known to be free of the user's other work."""
        if not self._runs_working_tree:
            return True
        edit = self.read(attempt)
        plan = self._read_plan(attempt)
        return self._omit_unread(edit, plan, bool(attempt.settings)) is not None

    def _list_needed(self, winner: Attempt) -> set[str]:
        """Returns the files whose changes the winner's score may depend on."""
        lineage = list_lineage(self._attempts, winner.n)
        names = {name for attempt in lineage for name in attempt.files}
        if not self._runs_working_tree:
            return names
        # Like git, the merge deletes no untracked file.
        names &= self._tracked | self._read_code(winner.patch).keys()
        accessed = self._list_accessed(map(self._read_plan, lineage))
        if accessed is None or self._config.suffix != ".toml":
            return names
        return names & accessed

    def _list_steps_to(self, target: Attempt, names: Collection[str]) -> list[Edit]:
        """Returns the edits of some files that lead from the baseline to `target`.

        They include the untracked and unread changes, since a later try may need them.
        """
        steps = []
        for attempt in reversed(list_lineage(self._attempts, target.n)[:-1]):
            parent = self._attempts[attempt.parent or 0]
            changes = self._compare(parent.patch, attempt.patch)
            edit = Edit(changes.before | self.read(attempt).before, changes.after)
            steps += edit.select(names).split()
        return steps


def _list_changes(old: Entries, new: Entries) -> list[str]:
    return [n for n in sorted(old | new) if old.get(n, "") != new.get(n, "")]


def _name_record(n: int, patch: str) -> str:
    return f"restore/try{n}-{patch}.json"
