"""Runs any program that writes a metric as an experiment, given a small TOML file.

    command = "python fit.py"     # --x 1 --seed 3 is appended; or "fit.py x={x}"
    metric = "loss"               # the metric to compare
    direction = "lower"           # whether lower or higher is better
    metrics = "metrics.json"      # the file it writes: .json, .jsonl, .csv or "output"

    [fields]                      # what a question may vary, with the defaults
    x = 1

    [limits]                      # per run
    wall = 60

Each run has its own working directory, `{out}`. Arguments and fields that name a file
next to the TOML file become absolute paths. Runs are repeated when a file that matches
`files` changes (default `*.py`; relative to the TOML file, and * also matches "/").
Those files and `data` are linked into `{out}`, so that relative paths reach them.
"""

import contextlib
import dataclasses
import fnmatch
import functools
import hashlib
import os
import re
import shlex
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from jaxlab.errors import suggest_name
from jaxlab.research.experimentation.metric_parsers import OUTPUT
from jaxlab.research.types import Arm, ToolError

METRIC_FORMATS = ("json", "jsonl", "csv")
MAX_FILES = 5_000
"""The most files to hash; more than that are data, which `files` should not match."""
LIMIT_NAMES = "wall and cpu (seconds), memory and disk (bytes)"
RESERVED_NAMES = "seed", "out", "patch"
PLACEHOLDER = re.compile(r"\{(\w+)\}")
_SKIP_MARKERS = "pyvenv.cfg", "journal.jsonl"
_DATA_VARIABLE = re.compile(r"(?!XDG_)(\w+_)?DATA(SETS?)?(_?(DIR|PATH|ROOT|HOME))?")
SAFE_STRING = re.compile(r"[\w.,:=+-]*", re.ASCII)
"""A string that a plan may assign to a field: no shell syntax, and not a path."""


@dataclasses.dataclass(frozen=True)
class Program:
    """The contents of a program's TOML file."""

    command: str | list[str]
    """The command; {NAME} is replaced by a field, the seed or `out`."""
    metric: str
    """The metric that the program must write, and the default one to compare."""
    direction: str = "lower"
    """Whether "lower" or "higher" is better."""
    metrics: str = "metrics.json"
    """The metrics file that the program writes, or "output" to parse its output."""
    fields: dict[str, Any] = dataclasses.field(default_factory=dict)
    """The fields that a plan may vary, with their defaults."""
    limits: dict[str, int | float] = dataclasses.field(default_factory=dict)
    """Limits per run: wall and cpu in seconds, memory and disk in bytes."""
    measures: list[str] = dataclasses.field(default_factory=list)
    """Patterns of the evaluation code, which a patch may not touch."""
    files: list[str] = dataclasses.field(default_factory=lambda: ["*.py"])
    """Patterns of the files that the results depend on."""
    cwd: str = ""
    """Working directory, relative to the TOML file; "" means the run's own folder."""
    data: list[str] = dataclasses.field(default_factory=list)
    """Files and folders that it reads, relative to the TOML file; may use $NAME."""
    score: str | list[str] = ""
    """A second command, from the unchanged project, which alone writes the metrics."""


def is_program_file(path: Path) -> bool:
    """Returns whether a TOML file describes a program (has a `command`)."""
    try:
        return "command" in tomllib.loads(path.read_text())
    except (OSError, ValueError):
        return False


def load_program(path: Path) -> Program:
    """Loads a program's TOML file; raises `ToolError` if it is invalid."""
    try:
        table = tomllib.loads(path.read_text())
    except (OSError, ValueError) as error:
        raise ToolError(f"{path.name} cannot be read: {error}") from None
    fields = {f.name: f for f in dataclasses.fields(Program)}
    for name in table:
        if name not in fields:
            hint = suggest_name(name, fields) or f"; there are {', '.join(fields)}"
            raise ToolError(f"{path.name}: there is no {name!r}{hint}")
    for name in ("command", "metric"):
        if not table.get(name):
            raise ToolError(f"{path.name} names no {name}; add {name} = ...")
    try:
        program = Program(**table)
        argv = [*_argv_template(program), *_split(program.score)]
    except (TypeError, ValueError) as error:
        raise ToolError(f"{path.name}: {error}") from None
    _validate(program, argv, path.name)
    return program


