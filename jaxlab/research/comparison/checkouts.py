"""Checks out a commit whole, with its submodules and the files of Git LFS.

They come from the user's repository if that has them, and otherwise from its remote.
What the user's checkout leaves out stays out, unless the comparison changes it.
"""

import shutil
from collections.abc import Callable
from pathlib import Path

from jaxlab.research.comparison import merge
from jaxlab.research.comparison.merge import run_git
from jaxlab.research.patching import patches
from jaxlab.research.types import ToolError

SUBMODULE = "160000"
LINK = "120000"
"""Modes of the entries of a git tree."""
_POINTER = b"version https://git-lfs.github.com/spec/"


def check_out(
    clone: Path, commit: str, checkout: Path, is_changed: Callable[[Path], bool]
) -> None:
    """Fills the working tree of a clone of the user's `checkout`.

    `is_changed` tells whether a path in the user's checkout differs between the trees.
    """
    run_git(clone, "checkout", "--force", "--detach", commit)
    if url := _find_remote(checkout):  # relative URLs and the LFS server follow from it
        run_git(clone, "remote", "set-url", "origin", url)
    _fill_lfs_files(clone, checkout, is_changed)
    for name, pinned in list_entries(clone, SUBMODULE).items():
        own = checkout / name
        is_present = (own / ".git").exists()
        if (
            is_present
            and not patches.run_git(["cat-file", "-e", pinned], own).returncode
        ):
            merge.clone_commits(own, clone / name, pinned)
        elif is_present or is_changed(own):
            update = ["submodule", "update", "--init", "--", name]
            if error := merge.download(checkout, clone, update):
                raise ToolError(
                    f"cannot fetch the submodule {name} ({error}); fetch its commit "
                    f"{pinned} in your checkout"
                )
        else:
            continue
        check_out(clone / name, pinned, own, is_changed)


def list_entries(clone: Path, mode: str) -> dict[str, str]:
    """Returns the object of each checked-out path that has a mode."""
    rows = [
        row.partition("\t") for row in run_git(clone, "ls-files", "-sz").split("\0")
    ]
    return {name: entry.split()[1] for entry, _, name in rows if entry.startswith(mode)}


def _find_remote(checkout: Path) -> str:
    """Returns the URL of a repository's first remote, preferably `origin`, or ""."""
    if not (checkout / ".git").exists():
        return ""
    if not (remotes := run_git(checkout, "remote").split()):
        return ""
    name = "origin" if "origin" in remotes else remotes[0]
    return run_git(checkout, "remote", "get-url", name)


def _fill_lfs_files(
    clone: Path, checkout: Path, is_changed: Callable[[Path], bool]
) -> None:
    """Replaces a clone's pointers by their files, if git-lfs is installed."""
    listing = patches.run_git(["lfs", "ls-files", "--long"], clone).stdout
    for line in listing.splitlines():
        oid, state, name = line.split(" ", 2)
        own = checkout / name
        if state == "*" or (_is_pointer(own) and not is_changed(own)):
            continue
        stored = Path("lfs/objects", oid[:2], oid[2:4], oid)
        source = _locate_git_folder(checkout) / stored
        if not source.exists():
            source = _locate_git_folder(clone) / stored
            pattern = "/" + "".join(x if x.isalnum() or x == "/" else "?" for x in name)
            fetch = ["lfs", "fetch", f"--include={pattern}", "--exclude="]
            error = merge.download(checkout, clone, fetch)
            if not source.exists():
                raise ToolError(
                    f"cannot fetch {name} from Git LFS ({error}); run `git lfs fetch "
                    "origin` with both commits"
                )
        shutil.copyfile(source, clone / name)


def _locate_git_folder(root: Path) -> Path:
    if not (root / ".git").exists():  # a submodule that the user has not checked out
        return root / ".git"
    return root / run_git(root, "rev-parse", "--git-common-dir")


def _is_pointer(path: Path) -> bool:
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(len(_POINTER)) == _POINTER
