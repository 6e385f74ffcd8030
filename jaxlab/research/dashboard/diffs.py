"""Computes a try's diff against its parent for display, without writing to the study.

A *try* (`Attempt`) stores its patch against the baseline, not against its parent. So
the diff between two tries comes from applying both patches to temporary copies of the
files that they change.
"""

import os
import re
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from jaxlab.research.patching import patches
from jaxlab.research.statistics.attempts import Attempt
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.types import ToolError

MAX_PATCH_BYTES = 2**24
MAX_FILES = 40
MAX_LINES = 400
"""Lines shown of each file."""
MAX_LINE_CHARS = 400


def describe_diff(ws: Workspace, attempt: Attempt, parent: Attempt) -> dict[str, Any]:
    """Returns the changed `files` with their first lines, and a `note` on omissions."""
    if attempt.patch == parent.patch:
        return {"files": [], "note": ""}
    try:
        old = _read_patch(ws, parent.patch)
        new = _read_patch(ws, attempt.patch)
    except ToolError as error:
        return {"files": [], "note": f"The diff is not shown: {error}."}
    notes = []
    try:
        diff = _compare_patches(ws, old, new) if old else new
    except ToolError, OSError:  # the study has no copy of the original files
        diff = new
        notes.append(f"This is the diff against the baseline, not try {parent.n}.")
    text = os.fsencode(diff).decode(errors="replace")
    sections = [s for s in re.split(r"(?m)^(?=diff --git )", text) if s.strip()]
    if len(sections) > MAX_FILES:
        notes.append(f"{len(sections) - MAX_FILES} more files are not shown.")
    files = [_describe_file(section) for section in sections[:MAX_FILES]]
    return {"files": files, "note": " ".join(notes)}


def _read_patch(ws: Workspace, patch: str) -> str:
    if patch == "none":
        return ""
    name = f"patches/{patch}.patch"
    if ws.exists(name) and ws.resolve(name).stat().st_size > MAX_PATCH_BYTES:
        raise ToolError(f"{name} is larger than {MAX_PATCH_BYTES // 2**20} MiB")
    return os.fsdecode(ws.read_bytes(name))


def _compare_patches(ws: Workspace, old: str, new: str) -> str:
    """Returns the diff from the code of one cumulative patch to that of another."""
    names = {*patches.changed_files(old), *patches.changed_files(new)}
    with tempfile.TemporaryDirectory() as scratch:
        for side, patch in (("a", old), ("b", new)):
            tree = Path(scratch, side)
            tree.mkdir()
            for name in names:
                if ws.exists(original := f"{patches.SNAPSHOT}/{name}"):
                    Workspace(tree).write_bytes(name, ws.read_bytes(original))
            patches.apply_patch(patch, tree)
        # The user's git settings could colour the diff, or run another program.
        env = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
        argv = ["git", "diff", "--no-index", "--no-prefix", "--no-renames", "a", "b"]
        process = subprocess.run(argv, cwd=scratch, env=env, capture_output=True)
    if process.returncode > 1:
        raise ToolError("git cannot compare the patches")
    return os.fsdecode(process.stdout)


def _describe_file(section: str) -> dict[str, Any]:
    """Returns a file's name, kind of change, and bounded lines from its diff."""
    header, hunk_start, body = section.partition("\n@@")
    lines = (hunk_start + body).strip("\n").split("\n") if hunk_start else []
    notes = []
    if "\nnew file mode" in header:
        notes.append("new")
    if "\ndeleted file mode" in header:
        notes.append("deleted")
    if "\nold mode" in header:
        notes.append("mode changed")
    if re.search(r"\n(GIT binary patch|Binary files )", header) or "\0" in body:
        notes.append("binary")
        lines = []
    return {
        "name": _parse_name(header)[:MAX_LINE_CHARS],
        "note": ", ".join(notes),
        "lines": [
            line if len(line) <= MAX_LINE_CHARS else f"{line[:MAX_LINE_CHARS]}…"
            for line in lines[:MAX_LINES]
        ],
        "omitted": max(len(lines) - MAX_LINES, 0),
    }


def _parse_name(header: str) -> str:
    """Returns the path in a diff's header, in which git may have quoted it."""
    first = header.partition("\n")[0]
    match = re.fullmatch(r'diff --git ("?)[ab]/(.*)\1 \1[ab]/\2\1', first)
    if match is None:
        return first.removeprefix("diff --git ").removeprefix("--- a/")
    if not match[1]:
        return match[2]
    escaped = match[2].encode().decode("unicode_escape")
    return escaped.encode("latin-1").decode(errors="replace")
