"""Makes a project's untracked data available in a copy of it."""

import os
import re
import subprocess
from pathlib import Path

_PRIVATE = re.compile(
    r"(^|/)\.(?!venv$)|secret|credential|passw|(?<![a-z])(keys?|token)(?![a-z])"
    r"|\.pem$|\.env$|id_[rde]\w*$",
    re.IGNORECASE,
)


def link_untracked(root: Path, tree: Path) -> list[Path]:
    """Links the ignored files, symbolic links and submodules of `root` into `tree`.

    Returns those that sandboxed code may read: not hidden, and not named like a secret.
    """
    ignored = _list_files(root, "--others", "--ignored", "--directory")
    listed = _list_files(root, "--cached", "--others")
    special = [n for n in listed if (root / n).is_symlink() or (root / n).is_dir()]
    readable = []
    for name in sorted({*ignored, *special}):
        link, target = tree / name, (root / name).resolve()
        in_study = any(
            (root / p / "journal.jsonl").exists() for p in Path(name).parents[:-1]
        )
        if in_study or link.name == "__pycache__" or tree.is_relative_to(target):
            continue
        if target.is_relative_to(root) and target != root / name:
            target = os.path.relpath(target, (root / name).parent)  # into the copy
        elif not _PRIVATE.search(name):
            readable.append(target)
        if not os.path.lexists(link):
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(target)
    return readable


def _list_files(root: Path, *flags: str) -> list[str]:
    command = ["git", "ls-files", "-z", "--exclude-standard", *flags]
    output = subprocess.run(command, cwd=root, capture_output=True).stdout
    return [os.fsdecode(name).rstrip("/") for name in output.split(b"\0") if name]
