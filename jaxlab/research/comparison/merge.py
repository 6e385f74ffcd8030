"""Merges HEAD into BASE in a clone, which fetches the history that it lacks."""

import dataclasses
import os
import subprocess
from pathlib import Path

from jaxlab.errors import ConfigError
from jaxlab.redaction import redact_urls
from jaxlab.research.patching import patches
from jaxlab.research.types import ToolError
from jaxlab.system import logs

logger = logs.get_logger(__name__)
_MERGE_SETTINGS = (
    *("-c", "user.name=jaxlab research", "-c", "user.email=study@localhost"),
    *("-c", "commit.gpgSign=false", "-c", "merge.verifySignatures=false"),
)
_CLONE_SETTINGS = "-c", "core.hooksPath=.git/hooks", "-c", "lfs.fetchexclude=*"
"""They keep the user's hooks from running, and leave the files of LFS as pointers."""
_ACCESS_SETTINGS = r"^(http|credential|url)\.|^core\.sshcommand$|^lfs\.url$"
"""Matches the settings with which a repository reaches its remotes, as CI's token."""
_FETCH_TIMEOUT_S = 600


@dataclasses.dataclass(frozen=True)
class Trees:
    """The commits of a comparison, which runs `base` and `merged`."""

    base: str
    head: str
    merged: str
    """A merge commit, or `head` if one of the two commits contains the other."""
    base_tree: str
    merged_tree: str
    is_ancestor: bool
    """Whether BASE contains HEAD, so that a merge would change nothing."""


def run_git(folder: Path, *argv: str) -> str:
    """Returns the output of a git command, or raises `ToolError`."""
    process = patches.run_git(argv, folder)
    if process.returncode:
        raise ToolError(f"git failed in {folder}: {' '.join(process.stderr.split())}")
    return process.stdout.strip()


def is_shallow(checkout: Path) -> bool:
    """Returns whether a repository lacks the beginning of its history."""
    return run_git(checkout, "rev-parse", "--is-shallow-repository") == "true"


def resolve_commit(root: Path, ref: str) -> str:
    """Returns the commit that a branch, tag or other revision names."""
    try:
        return run_git(root, "rev-parse", "--verify", f"{ref}^{{commit}}")
    except ToolError:
        listing = "for-each-ref", "--format=%(refname:lstrip=2)", "refs/remotes"
        branches = run_git(root, *listing).split()
        remedy = "correct or fetch it"
        if namesakes := [x for x in branches if x.partition("/")[2] == ref]:
            remedy = f"write {' or '.join(namesakes)} for the remote's branch"
        elif is_shallow(root):
            remedy += ". This clone is shallow; a parent, as HEAD^, needs a depth of 2"
        raise ConfigError(f"{root} has no commit {ref}; {remedy}") from None


def clone_commits(checkout: Path, clone: Path, *commits: str) -> None:
    """Clones one of the user's repositories with some commits, and checks out none."""
    flags = "--shared", "--no-checkout", "--template=", *_CLONE_SETTINGS
    run_git(checkout, "clone", *flags, ".", str(clone))
    # A shallow repository shares no objects, and its clone has only its branches.
    run_git(clone, "fetch", "--update-shallow", "origin", *commits)


def clone_and_merge(checkout: Path, base: str, head: str, clone: Path) -> Trees:
    """Clones the user's repository, and merges two of its commits in the clone.

    Raises `ToolError` if they conflict, or have no merge base.
    """
    # A partial clone downloads files when they are first read, and ours cannot.
    run_git(checkout, "diff-tree", "-r", "--shortstat", base, head)
    clone_commits(checkout, clone, base, head)
    fork = _find_fork(clone, base, head) or _fetch_fork(checkout, clone, base, head)
    merged = head
    if fork not in (base, head):
        patches.run_git(["diff-tree", "-r", "--shortstat", fork, head], checkout)
        merged = _merge(clone, base, head)
    trees = run_git(clone, "rev-parse", f"{base}^{{tree}}", f"{merged}^{{tree}}")
    base_tree, merged_tree = trees.split()
    return Trees(base, head, merged, base_tree, merged_tree, is_ancestor=fork == head)


