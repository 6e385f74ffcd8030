"""Turns the user's working tree into tries, and tries into commits and undo patches."""

import os
import re
import shlex
from collections.abc import Collection, Sequence
from pathlib import Path

from jaxlab.research.patching import patches
from jaxlab.research.patching.repository import BASE, Repository, compare_entries
from jaxlab.research.statistics.attempts import Attempt, arm_name
from jaxlab.research.types import ToolError

NOTES = (".md", ".rst", ".txt", ".log", ".tsv", ".out", ".patch", ".orig")
"""Suffixes of the notes and logs that users keep beside the code."""


def store_patch(
    repository: Repository, root: Path, protected: Sequence[str], why: str, uses: str
) -> tuple[str, list[str]]:
    """Stores the working tree as a patch; returns its id and the omitted changes.

    Those are tests, `protected` files, and untracked notes or new untracked files that
    neither the code nor the text `uses` names.
    """
    workspace = repository.workspace
    base = repository.read_tree(BASE)
    present = repository.hash_files(root, patches.project_files(root), store=False)
    changes = compare_entries(base, present)
    is_editable = patches.editable(protected)
    doubtful = [n for n in changes if n not in base or n.endswith(NOTES)]
    unrelated = _find_unrelated(root, doubtful, uses)
    omitted = [name for name in changes if name in unrelated or not is_editable(name)]
    changes = {name: changes[name] for name in changes.keys() - omitted}
    if not changes:
        return "none", omitted
    for name in changes.keys() & present.keys():
        old = workspace.root / patches.SNAPSHOT / name
        before = old.read_bytes() if name in base else b""
        after = (root / name).read_bytes()
        if any(
            s in after and s not in before for s in map(os.fsencode, workspace.secrets)
        ):
            raise ToolError(f"{name} contains a secret variable's value; remove it")
    changes |= repository.hash_files(root, changes.keys() & present.keys())
    diff = repository.diff(BASE, repository.write_tree(base | changes))
    patch = patches.patch_hash(diff)
    if not workspace.exists(f"patches/{patch}.json"):
        record = {"id": patch, "why": " ".join(why.split()), "tests": []}
        workspace.write_bytes(f"patches/{patch}.patch", os.fsencode(diff))
        workspace.write_json(
            f"patches/{patch}.json", record | patches.count_lines(diff)
        )
    return patch, omitted


def _find_unrelated(root: Path, names: Collection[str], uses: str) -> set[str]:
    """Returns the untracked files among `names` that no code names, nor `uses`."""
    tracked = patches.run_git(["ls-files", "-z"], root).stdout.split("\0")
    words = {
        name: Path(re.sub(r"(/__init__)?\.py$", "", name)).name
        for name in set(names).difference(tracked)
    }
    named = set(re.findall(r"[\w.-]+", uses))
    for name in patches.project_files(root) if words else ():
        if not name.endswith(NOTES) and (root / name).stat().st_size < 2**20:
            text = (root / name).read_text(errors="replace")
            found = {*re.findall(r"[\w.-]+", text), *re.findall(r"\w+", text)}
            named |= found - {words.get(name)}
    return {name for name, word in words.items() if word not in named}


def find_rejected_edit(
    repository: Repository, attempts: Sequence[Attempt], parent: Attempt, patch: str
) -> Attempt | None:
    """Returns a try whose whole edit is in the code `patch`, but not in `parent`'s.

    A try that crashed does not count once its code was edited further.
    """
    lines = _changed_lines(repository, parent.patch, patch)
    files = {name for name, _ in lines}
    for attempt in reversed(attempts):
        is_fixed = attempt.status == "failed" and attempt.patch != patch
        if files & set(attempt.files) and not is_fixed:
            before = attempts[attempt.parent or 0].patch
            edit = _changed_lines(repository, before, attempt.patch)
            if edit and ({x for x in edit if x[1][0] == "+"} or edit) <= lines:
                return attempt
    return None


def _changed_lines(repository: Repository, old: str, new: str) -> set[tuple[str, str]]:
    """Returns (file, line) for each line that one patch adds to another or removes."""
    if old == new:
        return set()
    trees = repository.apply(old), repository.apply(new)
    diff = repository.git(["diff-tree", "-p", "--text", "-U0", *trees])
    sections = re.split(r"^diff --git .*", diff, flags=re.M)[1:]
    names = repository.git(["diff-tree", "-r", "-z", "--name-only", *trees]).split("\0")
    return {
        (name, line)
        for name, section in zip(names, sections, strict=False)
        for line in re.findall(r"^[-+].*\S", section.partition("\n@@")[2], re.M)
    }


def write_restore_patch(repository: Repository, root: Path, old: str, new: str) -> str:
    """Returns the command that turns the code of one patch into another's, or ""."""
    if not (diff := repository.diff(repository.apply(old), repository.apply(new))):
        return ""
    ref = repository.workspace.write_bytes(
        f"restore/{old}-{new}.patch", os.fsencode(diff)
    )
    path = str(repository.workspace.root / ref.id)
    return shlex.join(["git", "-C", str(root), "apply", "--whitespace=nowarn", path])


def commit_baseline(repository: Repository, root: Path) -> str:
    """Creates the repository from the user's HEAD and working tree; returns `BASE`."""
    tree = repository.create(root, patches.project_files(root))
    branch = arm_name(0)
    changes = repository.read_tree(BASE)
    fetch = ["fetch", "--depth=1", "--no-tags", "--no-auto-gc", ".", f"HEAD:{branch}"]
    if patches.run_git([f"--git-dir={repository.path}", *fetch], root).returncode:
        repository.commit(branch, "", changes, "Add the project\n")  # it has no commit
        return tree
    status = ["--no-optional-locks", "status", "-z", "-uall", "--no-renames"]
    names = {row[3:] for row in patches.run_git(status, root).stdout.split("\0") if row}
    names = {n for n in names if n in changes or not os.path.lexists(root / n)}
    if names := names - _find_unrelated(root, names & changes.keys(), ""):
        changes = {name: changes.get(name, "") for name in names}
        repository.commit(branch, branch, changes, "Add the uncommitted changes\n")
    return tree


def commit_tries(
    repository: Repository, attempts: Sequence[Attempt], best: str
) -> None:
    """Commits each try that has no branch yet, and points the branch `best` to one."""
    branches = repository.git(["branch", "--format=%(refname:short)"]).split()
    for attempt in (a for a in attempts if a.arm not in branches):
        parent = attempts[attempt.parent or 0]
        old, new = (
            repository.read_tree(repository.apply(a.patch)) for a in (parent, attempt)
        )
        settings = "".join(f"{k}={v}\n" for k, v in attempt.settings.items())
        message = f"{attempt.idea}\n\n{settings}"
        repository.commit(attempt.arm, parent.arm, compare_entries(old, new), message)
    repository.git(["update-ref", "refs/heads/best", best])
