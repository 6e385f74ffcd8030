"""Builds the commands that run a program with an arm's settings."""

import re
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jaxlab.errors import suggest_name
from jaxlab.research.experimentation import command_lines, switches
from jaxlab.research.experimentation.command_lines import format_value, split_command
from jaxlab.research.experimentation.metric_parsers import OUTPUT
from jaxlab.research.experimentation.program_files import absolute_if_file, match_files
from jaxlab.research.experimentation.program_schema import OUT_FOLDER, Program
from jaxlab.research.types import Arm, ToolError


def _find_switches(program: Program) -> dict[str, switches.Switch]:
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
    scripts = [program.path.parent / word for word in words if word.endswith(".py")]
    files = [*scripts, *sorted(match_files(program, program.path.parent))]
    sources = [file for file in files if file.suffix == ".py"]
    return switches.find_switches(sources, names) | explicit


def _build_commands(program: Program, values: dict[str, Any]) -> dict[str, list[str]]:
    """Returns the words of `command`, `score` and `holdout`, with placeholders."""
    on_off = _find_switches(program)
    appended = values | ({"seed": 0} if program.seed else {})
    commands = {}
    for key in ("command", "score", "holdout"):
        words = split_command(getattr(program, key))
        is_training = key == "command" or (key == "holdout" and not program.score)
        if words and is_training:
            words = command_lines.append_flags(words, appended, program.flags, on_off)
        commands[key] = command_lines.set_switches(words, values, on_off)
    return commands


def suggest_remedy(program: Program, log: str) -> str:
    """Returns the TOML line for arguments that a program's `log` rejects, or ""."""
    rejection = re.search(
        r"(unrecognized (argument|option)|no such option|unexpected extra argument"
        r"|unknown command line flag|could not override|could not consume).*",
        log,
        re.IGNORECASE,
    )
    if not rejection:
        return ""
    if "--hydra-help" in log:
        return f'for Hydra, add flags = "{{name}}={{value}}" to {program.path.name}'
    if program.seed and re.search(r"\bseed\b", rejection[0]):
        return (
            f"if the program takes no seed, add seed = false to {program.path.name}; "
            "for another flag, write it in the command, as in --random-state {seed}"
        )
    for name, default in program.fields.items():
        if isinstance(default, bool) and re.search("true|false", rejection[0]):
            return f'for an on/off flag, add switches.{name} = {{ on = "--{name}" }}'
    return ""


def resolve_program_arm(
    program: Program, arm: Arm, is_trusted: bool = False
) -> dict[str, Any]:
    """Returns an arm's `config` and launch settings; raises `ToolError` if invalid.

    A model may set plain words and relative paths. If `is_trusted`, any text is valid.
    """
    commands = _build_commands(program, program.fields | arm.overrides)
    words = [word for command in commands.values() for word in command]
    for name, value in arm.overrides.items():
        if name not in program.fields:
            available = f"; it has {', '.join(program.fields)}"
            hint = suggest_name(name, program.fields) or available
            raise ToolError(
                f"arm {arm.name}: {program.path.name} has no field {name!r}{hint}"
            )
        _check_value(arm, name, value, program.fields[name], is_trusted)
        is_code = isinstance(value, str) and not command_lines.is_plain(value)
        if is_code and command_lines.is_in_script(name, words):
            raise ToolError(
                f"arm {arm.name}: {name} cannot be {value!r}, since {{{name}}} is part "
                f"of a script in {program.path.name}; make it an argument of its own"
            )
    limits = {k: float(v) for k, v in program.limits.items()}
    optional = {
        "score": commands["score"],
        "holdout": commands["holdout"],
        "rows": program.rows,
        "statistic": program.statistic,
    }
    return {
        "config": {"type": program.path.name, "seed": 0}
        | program.fields
        | arm.overrides,
        "data": None,
        "metric": program.metric,
        "direction": program.direction,
        "limits": limits,
        "program": {
            "file": str(program.path),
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
    """Returns the folder that `{out}` stands for, relative to the program's TOML file.

    That is `OUT_FOLDER` if all of the program's commands use `{out}`, or if it has a
    `cwd`. Otherwise it is ".", since a command without `{out}` may expect to find
    another command's files in its working directory.

    The program's entry `out`, which only an earlier release's studies have, takes
    precedence.
    """
    commands = [program[key] for key in ("words", "score", "holdout") if key in program]
    is_used = all("out" in command_lines.list_placeholders(x) for x in commands)
    return program.get("out", OUT_FOLDER if is_used or program["cwd"] else ".")


def program_launch_spec(
    program: Mapping[str, Any],
    config: Mapping[str, Any],
    folder: Path,
    work: Path | None = None,
) -> dict[str, Any]:
    """Returns a run's `command`, `cwd`, `out` and `reads`.

    `folder` is the run's. The program writes to `work`, or else into its project.
    """
    base = Path(program["file"]).parent
    out = work or base / name_out_folder(program)
    cwd = base / program["cwd"] if not work or program["cwd"] else out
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


def locate_results(
    launch: Mapping[str, Any], program: Mapping[str, Any], needs_rows: bool
) -> dict[str, Any]:
    """Returns the `reads` and the `rows` of a run with these launch settings."""
    results = {"reads": dict(launch["reads"])}
    if "rows" in program:
        results["rows"] = {
            "path": str(Path(launch["out"], program["rows"])),
            "metric": program["metric"],
            "statistic": program.get("statistic", "mean"),
            "required": needs_rows,
        }
    if launch["in_place"] and launch["out"] != launch["cwd"]:
        for key, name in (("reads", "metrics"), ("rows", "rows")):
            if program.get(name, OUTPUT) != OUTPUT:
                results[key]["fallback"] = str(Path(launch["cwd"], program[name]))
    return results


def link_work(work: Path, out: Path) -> None:
    """Makes `work` an empty folder, or a link to `out` if the program writes there."""
    if work.is_symlink():
        work.unlink()
    shutil.rmtree(work, ignore_errors=True)
    if out == work:
        work.mkdir(parents=True)
    else:
        if out.name == OUT_FOLDER:  # the user may have committed one
            shutil.rmtree(out, ignore_errors=True)
            out.mkdir()
        work.symlink_to(out.relative_to(work.parent))
