"""Writes the shell commands with which a user repeats a plan's run in the project.

Each takes the seed as shell text: a number, or a variable such as `"$seed"`.
"""

import os
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jaxlab.research.experimentation import arms, command_lines, external_programs


def format_program(
    resolved: Mapping[str, Any], folder: Path, seed: str, out: str
) -> list[str]:
    """Returns the commands of a program's run, which start in its TOML file's `folder`.

    If the program has a `cwd`, its `{out}` is the subfolder `out` of `folder`.
    """
    program = resolved["program"]
    stages = {"words": program["words"], "score": program.get("score", [])}
    if resolved.get("holdout"):
        stages["score" if "score" in program else "words"] = program["holdout"]
    cwd = folder / program["cwd"]

    def locate(word: str) -> str:
        path = external_programs.absolute_if_file(word, folder)
        return word if path == word or cwd == folder else os.path.relpath(path, cwd)

    values = {
        name: shlex.quote(locate(command_lines.format_value(value)))
        for name, value in resolved["config"].items()
    }
    values |= {"seed": seed, "out": '"$PWD"'}
    commands = []
    if program["cwd"]:
        commands.append(f"cd {shlex.quote(program['cwd'])}")
        if "out" in command_lines.list_placeholders(
            [*stages["words"], *stages["score"]]
        ):
            values["out"] = f'"$PWD"/{shlex.quote(os.path.relpath(folder / out, cwd))}'
            commands.append(f"mkdir -p {values['out']}")
    for words in filter(None, stages.values()):
        line = [command_lines.fill_word(locate(w), values, shlex.quote) for w in words]
        is_assignment = "=" in words[0]
        commands.append(" ".join(["env", *line] if is_assignment else line))
    return commands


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
