"""Turns the user's working tree into tries, and tries into commits and undo patches."""

import os
import re
import shlex
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path

from jaxlab.research.patching import outputs, patches
from jaxlab.research.patching.repository import (
    BASE,
    Entries,
    Repository,
    compare_entries,
)
from jaxlab.research.statistics.attempts import Attempt, arm_name
from jaxlab.research.types import ToolError

NOTES = (".md", ".rst", ".txt", ".log", ".tsv", ".out", ".patch", ".orig")
"""Suffixes of the notes and logs that users keep beside the code."""
_DOCUMENT = re.compile(
    r"(readme|changelog|contributing|license|notes?|todo|paper|agents|claude)"
    r"(\.(md|rst|txt))?",
    re.IGNORECASE,
)


def read_changes(
    repository: Repository,
    root: Path,
    protected: Sequence[str],
    uses: str,
    output_patterns: Sequence[str],
) -> tuple[Entries, list[str]]:
    """Returns the working tree's changes since the baseline, and the omitted files.

    Changes to outputs, tests and `protected` files are omitted. Documents such as a
    README, untracked notes and new untracked files are omitted too, unless the code or
    the text `uses` mentions them.

    Args:
        repository: the study's repository, which has the baseline.
        root: the user's working tree.
        protected: patterns of the files that a try may not change.
        uses: further text that may name files, such as a try's settings.
        output_patterns: patterns of the files that runs write.
    """
    base = repository.read_tree(BASE)
    names = patches.project_files(root)
    output_of = {
        name: outputs.find_output(name, output_patterns) for name in [*names, *base]
    }
    omitted = {output for name in names if (output := output_of[name])}
    names = [name for name in names if not output_of[name]]
    base = {name: entry for name, entry in base.items() if not output_of[name]}
    changes = compare_entries(base, repository.hash_files(root, names, store=False))
    is_editable = patches.editable(protected)
    doubtful = [n for n in changes if n not in base or n.endswith(NOTES)]
    omitted |= find_unnamed(root, set(doubtful) - list_tracked(root), names, uses)
    omitted |= find_documents(root, changes, names, uses)
    omitted |= {name for name in changes if not is_editable(name)}
    return {n: changes[n] for n in changes.keys() - omitted}, sorted(omitted)


def store_patch(repository: Repository, root: Path, changes: Entries, why: str) -> str:
    """Stores changes of the working tree as a patch, and returns its id."""
    workspace = repository.workspace
    base = repository.read_tree(BASE)
    if not changes:
        return "none"
    present = [name for name, entry in changes.items() if entry]
    for name in present:
        old = workspace.root / patches.SNAPSHOT / name
        before = old.read_bytes() if name in base else b""
        after = (root / name).read_bytes()
        if any(
            s in after and s not in before for s in map(os.fsencode, workspace.secrets)
        ):
            raise ToolError(f"{name} contains a secret variable's value; remove it")
    changes = changes | repository.hash_files(root, present)
    diff = repository.diff(BASE, repository.write_tree(base | changes))
    patch = patches.patch_hash(diff)
    if not workspace.exists(f"patches/{patch}.json"):
        record = {"id": patch, "why": " ".join(why.split()), "tests": []}
        workspace.write_bytes(f"patches/{patch}.patch", os.fsencode(diff))
        workspace.write_json(
            f"patches/{patch}.json", record | patches.count_lines(diff)
        )
    return patch


def list_tracked(root: Path) -> set[str]:
    """Returns the files in the index of the user's repository."""
    return set(patches.run_git(["ls-files", "-z"], root).stdout.split("\0")) - {""}


def find_documents(
    root: Path, names: Iterable[str], project: Iterable[str], uses: str = ""
) -> set[str]:
    """Returns the documents among `names` that no script or TOML file mentions."""
    documents = [name for name in names if _DOCUMENT.fullmatch(Path(name).name)]
    code = [name for name in project if name.endswith((*outputs.SCRIPTS, ".toml"))]
    code = [name for name in code if name not in ("setup.py", "pyproject.toml")]
    return find_unnamed(root, documents, code, uses)


def find_unnamed(
    root: Path, names: Collection[str], code: Iterable[str], uses: str = ""
) -> set[str]:
    """Returns those of `names` that neither the files `code` mention, nor `uses`."""
    words = {name: Path(re.sub(r"(/__init__)?\.py$", "", name)).name for name in names}
    named = set(re.findall(r"[\w.-]+", uses))
    for name in code if words else ():
        if not name.endswith(NOTES) and (root / name).stat().st_size < 2**20:
            text = (root / name).read_text(errors="replace")
            found = {*re.findall(r"[\w.-]+", text), *re.findall(r"\w+", text)}
            named |= found - {words.get(name)}
    # Hydra's configs name each other without the suffix.
    named |= {f"{word}{suffix}" for word in named for suffix in (".yaml", ".yml")}
    return {name for name, word in words.items() if word not in named}


def list_changed_lines(
    repository: Repository, old: str, new: str
) -> set[tuple[str, str]]:
    """Returns (file, line) for each line that one patch adds to another or removes."""
    if old == new:
        return set()
    trees = repository.apply(old), repository.apply(new)
    return compare_lines(repository.git, *trees)


def compare_lines(
    git: Callable[[list[str]], str], old: str, new: str
) -> set[tuple[str, str]]:
    """Returns (file, line) for each line that one tree adds to another or removes."""
    diff = git(["diff-tree", "-p", "--text", "-U0", old, new])
    sections = re.split(r"^diff --git .*", diff, flags=re.M)[1:]
    names = git(["diff-tree", "-r", "-z", "--name-only", old, new]).split("\0")
    return {
        (name, line)
        for name, section in zip(names, sections, strict=False)
        for line in re.findall(r"^[-+].*\S", section.partition("\n@@")[2], re.M)
    }


def write_restore_patch(
    repository: Repository, root: Path, old: str, new: str, name: str
) -> str:
    """Writes a patch from the git tree `old` to `new`; returns the command to apply it.

    The patch is stored in the workspace as `restore/NAME.patch`, and the command
    applies it to the working tree `root`. Returns "" if the two trees are equal.
    """
    if not (diff := repository.diff(old, new)):
        return ""
    ref = repository.workspace.write_bytes(f"restore/{name}.patch", os.fsencode(diff))
    path = str(repository.workspace.root / ref.id)
    return shlex.join(["git", "-C", str(root), "apply", "--whitespace=nowarn", path])


def commit_baseline(
    repository: Repository, root: Path, omitted: Collection[str] = ()
) -> str:
    """Creates the repository from the user's HEAD and working tree; returns `BASE`."""
    files = [name for name in patches.project_files(root) if name not in omitted]
    tree = repository.create(root, files)
    branch = arm_name(0)
    changes = repository.read_tree(BASE)
    fetch = ["fetch", "--depth=1", "--no-tags", "--no-auto-gc", ".", f"HEAD:{branch}"]
    if patches.run_git([f"--git-dir={repository.path}", *fetch], root).returncode:
        repository.commit(branch, "", changes, "Add the project\n")  # it has no commit
        return tree
    status = ["--no-optional-locks", "status", "-z", "-uall", "--no-renames"]
    names = {row[3:] for row in patches.run_git(status, root).stdout.split("\0") if row}
    names = {n for n in names if n in changes or not os.path.lexists(root / n)}
    new = (names & changes.keys()) - list_tracked(root)
    if names := names - find_unnamed(root, new, files):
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
