"""Reads and validates the TOML file that describes a program which writes a metric.

    command = "python fit.py"     # --x 1 --seed 3 is appended; or "fit.py x={x}"
    metric = "loss"               # the metric to compare
    direction = "lower"           # whether lower or higher is better
    metrics = "metrics.json"      # the file it writes: .json, .jsonl, .csv or "output"

    [fields]                      # what a question may vary, with the defaults
    x = 1

    [limits]                      # per run
    wall = 60

A run starts in the TOML file's folder in its own copy of the project. Outside git, it
starts in `{out}`, which has copies of `files` and `data`. Arguments and fields that
name a file next to the TOML file become absolute paths. `files` (default `*.py`) is
relative to the TOML file, and * also matches "/".

In git, `{out}` is the new folder `study_output` if all commands use it or there is a
`cwd`, and otherwise the working directory. If the name under `metrics` or `rows` has a
`*`, the last written match counts. A variable named like `DATA_DIR` counts as `data`.
"""

import dataclasses
import math
import re
import reprlib
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from jaxlab.errors import suggest_name
from jaxlab.research.experimentation import command_lines
from jaxlab.research.experimentation.command_lines import split_command
from jaxlab.research.experimentation.metric_parsers import OUTPUT, decode_text
from jaxlab.research.experimentation.row_files import STATISTICS
from jaxlab.research.types import ToolError

METRIC_FORMATS = ("json", "jsonl", "csv")
LIMIT_NAMES = "wall and cpu (seconds), memory and disk (bytes)"
OUT_FOLDER = "study_output"
"""The folder that `{out}` stands for in a project, unless that is the working one."""
RESERVED_NAMES = "seed", "out", "patch"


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
    """A second command, which alone writes the metrics; its script is protected."""
    holdout: str | list[str] = ""
    """The command with which a test replaces `score`, or without one `command`."""
    rows: str = ""
    """A file that the program writes with the metric of each evaluated row."""
    statistic: str = ""
    """The statistic of `rows` that gives the metric, such as "rmse"; default: mean."""
    flags: str = command_lines.DEFAULT_FLAGS
    """The form in which fields are appended, such as "{name}={value}" for Hydra."""
    seed: bool = True
    """Whether the seed is appended like a field."""
    switches: dict[str, Any] = dataclasses.field(default_factory=dict)
    """For true-or-false fields, the arguments for "on" and for "off"."""
    outputs: list[str] = dataclasses.field(default_factory=list)
    """Patterns of the files and folders that it writes, which are no part of a try."""
    setup: str | list[str] = ""
    """A command with which `compare` builds or installs each tree for its runs."""
    path: Path = Path()
    """The TOML file itself; this is none of its keys."""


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
    except OSError, ValueError:
        return False


def load_program(path: Path) -> Program:
    """Loads a program's TOML file; raises `ToolError` if it is invalid."""
    try:
        table = _read_table(path)
    except (OSError, ValueError) as error:
        raise ToolError(f"{path.name} cannot be read: {error}") from None
    fields = [f.name for f in dataclasses.fields(Program) if f.name != "path"]
    for name in table:
        if name not in fields:
            hint = suggest_name(name, fields) or f"; there are {', '.join(fields)}"
            raise ToolError(f"{path.name}: there is no {name!r}{hint}")
    for name in ("command", "metric"):
        if not table.get(name):
            raise ToolError(f"{path.name} names no {name}; add {name} = ...")
    for key, value in table.items():
        _check_type(path.name, key, value)
    table["fields"] = dict(_flatten_fields(table.get("fields", {})))
    try:
        program = Program(**table, path=path)
        argv = list_arguments(program)
        _validate_arguments(program)
    except ValueError as error:
        raise ToolError(f"{path.name}: {error}") from None
    _validate(program, argv, path.name)
    return program


def _flatten_fields(table: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yields fields by their dotted names, which TOML reads as nested tables."""
    for name, value in table.items():
        if isinstance(value, dict):
            yield from ((f"{name}.{k}", v) for k, v in _flatten_fields(value))
        else:
            yield name, value


def _check_type(name: str, key: str, value: object) -> None:
    items = {*map(type, value)} if isinstance(value, list) else {None}
    is_valid = isinstance(value, str)
    kind = "text in quotes"
    if key in ("files", "measures", "data", "outputs"):
        is_valid = items <= {str}
        kind = 'a list, such as ["data"]'
    elif key == "seed":
        is_valid = isinstance(value, bool)
        kind = "false if the program takes none"
    elif key in ("fields", "limits", "switches"):
        is_valid = isinstance(value, dict)
        kind = f"a table, which starts with [{key}]"
    elif key in ("command", "score", "holdout", "setup"):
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


def _validate_arguments(program: Program) -> None:
    """Raises `ValueError` for a command, `flags` or `switches` that cannot work."""
    for command in (program.command, program.score, program.holdout, program.setup):
        operators = command_lines.SHELL_OPERATORS.intersection(str(command).split())
        if isinstance(command, str) and operators & {*split_command(command)}:
            raise ValueError(
                f"no shell runs its commands, so {min(operators)} would be an "
                "argument; put the line into a script, or its last part under `score`"
            )
    if command_lines.list_placeholders([program.flags]) != {"name", "value"}:
        raise ValueError(
            f'flags is a form such as "{{name}}={{value}}", not {program.flags!r}'
        )
    for field, switch in program.switches.items():
        if not isinstance(program.fields.get(field), bool):
            raise ValueError(f"switches has {field}; add {field} = false to [fields]")
        is_table = isinstance(switch, dict) and {*switch} <= {"on", "off"}
        if not is_table or {*map(type, switch.values())} != {str}:
            raise ValueError(
                f'switches: write {field} = {{ on = "--{field}", off = "" }}'
            )
        for arguments in switch.values():
            split_command(arguments)


def _validate_fields(program: Program, name: str) -> None:
    for field, value in program.fields.items():
        if not command_lines.FIELD_NAME.fullmatch(field) or field in RESERVED_NAMES:
            remedy = "; for no seed, move it above [fields]"
            remedy = remedy if (field, value) == ("seed", False) else ""
            raise ToolError(f"{name}: {field!r} is no name for a field{remedy}")
        if not isinstance(value, str | int | float):
            raise ToolError(f"{name}: field {field} is no number, text or truth value")
        if isinstance(value, float) and not math.isfinite(value):
            raise ToolError(f'{name}: field {field} is not finite; write "{value}"')
        if field in ("holdout", "score") and " " in str(value):
            raise ToolError(f"{name}: move the command {field} above [fields]")
        if field == "flags" and "{value}" in str(value):
            raise ToolError(f"{name}: move flags above [fields]")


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
    _validate_fields(program, name)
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
    if split_command(program.holdout) == split_command(
        program.score or program.command
    ):
        raise ToolError(f"{name}: holdout must evaluate other data than the tries do")
    for limit, value in program.limits.items():
        if limit not in ("wall", "cpu", "memory", "disk") or not value > 0:
            raise ToolError(f"{name}: limit {limit} {value}: there are {LIMIT_NAMES}")
    # Braces around a dotted name may be the program's own syntax.
    used = {
        x for x in command_lines.list_placeholders(argv) if re.fullmatch(r"[\w-]+", x)
    }
    if unknown := used - {*program.fields, "seed", "out"}:
        raise ToolError(
            f"{name}: the command has {{{min(unknown)}}}, and no such field"
        )


def list_arguments(program: Program) -> list[str]:
    """Returns the words of all of a program's commands."""
    commands = program.command, program.score, program.holdout
    return [word for command in commands for word in split_command(command)]