def _validate(program: Program, argv: list[str], name: str) -> None:
    if program.direction not in ("lower", "higher"):
        raise ToolError(
            f"{name}: direction is lower or higher, not {program.direction!r}"
        )
    if (
        program.metrics != OUTPUT
        and program.metrics.rpartition(".")[2] not in METRIC_FORMATS
    ):
        raise ToolError(
            f"{name}: metrics is a file that ends in .json, .jsonl or .csv, or "
            f"{OUTPUT!r}; not {program.metrics!r}"
        )
    for field, value in program.fields.items():
        if not re.fullmatch(r"[A-Za-z_][\w-]*", field) or field in RESERVED_NAMES:
            raise ToolError(f"{name}: {field!r} is no name for a field")
        if not isinstance(value, str | int | float):
            raise ToolError(f"{name}: field {field} is no number, text or truth value")
    for key in ("files", "measures", "data"):
        if not isinstance(value := getattr(program, key), list):
            raise ToolError(f"{name}: {key} is a list, such as [{value!r}]")
    for limit, value in program.limits.items():
        if limit not in ("wall", "cpu", "memory", "disk") or not value > 0:
            raise ToolError(f"{name}: limit {limit} {value}: there are {LIMIT_NAMES}")
    used = {placeholder for arg in argv for placeholder in PLACEHOLDER.findall(arg)}
    if unknown := used - {*program.fields, "seed", "out"}:
        raise ToolError(
            f"{name}: the command has {{{min(unknown)}}}, and no such field"
        )


def _split(command: str | list[str]) -> list[str]:
    return shlex.split(command) if isinstance(command, str) else [*map(str, command)]


def _argv_template(program: Program) -> list[str]:
    """Returns the argv template, with a flag for each field that has no placeholder."""
    argv = _split(program.command)
    used = {placeholder for arg in argv for placeholder in PLACEHOLDER.findall(arg)}
    for name in (*program.fields, "seed"):
        if name not in used:
            argv += [f"--{name}", f"{{{name}}}"]
    return argv


def resolve_program_arm(path: Path, arm: Arm) -> dict[str, Any]:
    """Returns an arm's `config` and launch settings; raises `ToolError` if invalid."""
    program = load_program(path)
    for name, value in arm.overrides.items():
        if name not in program.fields:
            available = f"; it has {', '.join(program.fields)}"
            hint = suggest_name(name, program.fields) or available
            raise ToolError(f"arm {arm.name}: {path.name} has no field {name!r}{hint}")
        _check_value(arm, name, value, program.fields[name])
    limits = {k: float(v) for k, v in program.limits.items()}
    return {
        "config": {"type": path.name, "seed": 0} | program.fields | arm.overrides,
        "data": None,
        "metric": program.metric,
        "direction": program.direction,
        "limits": limits,
        "program": {
            "file": str(path),
            "words": _argv_template(program),
            "metrics": program.metrics,
            "metric": program.metric,
            "cwd": program.cwd,
        }
        | ({"score": _split(program.score)} if program.score else {}),
    }


def _check_value(arm: Arm, name: str, value: object, default: object) -> None:
    numbers = isinstance(default, int | float) and not isinstance(default, bool)
    same_type = type(value) is type(default) or (
        numbers and isinstance(value, int | float) and not isinstance(value, bool)
    )
    if not same_type or (isinstance(value, str) and not SAFE_STRING.fullmatch(value)):
        raise ToolError(
            f"arm {arm.name}: {name} is {default!r} as a rule, and cannot be {value!r}"
        )


