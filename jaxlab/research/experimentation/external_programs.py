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
import math
import os
import re
import reprlib
import shlex
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from jaxlab.errors import suggest_name
from jaxlab.research.experimentation.metric_parsers import OUTPUT, decode_text
from jaxlab.research.experimentation.row_files import STATISTICS
from jaxlab.research.types import Arm, ToolError

METRIC_FORMATS = ("json", "jsonl", "csv")
MAX_FILES = 5_000
"""The most files to hash; more than that are data, which `files` should not match."""
LIMIT_NAMES = "wall and cpu (seconds), memory and disk (bytes)"
RESERVED_NAMES = "seed", "out", "patch"
PLACEHOLDER = re.compile(r"\{([\w-]+)\}")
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
    holdout: str | list[str] = ""
    """The command with which `confirm` replaces `score`, or without one `command`."""
    rows: str = ""
    """A file that the program writes with the metric of each evaluated row."""
    statistic: str = ""
    """How the metric follows from `rows` if it is not their mean, such as "rmse"."""


def _read_table(path: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(decode_text(path.read_bytes(), "strict"))
    except UnicodeDecodeError:
        raise ValueError("it is not UTF-8; save it in that encoding") from None
    except RecursionError:
        raise ValueError("its values are nested too deeply") from None


def is_program_file(path: Path) -> bool:
    """Returns whether a TOML file describes a program (has a `command`)."""
    try:
        return "command" in _read_table(path)
    except (OSError, ValueError):
        return False


def load_program(path: Path) -> Program:
    """Loads a program's TOML file; raises `ToolError` if it is invalid."""
    try:
        table = _read_table(path)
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
    for key, value in table.items():
        _check_type(path.name, key, value)
    try:
        program = Program(**table)
        argv = _all_arguments(program)
    except ValueError as error:
        raise ToolError(f"{path.name}: {error}") from None
    _validate(program, argv, path.name)
    return program


def _check_type(name: str, key: str, value: object) -> None:
    items = {*map(type, value)} if isinstance(value, list) else {None}
    is_valid = isinstance(value, str)
    kind = "text in quotes"
    if key in ("files", "measures", "data"):
        is_valid = items <= {str}
        kind = 'a list, such as ["data"]'
    elif key in ("fields", "limits"):
        is_valid = isinstance(value, dict)
        kind = f"a table, which starts with [{key}]"
    elif key in ("command", "score", "holdout"):
        is_valid = is_valid or items <= {str, int, float}
    if not is_valid:
        raise ToolError(f"{name}: {key} is {kind}, not {reprlib.repr(value)}")
    limits = value if key == "limits" and isinstance(value, dict) else {}
    for limit, size in limits.items():
        if type(size) not in (int, float) or not size < 1e18:
            raise ToolError(
                f"{name}: limit {limit} is a number, not {reprlib.repr(size)}; "
                f"there are {LIMIT_NAMES}"
            )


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
        if isinstance(value, float) and not math.isfinite(value):
            raise ToolError(f'{name}: field {field} is not finite; write "{value}"')
        if field in ("holdout", "score") and " " in str(value):
            raise ToolError(f"{name}: move the command {field} above [fields]")
    if program.rows and Path(program.rows).suffix[1:].lower() not in METRIC_FORMATS:
        raise ToolError(
            f"{name}: rows is a .json, .jsonl or .csv file, not {program.rows!r}"
        )
    if program.statistic and program.statistic not in STATISTICS:
        raise ToolError(
            f"{name}: statistic is one of {', '.join(STATISTICS)}, "
            f"not {program.statistic!r}"
        )
    if program.statistic and not program.rows:
        raise ToolError(f'{name}: statistic needs rows; add rows = "rows.csv"')
    if _split(program.holdout) == _split(program.score or program.command):
        raise ToolError(f"{name}: holdout must evaluate other data than the tries do")
    for limit, value in program.limits.items():
        if limit not in ("wall", "cpu", "memory", "disk") or not value > 0:
            raise ToolError(f"{name}: limit {limit} {value}: there are {LIMIT_NAMES}")
    used = {placeholder for arg in argv for placeholder in PLACEHOLDER.findall(arg)}
    if unknown := used - {*program.fields, "seed", "out"}:
        raise ToolError(
            f"{name}: the command has {{{min(unknown)}}}, and no such field"
        )


def _split(command: str | list[str]) -> list[str]:
    if isinstance(command, str):  # text that is pasted from a page has no-break spaces
        return shlex.split(command.replace("\xa0", " "))
    return [*map(str, command)]


def _argv_template(program: Program) -> list[str]:
    """Returns the argv template, with a flag for each field that has no placeholder."""
    argv = _split(program.command)
    used = {placeholder for arg in argv for placeholder in PLACEHOLDER.findall(arg)}
    for name in (*program.fields, "seed"):
        if name not in used:
            argv += [f"--{name}", f"{{{name}}}"]
    return argv


def _all_arguments(program: Program) -> list[str]:
    return [*_argv_template(program), *_split(program.score), *_split(program.holdout)]


def scoring_files(path: Path) -> list[str]:
    """Returns the files that `score` or `holdout` names, and `command` does not."""
    program = load_program(path)
    words = set(_all_arguments(program)) - set(_split(program.command))
    names = sorted(word.rpartition("=")[2] for word in words)
    return [name for name in names if os.path.isfile(path.parent / name)]


def declared_inputs(path: Path, live: Path, config: Mapping[str, Any]) -> list[Path]:
    """Returns a program's `data`, `files` and file arguments, in the folder `live`."""
    program = load_program(path)
    words = [
        *_all_arguments(program),
        *map(str, (program.fields | {**config}).values()),
    ]
    named = [live / word for word in words if os.path.isfile(live / word)]
    return [
        *named,
        *_matching_files(program, live),
        *(live / p for p in data_paths(path)),
    ]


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
    holdout = _split(program.holdout)
    if holdout and not program.score:
        holdout = _argv_template(dataclasses.replace(program, command=holdout))
    optional = {
        "score": _split(program.score),
        "holdout": holdout,
        "rows": program.rows,
        "statistic": program.statistic,
    }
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
        | {key: value for key, value in optional.items() if value},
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
    out = folder / "work"
    base = Path(program["file"]).parent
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
    program = load_program(path)
    base = path.parent
    files = [
        f.relative_to(p) for p in {base, live} for f in _matching_files(program, p)
    ]
    links: dict[Path, Path] = {}
    for name in sorted({*data_paths(path), *files}):
        inside = name.parts and not name.is_absolute() and ".." not in name.parts
        is_output = any(
            Path(p).is_relative_to(name) for p in (program.metrics, program.rows)
        )
        is_linked = any(parent in links for parent in name.parents)
        if inside and not is_output and not is_linked and (base / name).exists():
            links[name] = base / name
    return {str(name): str(target) for name, target in links.items()}


def folder_links(path: Path) -> dict[str, str]:
    """Returns `input_links` for everything beside a TOML file, except its outputs."""
    program = load_program(path)
    outputs = {*Path(program.metrics).parts[:1], *Path(program.rows).parts[:1]}
    entries = () if program.cwd else path.parent.iterdir()
    return {entry.name: str(entry) for entry in entries if entry.name not in outputs}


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
    return str(base / arg) if named and os.path.isfile(base / arg) else arg


def program_fingerprint(path: Path) -> str:
    """Hashes a program's file names and contents; `ToolError` above `MAX_FILES`."""
    sha = hashlib.sha256()
    program = load_program(path)
    argv = _all_arguments(program)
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
