"""Writes the shell commands with which a user repeats a plan's run in the project.

Each takes the seed as shell text: a number, or a variable such as `"$seed"`.
"""

import os
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.research.experimentation import (
    arms,
    command_lines,
    program_commands,
    program_files,
)

EARLIER = ".earlier-outputs"
"""The folder for outputs that a program could otherwise resume from, or score."""


def format_program(resolved: Mapping[str, Any], folder: Path, seed: str) -> list[str]:
    """Returns the commands of a program's run, from its TOML file's `folder`."""
    program = resolved["program"]
    stages = {"words": program["words"], "score": program.get("score", [])}
    if resolved.get("holdout"):
        stages["score" if "score" in program else "words"] = program["holdout"]
    cwd = folder / program["cwd"]

    def locate(word: str) -> str:
        path = program_files.absolute_if_file(word, folder)
        return word if path == word or cwd == folder else os.path.relpath(path, cwd)

    values = {
        name: shlex.quote(locate(command_lines.format_value(value)))
        for name, value in resolved["config"].items()
    }
    values |= {"seed": seed, "out": '"$PWD"'}
    commands = [f"cd {shlex.quote(program['cwd'])}"] if program["cwd"] else []
    out = os.path.relpath(folder / program_commands.name_out_folder(program), cwd)
    used = command_lines.list_placeholders([*stages["words"], *stages["score"]])
    if out != "." and "out" in used:
        values["out"] = f'"$PWD"/{shlex.quote(out)}'
        commands.append(f"mkdir -p {shlex.quote(out)}")
    for words in filter(None, stages.values()):
        line = [command_lines.fill_word(locate(w), values, shlex.quote) for w in words]
        is_assignment = "=" in words[0]
        commands.append(" ".join(["env", *line] if is_assignment else line))
    return commands


def format_set_aside(paths: Sequence[str]) -> str:
    """Returns the command that moves each of `paths` into `EARLIER`, if it exists."""
    target = f'"$(mkdir -p {EARLIER} && mktemp -d {EARLIER}/XXXXXX)"'
    move = f'[ ! -e "$f" ] || mv -v -- "$f" {target}'
    return f"for f in {shlex.join(paths)}; do {move}; done"


def format_training(
    resolved: Mapping[str, Any],
    config: str,
    settings: Mapping[str, Any],
    seed: str,
    out: str,
) -> list[str]:
    """Returns the commands that train a jaxlab config into `out`, and score it."""
    flags = [word for item in settings.items() for word in arms.to_flags(*item)]
    folder = f"{shlex.quote(out)}-{seed}"
    train = shlex.join(["jaxlab", "train", config, *flags])
    commands = [f"{train} --seed {seed} --out {folder}"]
    if resolved.get("holdout"):
        code = shlex.quote(config if "code" in resolved else "")
        commands.append(f"python -m jaxlab.inference.scoring --holdout {folder} {code}")
    return commands