def _find_fork(clone: Path, base: str, head: str) -> str:
    """Returns the merge base of two commits; "" if the clone's history has none."""
    # A shallow clone hides a commit's parents, but the commit still names them.
    header = run_git(clone, "cat-file", "commit", head).partition("\n\n")[0]
    if f"parent {base}" in header.splitlines():
        return base
    return patches.run_git(["merge-base", base, head], clone).stdout.strip()


def _fetch_fork(checkout: Path, clone: Path, base: str, head: str) -> str:
    """Fetches a shallow clone's history from the user's remotes; returns the fork."""
    names = f"{base[:8]} and {head[:8]}"
    if not is_shallow(checkout):
        raise ToolError(f"{names} have no merge base; rebase HEAD onto BASE")
    failures = ""
    for remote in run_git(checkout, "remote").split():
        logger.info(f"fetching the history from {remote}, to find the merge base")
        url = run_git(checkout, "remote", "get-url", remote)
        fetch = [f"--git-dir={clone}/.git", "fetch", "--unshallow", url, base]
        # It starts in the checkout, since the URL may be a relative path.
        if error := download(checkout, checkout, fetch):
            failures += f", and fetching it from {remote} failed ({error})"
        if fork := _find_fork(clone, base, head):
            return fork
    raise ToolError(
        f"this shallow clone lacks the merge base of {names}{failures}; run `git fetch "
        "--unshallow`, or check out with `fetch-depth: 0`"
    )


def download(checkout: Path, folder: Path, argv: list[str]) -> str:
    """Runs git in `folder` with a checkout's access; returns why it failed, or ""."""
    try:
        process = subprocess.run(
            ["git", *argv],
            cwd=folder,
            env=os.environ | _read_access(checkout),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=_FETCH_TIMEOUT_S,
        )
    except subprocess.TimeoutExpired:
        return f"timed out after {_FETCH_TIMEOUT_S} s"
    if not process.returncode:
        return ""
    message = " ".join(process.stderr.split())
    return redact_urls(message) or f"exit code {process.returncode}"


def _read_access(checkout: Path) -> dict[str, str]:
    """Returns the variables that give git a repository's own access to its remotes."""
    listing = ["config", "--local", "--includes", "-z", "--get-regexp"]
    output = patches.run_git([*listing, _ACCESS_SETTINGS], checkout).stdout
    settings = [setting for setting in output.split("\0") if setting]
    first = int(os.environ.get("GIT_CONFIG_COUNT") or 0)
    count = str(first + len(settings))
    variables = {"GIT_TERMINAL_PROMPT": "0", "GIT_CONFIG_COUNT": count}
    for i, setting in enumerate(settings, first):
        name, _, value = setting.partition("\n")
        variables[f"GIT_CONFIG_KEY_{i}"] = name
        variables[f"GIT_CONFIG_VALUE_{i}"] = value
    return variables


def _merge(clone: Path, base: str, head: str) -> str:
    """Returns a new merge commit, or raises `ToolError` with the conflicting files."""
    run_git(clone, "checkout", "--detach", base)
    try:
        run_git(clone, *_MERGE_SETTINGS, "merge", "--no-ff", "--no-edit", head)
    except ToolError:
        unmerged = run_git(clone, "diff", "-z", "--name-only", "--diff-filter=U")
        if not (names := [name for name in unmerged.split("\0") if name]):
            raise
        raise ToolError(
            f"HEAD conflicts with BASE in {', '.join(names[:5])}; merge BASE into it, "
            "resolve the conflicts, and compare again"
        ) from None
    return run_git(clone, "rev-parse", "HEAD")
