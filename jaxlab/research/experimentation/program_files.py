"""Finds a program's files: its code, data, scorer and outputs."""

import contextlib
import fnmatch
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from jaxlab.research.experimentation import scorers
from jaxlab.research.experimentation.command_lines import split_command
from jaxlab.research.experimentation.metric_parsers import OUTPUT
from jaxlab.research.experimentation.program_schema import (
    OUT_FOLDER,
    Program,
    list_arguments,
)
from jaxlab.research.patching import outputs

_SKIP_MARKERS = "pyvenv.cfg", "journal.jsonl"
_DATA_VARIABLE = re.compile(r"(?!XDG_)(\w+_)?DATA(SETS?)?(_?(DIR|PATH|ROOT|HOME))?")


def scoring_files(program: Program) -> list[str]:
    """Returns the scripts and data that only `score` or `holdout` names."""
    scoring = [*split_command(program.score), *split_command(program.holdout)]
    command = split_command(program.command)
    return scorers.find_scorer_files(program.path.parent, command, scoring)


def list_outputs(program: Program, root: Path) -> list[str]:
    """Returns the patterns of the outputs that are known before a run, from `root`."""
    files = [
        name for name in (program.metrics, program.rows) if name not in ("", OUTPUT)
    ]
    words = [
        *list_arguments(program),
        *map(str, program.fields.values()),
        *program.data,
    ]
    files += [x for x in outputs.TRACKER_STORES if not any(x in word for word in words)]
    names = [
        OUT_FOLDER,
        *program.outputs,
        *files,
        *(os.path.join(program.cwd, f) for f in files),
    ]
    return sorted({os.path.relpath(program.path.parent / name, root) for name in names})


def declared_inputs(
    program: Program, live: Path, config: Mapping[str, Any]
) -> list[Path]:
    """Returns a program's `data`, `files` and file arguments, in the folder `live`."""
    words = [
        *list_arguments(program),
        *map(str, (program.fields | {**config}).values()),
    ]
    named = [live / word for word in words if os.path.isfile(live / word)]
    return [
        *named,
        *match_files(program, live),
        *(live / p for p in data_paths(program)),
    ]


def data_paths(program: Program) -> list[Path]:
    """Returns a program's `data`, and the values of variables named like DATA_DIR."""
    names = [os.path.expandvars(name) for name in program.data]
    names += [v for k, v in os.environ.items() if v and _DATA_VARIABLE.fullmatch(k)]
    return [Path(os.path.expanduser(name)) for name in names]


def list_given(program: Program) -> list[Path]:
    """Returns the `files` and `data` beside a program outside git, by relative path."""
    base = program.path.parent
    files = [file.relative_to(base) for file in match_files(program, base)]
    names = []
    for name in sorted({*data_paths(program), *files}):
        inside = name.parts and not name.is_absolute() and ".." not in name.parts
        is_output = any(
            Path(p).is_relative_to(name) for p in (program.metrics, program.rows)
        )
        if inside and not is_output and (base / name).exists():
            names.append(name)
    return names


def remove_stale_bytecode(program: Program) -> None:
    """Removes the bytecode of each of a program's `files` that was edited since.

    Python would run it after an edit of equal size within the same second.
    """
    for file in match_files(program, program.path.parent):
        for cached in file.with_name("__pycache__").glob(f"{file.stem}.*.pyc"):
            with contextlib.suppress(OSError):
                if cached.stat().st_mtime_ns <= file.stat().st_mtime_ns:
                    cached.unlink()


def absolute_if_file(arg: str, base: Path) -> str:
    """Returns the absolute path of an argument that names a file in `base`."""
    named = ("." in arg or "/" in arg) and not os.path.isabs(arg)
    return str(base / arg) if named and os.path.isfile(base / arg) else arg


def match_files(program: Program, folder: Path) -> Iterator[Path]:
    """Yields those of `iter_files` that match a program's `files`."""
    for file in iter_files(folder):
        relative = str(file.relative_to(folder))
        if any(fnmatch.fnmatchcase(relative, p) for p in program.files):
            yield file


def iter_files(folder: Path) -> Iterator[Path]:
    """Yields the files outside hidden folders, virtualenvs, caches and studies."""
    for parent, folders, names in os.walk(folder):
        folders[:] = [
            f
            for f in folders
            if not f.startswith((".", "__pycache__"))
            and not any(os.path.exists(Path(parent, f, m)) for m in _SKIP_MARKERS)
        ]
        yield from (Path(parent, name) for name in names)
