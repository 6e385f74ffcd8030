"""The program that agents write for a study which starts from an idea alone.

It is an ordinary program with a TOML file, in the workspace's `patches.WRITTEN`. Both
of its commands always run in the sandbox, and the scorer never sees a patch.
"""

import ast
import json
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

from jaxlab.research.experimentation import (
    added_settings,
    program_commands,
    program_files,
)
from jaxlab.research.experimentation.added_settings import Settings
from jaxlab.research.experimentation.program_schema import load_program
from jaxlab.research.experimentation.task_settings import check_names, declare
from jaxlab.research.patching import patches
from jaxlab.research.storage.journal import canonical_json
from jaxlab.research.storage.state import fold_events
from jaxlab.research.tool import Context, Result, tool
from jaxlab.research.types import ToolError

CONFIG = f"{patches.WRITTEN}/program.toml"
"""The program's TOML file in the workspace, and its name in an arm."""
FROZEN_FILES = ["task.py", "score.py"]
_METRIC_NAME = re.compile(r"[A-Za-z]\w*", re.ASCII)


@tool("idempotent")
def write_program(
    context: Context,
    task: str,
    train: str,
    score: str,
    metric: str,
    direction: Literal["lower", "higher"],
    settings: Settings,
    rows: bool = False,
    task_settings: list[str] | None = None,
) -> Result:
    """Stores a new experiment in Python, and returns the config that its arms name.

    Each run executes train.py and then score.py in an empty folder, on the CPU and
    without a network; NumPy, SciPy, JAX and optax are installed. Check the program
    with a pilot of one arm, and call this again to correct it. Once `open` has run or
    two different arms have a score, it is frozen: only `propose_patch` can then change
    train.py, and nothing can change the other files.

    Args:
        task: task.py, which both scripts can import: the data, and what they share.
            It generates the data, or reads them from $DATA_DIR if the user set that.
        train: train.py. It receives --seed N and --NAME VALUE for each setting, and
            writes its model or predictions to the working directory. Lines that it
            prints like "step=100 loss=0.52" become learning curves.
        score: score.py. Its arguments are the split and the seed. The split is "valid",
            or "test" in any test, which must be other data. It reads what train.py
            wrote, must not import it, and prints a line "NAME: VALUE" for each metric.
        metric: the name of the main metric, such as "loss".
        direction: the direction in which that metric improves.
        settings: the settings that arms may override, with their defaults.
        rows: whether score.py also writes rows.json, the list of each example's metric.
            Do so if the metric is their mean and all seeds score the same examples.
        task_settings: the names of the settings that make the task easier or harder,
            such as its noise or amount of data. Always give this, if need be empty. An
            arm that changes one is a control, and is never delivered as the winner.
    """
    if not _METRIC_NAME.fullmatch(metric):
        raise ToolError(f"the metric {metric!r} is no name; use letters, digits and _")
    added_settings.check_settings(settings)
    check_names(task_settings, settings)
    files = {"task.py": task, "train.py": train, "score.py": score}
    for name, source in files.items():
        _check_source(name, source)
    files["program.toml"] = _format_toml(metric, direction, settings, rows)
    _check_unfrozen(context)

    workspace = context.workspace
    refs = [
        workspace.write_text(f"{patches.WRITTEN}/{name}", text.rstrip("\n") + "\n")
        for name, text in files.items()
    ]
    version = {"files": {ref.id: ref.sha256 for ref in refs}}
    earlier = [event.data for event in context.events() if event.kind == "program"]
    if earlier[-1:] != [version]:  # a resumed study may repeat the call
        context.record("program", **version)
    declare(context, task_settings)
    return Result({"config": CONFIG}, tuple(refs))


def _check_source(name: str, source: str) -> None:
    """Raises `ToolError` for a syntax error, or a frozen file that imports train.py."""
    try:
        module = ast.parse(source)
    except (SyntaxError, ValueError, RecursionError) as error:
        raise ToolError(f"{name} is no valid Python: {error}") from None
    imported = set()
    for node in ast.walk(module):
        if isinstance(node, ast.Import):
            imported.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            imported.add(node.module)
    if name in FROZEN_FILES and "train" in imported:
        raise ToolError(
            f"{name} imports train.py, which a patch may change; move what they share "
            "to task.py"
        )


def _check_unfrozen(context: Context) -> None:
    """Raises `ToolError` if the agents may no longer replace their program and scorer.

    Both are frozen once comparisons have begun, since the scorer could then be fitted
    to the results. That is when an improvement loop has been opened on the program, or
    when one version of it has finished runs with two different configs. It also raises
    while a run of the program is in progress.
    """
    events = context.events()
    statuses = fold_events(events).runs
    scored = set()
    for event in events:
        if event.kind != "run_start":
            continue
        plan = context.workspace.read_json(f"plans/{event.data['plan']}.json")
        resolved = plan["resolved"][event.data["arm"]]
        if "written" not in resolved:
            continue
        status = statuses[event.data["run"]]
        if status == "running":
            raise ToolError("the program is still running; finish or cancel its runs")
        if status == "done":
            scored.add((plan["code_hash"], canonical_json(resolved["config"])))
    versions = {version for version, _ in scored}
    is_open = any(e.kind == "goal" and e.data["config"] == CONFIG for e in events)
    if is_open or len(scored) > len(versions):
        raise ToolError(
            "the program and its scorer are frozen, since comparisons have begun; "
            "change train.py with propose_patch"
        )


def _format_toml(metric: str, direction: str, settings: Settings, rows: bool) -> str:
    keys = {
        "command": "python train.py",
        "score": "python score.py valid {seed}",
        "holdout": "python score.py test {seed}",
        "measures": FROZEN_FILES,
        "metric": metric,
        "direction": direction,
        "metrics": "output",
    }
    if rows:
        keys["rows"] = "rows.json"
    return f"{format_entries(keys)}\n[fields]\n{format_entries(settings)}"


def format_entries(table: Mapping[str, object]) -> str:
    """Returns lines of TOML; JSON spells these numbers, words and lists in its way."""
    return "".join(f"{name} = {json.dumps(value)}\n" for name, value in table.items())


def launch_sandboxed(
    program: Mapping[str, Any],
    config: Mapping[str, Any],
    folder: Path,
    tree: Path | None,
) -> dict[str, Any]:
    """Returns the launch settings of one command; `tree` is a patched copy, if any."""
    file = Path(program["file"])
    code = tree or file.parent
    program = {**program, "file": str(code / file.name)}
    launch = program_commands.program_launch_spec(
        program, config, folder, folder / "work"
    )
    # Only jaxlab's interpreter is readable there. Without -s, the training could leave
    # a package in its home folder for the scorer to import.
    command = [sys.executable, "-s", *launch["command"][1:]]
    data = program_files.data_paths(load_program(file))
    command = patches.sandboxed_command(command, code, folder / "work", data)
    return launch | {"command": command, "sandboxed": True, "in_place": False}
