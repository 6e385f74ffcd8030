"""Runs any program that writes a metric as an experiment, given a small TOML file.

    command = "python fit.py"     # --x 1 --seed 3 is appended; or "fit.py x={x}"
    metric = "loss"               # the metric to compare
    direction = "lower"           # whether lower or higher is better
    metrics = "metrics.json"      # the file it writes: .json, .jsonl, .csv or "output"

    [fields]                      # what a question may vary, with the defaults
    x = 1

    [limits]                      # per run
    wall = 60

Under the verbs, a run starts in the TOML file's folder in its own copy of the project.
Elsewhere it starts in `{out}`, which has links to `files` and `data`. Arguments and
fields that name a file next to the TOML file become absolute paths. Runs are repeated
when a file that matches `files` changes (default `*.py`; relative to the TOML file, and
* also matches "/").
"""

import contextlib
import dataclasses
import fnmatch
import hashlib
import math
import os
import re
import reprlib
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from jaxlab.errors import suggest_name
from jaxlab.research.experimentation import command_lines, scorers, switches
from jaxlab.research.experimentation.command_lines import format_value, split_command
from jaxlab.research.experimentation.input_hashes import hash_file
from jaxlab.research.experimentation.metric_parsers import OUTPUT, decode_text
from jaxlab.research.experimentation.row_files import STATISTICS
from jaxlab.research.patching import outputs
from jaxlab.research.types import Arm, ToolError

METRIC_FORMATS = ("json", "jsonl", "csv")
MAX_FILES = 5_000
"""The most files to hash; more than that are data, which `files` should not match."""
LIMIT_NAMES = "wall and cpu (seconds), memory and disk (bytes)"
OUT_FOLDER = "study_output"
"""The folder that `{out}` stands for in a project, unless that is the working one."""
RESERVED_NAMES = "seed", "out", "patch"
_SKIP_MARKERS = "pyvenv.cfg", "journal.jsonl"
_DATA_VARIABLE = re.compile(r"(?!XDG_)(\w+_)?DATA(SETS?)?(_?(DIR|PATH|ROOT|HOME))?")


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
    """The command with which `confirm` replaces `score`, or without one `command`."""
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
    table["fields"] = dict(_flatten_fields(table.get("fields", {})))
    try:
        program = Program(**table)
        argv = _all_arguments(program)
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


def _validate_arguments(program: Program) -> None:
    """Raises `ValueError` for a command, `flags` or `switches` that cannot work."""
    for command in (program.command, program.score, program.holdout):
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


def _all_arguments(program: Program) -> list[str]:
    commands = program.command, program.score, program.holdout
    return [word for command in commands for word in split_command(command)]


def _find_switches(path: Path, program: Program) -> dict[str, switches.Switch]:
    """Returns the `switches`, and the on/off flags that the program's code declares."""
    explicit = {
        name: {state: split_command(switch.get(state, "")) for state in ("on", "off")}
        for name, switch in program.switches.items()
    }
    words = split_command(program.command)
    used = command_lines.list_placeholders(words)
    names = [
        name
        for name, default in program.fields.items()
        if isinstance(default, bool) and name not in used and name not in explicit
    ]
    if not names or program.flags != command_lines.DEFAULT_FLAGS:
        return explicit
    scripts = [path.parent / word for word in words if word.endswith(".py")]
    files = [*scripts, *sorted(_matching_files(program, path.parent))]
    sources = [file for file in files if file.suffix == ".py"]
    return switches.find_switches(sources, names) | explicit


def _build_commands(
    path: Path, program: Program, values: dict[str, Any]
) -> dict[str, list[str]]:
    """Returns the words of `command`, `score` and `holdout`, with placeholders."""
    on_off = _find_switches(path, program)
    appended = values | ({"seed": 0} if program.seed else {})
    commands = {}
    for key in ("command", "score", "holdout"):
        words = split_command(getattr(program, key))
        is_training = key == "command" or (key == "holdout" and not program.score)
        if words and is_training:
            words = command_lines.append_flags(words, appended, program.flags, on_off)
        commands[key] = command_lines.set_switches(words, values, on_off)
    return commands


def scoring_files(path: Path) -> list[str]:
    """Returns the scripts and data that only `score` or `holdout` names."""
    program = load_program(path)
    scoring = [*split_command(program.score), *split_command(program.holdout)]
    command = split_command(program.command)
    return scorers.find_scorer_files(path.parent, command, scoring)


