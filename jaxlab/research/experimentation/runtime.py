"""Records the libraries and variables of a plan's runs, so that a change is noticed.

They are part of each run's id, so runs from two environments are never compared. A
change of the `project_code` is reported in the same way.

A plan stores each variable's name and a 32-bit hash, never its value.
"""

import hashlib
import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.research.experimentation import (
    environment,
    input_hashes,
    libraries,
    project_code,
    snapshots,
)
from jaxlab.research.experimentation.program_inputs import locate_project
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import Resolution, StoredPlan
from jaxlab.research.tool import Context
from jaxlab.research.types import ToolError
from jaxlab.system.package import PACKAGE

MAX_NAMED = 5
"""The most changes that a message names."""
SESSION_VARIABLE = re.compile(
    # Shells and logins.
    r"_.*|(OLD)?PWD|SHLVL|SHELL.*|PS\d|PROMPT.*|HIST(SIZE|FILE.*|CONTROL|TIMEFORMAT)"
    r"|(BASH|ZSH|FISH|STARSHIP|ATUIN|P9K|DIRENV|SUDO|SSH|MOSH|GPG|MOTD|LC)(_.*)?"
    r"|HOME|USER(NAME)?|LOGNAME|HOST(NAME)?|MAIL|LANG(UAGE)?|TZ|TMP(DIR)?|KRB5CCNAME"
    r"|(.*_)?(SESSION(ID)?|P?PID|TTY|SOCK(ET)?|PROXY|ASKPASS)(_.*)?|ZDOTDIR"
    # Terminals and desktops.
    r"|(COLOR)?TERM|TERM(_.*|CAP|INFO.*|INAL_.*|INATOR_.*)|COLUMNS|LINES|COLORFGBG"
    r"|(NO_|FORCE_|CLI|LS_?)COLORS?|STY|WINDOW(ID|PATH)|(WAYLAND_)?DISPLAY|XAUTHORITY"
    r"|(TMUX|ZELLIJ|ITERM|KITTY|KONSOLE|ALACRITTY|WEZTERM|GHOSTTY|TILIX|VTE|WT)(_.*)?"
    r"|(XDG|DBUS|GNOME|KDE|GTK|GDK|GIO|QT|DESKTOP|SYSTEMD|XPC|WSL|MEMORY_PRESSURE)_.*"
    r"|INVOCATION_ID|JOURNAL_STREAM|MANAGERPID|SECURITYSESSIONID|LaunchInstanceID"
    # Editors, coding agents, job schedulers and other callers.
    r"|EDITOR|VISUAL|BROWSER|.*PAGER|LESS.*|N?VIM.*|INSIDE_EMACS|CLAUDECODE|MAKELEVEL"
    r"|(VSCODE|CURSOR|PYCHARM|JPY|CLAUDE_CODE|CODEX|GIT|GITHUB|PYTEST|NVM)_.*"
    r"|(RUNNER|ACTIONS|CI|GITLAB|BUILDKITE|CIRCLE)_.*"
    r"|(SLURMD?|PBS|LSB)_.*|(OPENAI|ANTHROPIC)_BASE_URL|JAXLAB_LIBRARY"
    r"|PYTHON(UNBUFFERED|DONTWRITEBYTECODE|STARTUP)"
    # These count by the executables and libraries that they select.
    r"|(PYTHON|MAN|INFO|F)?PATH|VIRTUAL_ENV.*|(CONDA|MAMBA|PYENV)_.*|UV(_.*)?",
    re.IGNORECASE,
)
"""Matches the variables that differ between two terminals. All others count, since any
library may read any of them."""


def read_environment(options: Mapping[str, Any], plan: Resolution) -> dict[str, str]:
    """Returns each library's version and each variable's hash, as a run gets them."""
    arms = plan["resolved"].values()
    executables = {pair for arm in arms for pair in _iter_executables(arm)}
    versions: dict[str, set[str]] = {}
    for executable, project in executables:
        for name, version in libraries.iter_versions(executable, project):
            versions.setdefault(name, set()).add(version)
    joined = {name: " ".join(sorted(values)) for name, values in versions.items()}
    return joined | _hash_variables(options)


