"""Distinguishes a program's outputs from its code.

Users run their program by hand between tries, which leaves weights and logs in the
working tree. A study learns their names from what its own runs write, and records them
as patterns in events of the kind `outputs`. Paths are relative to the project's root.
"""

import collections
import fnmatch
import glob
from collections.abc import Collection, Iterable, Sequence
from pathlib import PurePosixPath

from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.workspace import Workspace

SCRIPTS = ".py", ".sh"
SOURCES = *SCRIPTS, ".yaml", ".yml", ".toml", ".ini", ".cfg", ".gin"
"""Suffixes of files that remain code if a run rewrites them, provided git has them."""
_CACHES = "*__pycache__", "*.ipynb_checkpoints", "*.pytest_cache", "*.DS_Store"
TRACKER_STORES = (
    *("mlflow.db", "mlruns", "mlartifacts", "wandb", ".aim", ".neptune"),
    *("lightning_logs", "multirun", "catboost_info", "*events.out.tfevents.*"),
)
"""The default stores of experiment trackers. They are outputs before any run shows it,
since a copy of MLflow's would direct that run's artifacts to the user's checkout."""


def list_patterns(events: Sequence[Event]) -> list[str]:
    """Returns the patterns of the outputs that a study knows."""
    records = [event.data for event in events if event.kind == "outputs"]
    return sorted({pattern for record in records for pattern in record["patterns"]})


def list_baseline_patterns(events: Sequence[Event], root: str) -> list[str] | None:
    """Returns the patterns of what a project's own code writes; None if unrecorded."""
    first = [e for e in events if e.kind == "outputs" and e.data["n"] == 0]
    first = [e for e in first if e.data.get("root", root) == root]
    return list_patterns(first) if first else None


def find_output(name: str, patterns: Iterable[str]) -> str | None:
    """Returns the outermost folder of a file that matches a pattern of outputs.

    If no folder matches, the result is the file's own path if that matches, or else
    None. A script is an output only if its own path matches, whatever its folder.
    """
    path = PurePosixPath(name)
    folders = [] if name.endswith(SCRIPTS) else reversed(path.parents[:-1])
    patterns = [*patterns, *_CACHES]
    for candidate in map(str, (*folders, path)):
        if any(fnmatch.fnmatchcase(candidate, pattern) for pattern in patterns):
            return candidate
    return None


def read_written(workspace: Workspace, runs: Iterable[str]) -> set[str]:
    """Returns the files that runs created or changed in their copies of the project."""
    paths = [f"runs/{run}/outputs.json" for run in runs]
    return {
        name for p in paths if workspace.exists(p) for name in workspace.read_json(p)
    }


def find_other_folders(
    present: Collection[str], stored: Collection[str], written: Iterable[str]
) -> list[str]:
    """Returns patterns for the folders that hold outputs under another path.

    If the study's runs write `out/model.pt` and `out/log.csv`, for example, the user's
    own run may have left files of those names in `old/`. A folder counts if it has two
    such files and no code. If runs write only one file, that suffices in a new folder.

    Args:
        present: the files in the working tree.
        stored: the baseline's files.
        written: the outputs of the study's runs.
    """
    names = {PurePosixPath(name).name for name in written if not name.endswith(SOURCES)}
    code = [name for name in present if name.endswith(SCRIPTS)]
    code += [name for name in stored if name.endswith(SOURCES)]
    with_code = _list_folders(code)
    old_folders = _list_folders(stored)
    paths = map(PurePosixPath, {*present, *stored})
    counts = collections.Counter(path.parent for path in paths if path.name in names)
    return [
        glob.escape(str(folder))
        for folder, count in counts.items()
        if folder not in with_code
        if count >= 2 or (len(names) == 1 and folder not in old_folders)
    ]


def _list_folders(names: Iterable[str]) -> set[PurePosixPath]:
    return {folder for name in names for folder in PurePosixPath(name).parents}


def to_patterns(written: Iterable[str], sources: Collection[str]) -> list[str]:
    """Returns glob patterns that cover the files that runs have `written`.

    `sources` are the project's own files. If a written file is in a folder that holds
    no source, the pattern is the outermost such folder, since many programs name each
    run's outputs by the time. Otherwise the pattern is the file's path. A source file
    that a run has rewritten gets no pattern if its suffix is in `SOURCES`.
    """
    occupied = _list_folders(sources)
    patterns = set()
    for name in written:
        if name in sources and name.endswith(SOURCES):
            continue
        path = PurePosixPath(name)
        free = [folder for folder in path.parents[:-1] if folder not in occupied]
        if free:
            patterns.add(glob.escape(str(free[-1])))
        if not free or name.endswith(SCRIPTS):
            patterns.add(glob.escape(name))
    return sorted(patterns)