def list_outputs(path: Path, root: Path) -> list[str]:
    """Returns the patterns of the outputs that are known before a run, from `root`."""
    program = load_program(path)
    files = [
        name for name in (program.metrics, program.rows) if name not in ("", OUTPUT)
    ]
    words = [
        *_all_arguments(program),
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
    return sorted({os.path.relpath(path.parent / name, root) for name in names})


def suggest_remedy(path: Path, log: str) -> str:
    """Returns the TOML line for arguments that a program's `log` rejects, or ""."""
    program = load_program(path)
    rejection = re.search(
        r"(unrecognized (argument|option)|no such option|unexpected extra argument"
        r"|unknown command line flag|could not override|could not consume).*",
        log,
        re.IGNORECASE,
    )
    if not rejection:
        return ""
    if "--hydra-help" in log:
        return f'for Hydra, add flags = "{{name}}={{value}}" to {path.name}'
    if program.seed and re.search(r"\bseed\b", rejection[0]):
        return (
            f"if the program takes no seed, add seed = false to {path.name}; "
            "for another flag, write it in the command, as in --random-state {seed}"
        )
    for name, default in program.fields.items():
        if isinstance(default, bool) and re.search("true|false", rejection[0]):
            return f'for an on/off flag, add switches.{name} = {{ on = "--{name}" }}'
    return ""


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


def resolve_program_arm(
    path: Path, arm: Arm, is_trusted: bool = False
) -> dict[str, Any]:
    """Returns an arm's `config` and launch settings; raises `ToolError` if invalid.

    A model may set plain words and relative paths. If `is_trusted`, any text is valid.
    """
    program = load_program(path)
    commands = _build_commands(path, program, program.fields | arm.overrides)
    words = [word for command in commands.values() for word in command]
    for name, value in arm.overrides.items():
        if name not in program.fields:
            available = f"; it has {', '.join(program.fields)}"
            hint = suggest_name(name, program.fields) or available
            raise ToolError(f"arm {arm.name}: {path.name} has no field {name!r}{hint}")
        _check_value(arm, name, value, program.fields[name], is_trusted)
        is_code = isinstance(value, str) and not command_lines.is_plain(value)
        if is_code and command_lines.is_in_script(name, words):
            raise ToolError(
                f"arm {arm.name}: {name} cannot be {value!r}, since {{{name}}} is part "
                f"of a script in {path.name}; make it an argument of its own"
            )
    limits = {k: float(v) for k, v in program.limits.items()}
    optional = {
        "score": commands["score"],
        "holdout": commands["holdout"],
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
            "words": commands["command"],
            "metrics": program.metrics,
            "metric": program.metric,
            "cwd": program.cwd,
        }
        | {key: value for key, value in optional.items() if value},
    }


def _check_value(
    arm: Arm, name: str, value: object, default: object, is_trusted: bool
) -> None:
    numbers = isinstance(default, int | float) and not isinstance(default, bool)
    is_valid = type(value) is type(default) or (
        numbers and isinstance(value, int | float) and not isinstance(value, bool)
    )
    if is_valid and isinstance(value, str):
        leaves_project = "/" in value and re.search(r"(^|[=,:])/|\.\.", value)
        is_harmless = command_lines.is_plain(value) and not leaves_project
        is_valid = "\0" not in value and (is_trusted or is_harmless)
    if not is_valid:
        raise ToolError(
            f"arm {arm.name}: {name} is {default!r} as a rule, and cannot be {value!r}"
        )


def name_out_folder(program: Mapping[str, Any]) -> str:
    """Returns the path of a resolved program's `{out}`, from its TOML file's folder.

    A command without `{out}` may expect the other's files in its working directory.
    The entry `out` records that the baseline did so too.
    """
    commands = [program[key] for key in ("words", "score", "holdout") if key in program]
    is_used = all("out" in command_lines.list_placeholders(x) for x in commands)
    return program.get("out", OUT_FOLDER if is_used or program["cwd"] else ".")


def program_launch_spec(
    program: Mapping[str, Any],
    config: Mapping[str, Any],
    folder: Path,
    in_place: bool = False,
) -> dict[str, Any]:
    """Returns a run's `command`, `cwd`, `out` and `reads`.

    The program writes to the run's `work/`, or `in_place` into the project.
    """
    base = Path(program["file"]).parent
    out = base / name_out_folder(program) if in_place else folder / "work"
    cwd = base / program["cwd"] if in_place or program["cwd"] else out
    values = {k: absolute_if_file(format_value(v), base) for k, v in config.items()}
    values["out"] = str(out)

    def fill(word: str) -> str:
        if command_lines.list_placeholders([word]):
            return command_lines.fill_word(word, values)
        return absolute_if_file(word, base)

    from_output = program["metrics"] == OUTPUT
    return {
        "command": [fill(arg) for arg in program["words"]],
        "cwd": str(cwd),
        "out": str(out),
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


def remove_stale_bytecode(path: Path) -> None:
    """Removes the bytecode of each of a program's `files` that was edited since.

    Python would run it after an edit of equal size within the same second.
    """
    for file in _matching_files(load_program(path), path.parent):
        for cached in file.with_name("__pycache__").glob(f"{file.stem}.*.pyc"):
            with contextlib.suppress(OSError):
                if cached.stat().st_mtime_ns <= file.stat().st_mtime_ns:
                    cached.unlink()


def absolute_if_file(arg: str, base: Path) -> str:
    """Returns the absolute path of an argument that names a file in `base`."""
    named = ("." in arg or "/" in arg) and not os.path.isabs(arg)
    return str(base / arg) if named and os.path.isfile(base / arg) else arg


def program_fingerprint(path: Path) -> str:
    """Hashes a program's file names and contents; `ToolError` above `MAX_FILES`."""
    sha = hashlib.sha256()
    program = load_program(path)
    argv = _all_arguments(program)
    argv += map(format_value, program.fields.values())
    named = {Path(p) for a in argv if (p := absolute_if_file(a, path.parent)) != a}
    files = sorted({path, *named, *_matching_files(program, path.parent)})
    if len(files) > MAX_FILES:
        raise ToolError(
            f"{path.name}: more than {MAX_FILES} files fit {program.files}; name "
            'what decides its numbers, such as files = ["fit.py", "lib/*.py"]'
        )
    for file in files:
        name = os.path.relpath(file, path.parent)
        sha.update(f"{name}\0{hash_file(file)}\0".encode())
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