def _iter_executables(arm: Mapping[str, Any]) -> Iterator[tuple[Path, Path]]:
    """Yields each executable of a resolved arm, with the root of its project."""
    if "program" not in arm:
        yield Path(sys.executable), Path(arm.get("snapshot", {}).get("root", PACKAGE))
        return
    program = arm["program"]
    for words in filter(None, map(program.get, ("words", "score", "holdout"))):
        root, folder = locate_project(arm)
        if "written" in arm:  # the sandbox has only jaxlab's interpreter
            yield Path(sys.executable), root
            return
        folders = libraries.list_project_folders(folder / program["cwd"], root)
        for executable in libraries.find_executables(words, folders):
            yield executable, root


def _hash_variables(options: Mapping[str, Any]) -> dict[str, str]:
    # Not even the hash of a secret is stored, and a renewed token changes no result.
    secrets = environment.passed_secrets(options)
    hashes = {}
    for name, value in environment.run_environment(options).items():
        is_screen_window = name == "WINDOW" and "STY" in os.environ
        if name in secrets or SESSION_VARIABLE.fullmatch(name) or is_screen_window:
            continue
        if name.endswith("_VISIBLE_DEVICES"):  # a scheduler assigns any free ones
            value = str(len(set(value.split(",")) - {"", "-1"}))
        elif name.endswith("PATH"):  # a nested shell adds its entries again
            value = ":".join(dict.fromkeys(filter(None, value.split(":"))))
        digest = hashlib.sha256(os.fsencode(f"{name}={value}")).hexdigest()
        hashes[f"the variable {name}"] = digest[:8]
    return hashes


def compare_plans(old: Resolution, new: Resolution) -> list[str]:
    """Returns the code, libraries and variables known to differ between two plans."""
    if "environment" not in old or "environment" not in new:
        return []
    before, after = (plan.get("projects", {}) for plan in (old, new))
    changed = [file for file in before if file in after and before[file] != after[file]]
    code = sorted(f"the project of {Path(file).name}" for file in changed)
    return code + input_hashes.list_changes(old["environment"], new["environment"])


def list_changes(context: Context, plan: StoredPlan) -> list[str]:
    """Returns the code, libraries and variables that have changed since a plan.

    A replay does not inspect the machine that it runs on. If the same call in the
    recorded study registered a new plan, the replay returns the differences between
    `plan` and that new plan, and otherwise no changes.
    """
    if "environment" not in plan:
        return []
    if "recorded" in context.options:
        recorded = list_recorded_plans(context)
        return compare_plans(plan, recorded[-1]) if recorded else []
    current = plan.copy()
    current["environment"] = read_environment(context.options, plan)
    if "projects" in plan:
        current["resolved"] = {
            name: snapshots.update_arm(context.workspace, arm)
            for name, arm in plan["resolved"].items()
        }
        current["projects"] = project_code.hash_projects(current)
    return compare_plans(plan, current)


def check_libraries(options: Mapping[str, Any], plan: Resolution) -> None:
    """Raises `ToolError` if the user's packages have changed during a plan's runs."""
    current = read_environment(options, plan)
    changes = input_hashes.list_changes(plan.get("environment", current), current)
    if changes := [name for name in changes if name.startswith("the library ")]:
        raise ToolError(
            f"{format_changes(changes)} changed in your environment during a run; if "
            "the program installs packages, let it name the Python as `python` or "
            "`.venv/bin/python`, and not by an absolute path. Then repeat the call"
        )


def list_recorded_plans(context: Context) -> list[StoredPlan]:
    """In a replay, returns the plans that the current call registered at the time."""
    recorded = Workspace(Path(context.options["recorded"]))
    call = None
    plans = []
    for event in recorded.read_events():
        if event.kind == "tool_start":
            call = event.data["call"]
        elif event.kind in ("plan", "amendment") and call == context.call:
            plans.append(recorded.read_json(f"plans/{event.data['n']}.json"))
    return plans


def format_changes(changes: Sequence[str]) -> str:
    """Names the first changes, and counts the others."""
    names = ", ".join(changes[:MAX_NAMED])
    others = len(changes) - MAX_NAMED
    return f"{names} and {others} more" if others > 0 else names