def program_launch_spec(
    program: Mapping[str, Any], config: Mapping[str, Any], folder: Path
) -> dict[str, Any]:
    """Returns a run's `command`, `cwd` and `reads`; the program writes to `work/`."""
    out, base = folder / "work", Path(program["file"]).parent
    values = {k: _absolute_if_file(_to_arg(v), base) for k, v in config.items()}
    values["out"] = str(out)

    def fill(arg: str) -> str:
        if PLACEHOLDER.search(arg):
            return PLACEHOLDER.sub(lambda match: values[match[1]], arg)
        return _absolute_if_file(arg, base)

    from_output = program["metrics"] == OUTPUT
    return {
        "command": [fill(arg) for arg in program["words"]],
        "cwd": str(base / program["cwd"] if program["cwd"] else out),
        "reads": {
            "path": str(
                folder / "stdout.log" if from_output else out / program["metrics"]
            ),
            "kind": OUTPUT if from_output else program["metrics"].rpartition(".")[2],
            "metric": program["metric"],
        },
    }


def data_paths(path: Path) -> list[Path]:
    """Returns a program's `data`, and the values of variables named like DATA_DIR."""
    names = [os.path.expandvars(name) for name in load_program(path).data]
    names += [v for k, v in os.environ.items() if v and _DATA_VARIABLE.fullmatch(k)]
    return [Path(os.path.expanduser(name)) for name in names]


def input_links(path: Path, live: Path) -> dict[str, str]:
    """Returns the target of each link to an input, by its path in a run's folder.

    `path` may be in a copy of the project; `live` is its folder in the working tree.
    """
    program, base = load_program(path), path.parent
    files = [
        f.relative_to(p) for p in {base, live} for f in _matching_files(program, p)
    ]
    links: dict[Path, Path] = {}
    for name in sorted({*data_paths(path), *files}):
        inside = name.parts and not name.is_absolute() and ".." not in name.parts
        is_output = Path(program.metrics).is_relative_to(name)
        is_linked = any(parent in links for parent in name.parents)
        if inside and not is_output and not is_linked and (base / name).exists():
            links[name] = base / name
    return {str(name): str(target) for name, target in links.items()}


def remove_stale_bytecode(path: Path) -> None:
    """Removes the bytecode of each of a program's `files` that was edited since.

    Python would run it after an edit of equal size within the same second.
    """
    for file in _matching_files(load_program(path), path.parent):
        for cached in file.with_name("__pycache__").glob(f"{file.stem}.*.pyc"):
            with contextlib.suppress(OSError):
                if cached.stat().st_mtime_ns <= file.stat().st_mtime_ns:
                    cached.unlink()


def _to_arg(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _absolute_if_file(arg: str, base: Path) -> str:
    named = ("." in arg or "/" in arg) and not os.path.isabs(arg)
    return str(base / arg) if named and (base / arg).is_file() else arg


def program_fingerprint(path: Path) -> str:
    """Hashes a program's file names and contents; `ToolError` above `MAX_FILES`."""
    sha, program = hashlib.sha256(), load_program(path)
    argv = [*_argv_template(program), *_split(program.score)]
    argv += map(_to_arg, program.fields.values())
    named = {Path(p) for a in argv if (p := _absolute_if_file(a, path.parent)) != a}
    files = sorted({path, *named, *_matching_files(program, path.parent)})
    if len(files) > MAX_FILES:
        raise ToolError(
            f"{path.name}: more than {MAX_FILES} files fit {program.files}; name "
            'what decides its numbers, such as files = ["fit.py", "lib/*.py"]'
        )
    for file in files:
        status = file.stat()
        name = os.path.relpath(file, path.parent)
        contents = _file_hash(str(file), status.st_size, status.st_mtime_ns)
        sha.update(f"{name}\0{contents}\0".encode())
    return sha.hexdigest()


def _matching_files(program: Program, folder: Path) -> Iterator[Path]:
    """Yields the `files` outside hidden folders, virtualenvs, caches and studies."""
    for parent, folders, names in os.walk(folder):
        folders[:] = [
            f
            for f in folders
            if not f.startswith((".", "__pycache__"))
            and not any(Path(parent, f, m).exists() for m in _SKIP_MARKERS)
        ]
        for file in (Path(parent, name) for name in names):
            relative = str(file.relative_to(folder))
            if any(fnmatch.fnmatchcase(relative, p) for p in program.files):
                yield file


@functools.lru_cache(MAX_FILES)
def _file_hash(path: str, size: int, mtime_ns: int) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
