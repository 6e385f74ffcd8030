"""Makes a project's untracked data available in a copy of it."""

import os
import re
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path

from jaxlab.research.patching import copies
from jaxlab.research.types import ToolError

_PRIVATE = re.compile(
    r"(^|/)\.(?!venv$)|secret|credential|passw|(?<![a-z])(keys?|token)(?![a-z])"
    r"|\.pem$|\.env$|id_[rde]\w*$",
    re.IGNORECASE,
)
_INPUT = re.compile(r"data(sets?)?|\.env|node_modules|.*\.(py|so|egg-info)")
"""The names of ignored files and folders that are inputs without being declared."""


def link_untracked(root: Path, tree: Path) -> list[Path]:
    """Links the ignored files, symbolic links and submodules of `root` into `tree`.

    Returns those that sandboxed code may read: not hidden, and not named like a secret.
    """
    readable = []
    for name, target in _iter_targets(
        root, tree, {*list_ignored(root), *_list_special(root)}
    ):
        if target.is_absolute() and not _PRIVATE.search(name):
            readable.append(target)
        if not os.path.lexists(tree / name):
            (tree / name).symlink_to(target)
    return readable


def list_inputs(root: Path, declared: Iterable[Path]) -> set[str]:
    """Returns the paths that a run needs and git does not store.

    Other ignored files are outputs, such as checkpoints, which a run must not resume.
    """
    paths = [Path(os.path.normpath(path)) for path in declared if os.path.exists(path)]
    names = set(_list_special(root))
    for name in list_ignored(root):
        path = root / name
        is_usual = is_usual_input(name) or is_virtualenv(path)
        if is_usual or any(map(path.is_relative_to, paths)):
            names.add(name)
        else:
            names |= {str(p.relative_to(root)) for p in paths if p.is_relative_to(path)}
    return names


def copy_inputs(
    root: Path, tree: Path, names: set[str], is_sandboxed: bool = False
) -> copies.Shared:
    """Copies some of a project's `list_inputs` into `tree`; see `copies`.

    Environments are only linked. With `is_sandboxed`, so are the inputs that are hidden
    or named like a secret, which the sandbox then keeps a run from reading.
    """
    shared = {}
    for name, target in _iter_targets(root, tree, names):
        is_withheld = is_sandboxed and bool(_PRIVATE.search(name))
        if target.is_absolute() and not is_withheld and not is_virtualenv(target):
            shared |= copies.copy_input(target, tree / name)
        elif not os.path.lexists(tree / name):
            (tree / name).symlink_to(target)
    return shared


def create_output_folders(root: Path, tree: Path) -> None:
    """Creates a project's ignored folders in `tree`; a program may expect them."""
    for name in list_ignored(root):
        if (root / name).is_dir() and not os.path.lexists(tree / name):
            (tree / name).mkdir(parents=True)


def is_virtualenv(path: Path) -> bool:
    """Returns whether a folder is a Python environment."""
    return os.path.exists(path / "pyvenv.cfg")  # also False if it is unreadable


def can_copy(path: Path) -> bool:
    """Returns whether a path holds only regular files, few enough to copy per run."""
    walk = os.walk(path, followlinks=True)
    files = (Path(folder, n) for folder, _, names in walk for n in names)
    size = 0
    for count, file in enumerate(files if path.is_dir() else [path]):
        if count >= copies.MAX_FILES or not file.is_file():
            return False
        size += file.stat().st_size
    return size <= copies.MAX_BYTES


def list_ignored(root: Path) -> list[str]:
    """Returns the ignored files, and the folders that hold only such files."""
    names = _list_files(root, "--others", "--ignored", "--directory")
    return [name for name in names if not _holds_study(root / name)]


def _holds_study(path: Path) -> bool:
    """Returns whether a path is a study, which ignores itself, or a folder of them."""
    if path.is_symlink() or not path.is_dir() or not os.access(path, os.R_OK | os.X_OK):
        return False
    if (path / "journal.jsonl").exists():
        return True
    return any(path.iterdir()) and all(map(_holds_study, path.iterdir()))


def is_usual_input(name: str) -> bool:
    """Returns whether a path is an input by its name, as `data/train.csv` is."""
    return any(map(_INPUT.fullmatch, Path(name).parts))


def _list_special(root: Path) -> list[str]:
    listed = _list_files(root, "--cached", "--others")
    return [
        name for name in listed if (root / name).is_symlink() or (root / name).is_dir()
    ]


def _iter_targets(
    root: Path, tree: Path, names: set[str]
) -> Iterator[tuple[str, Path]]:
    """Yields each name's real path, and creates its folder in `tree`."""
    for name in sorted(names):
        target = (root / name).resolve()
        if tree.is_relative_to(target):
            continue
        if target.is_relative_to(root) and target != root / name:  # into the copy
            target = Path(os.path.relpath(target, (root / name).parent))
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        yield name, target


def _list_files(root: Path, *flags: str) -> list[str]:
    if not root.is_dir():
        raise ToolError(f"the study's project is no longer at {root}; move it back")
    command = ["git", "ls-files", "-z", "--exclude-standard", *flags]
    output = subprocess.run(command, cwd=root, capture_output=True).stdout
    paths = [Path(os.fsdecode(name)) for name in output.split(b"\0") if name]
    folders = {folder for path in paths for folder in path.parents[:-1]}
    studies = {
        folder for folder in folders if (root / folder / "journal.jsonl").exists()
    }
    if (root / "journal.jsonl").exists():  # the project's root is the workspace
        studies |= {Path("runs"), Path("failed")}
    return [
        str(p)
        for p in paths
        if studies.isdisjoint(p.parents) and "__pycache__" not in p.parts
    ]
