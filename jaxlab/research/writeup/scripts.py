"""Recorded scripts, which derive facts and figures from a study's runs.

A script is Python source in `scripts/NAME.py`. It runs in the sandbox beside
`runs.json`, and prints one JSON object as its last line; each entry becomes the fact
script.NAME.KEY. It may also, or instead, leave a pyplot figure open, which becomes the
figure script-NAME. `verify` runs it again, and the paper's supplement prints it.

`runs.json` is a list with an entry for each finished run of each plan: plan, stage,
arm, seed, status, seconds, retracted, config, metrics (the rows of its
`metrics.jsonl`), and curves (see `curves.read_curves`). With `--past`, `past/runs.json`
has the same for the earlier studies, with the number of each in `study`.
"""

import functools
import json
import math
import re
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

from jaxlab.research.experimentation import preregistration
from jaxlab.research.patching import sandbox
from jaxlab.research.statistics import analysis, history
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.types import Ref, ToolError
from jaxlab.research.writeup import caveats, curves, plots, script_harness

Values = dict[str, float | int | str]
Inputs = tuple[tuple[str, str], ...]
"""The path and the text of each file that a script can read."""
PAST_RUNS = "past/runs.json"
_NAME = re.compile(r"\w[\w-]{0,60}", re.ASCII)


class Plot(NamedTuple):
    """The figure of a script."""

    points: tuple[tuple[object, ...], ...]
    """The panel, series, x and y of everything that is plotted."""
    images: dict[str, bytes]
    """The figure as "svg" and as "pdf"."""


class Output(NamedTuple):
    """The facts and the figure of a script."""

    values: Values
    plot: Plot | None


def load_scripts(workspace: Workspace) -> dict[str, str]:
    """Returns the recorded scripts' sources, by name."""
    paths = [path for path in workspace.files("scripts") if path.endswith(".py")]
    sources = {Path(path).stem: workspace.read_text(path) for path in paths}
    return {name: code for name, code in sources.items() if code.strip()}


def record_script(workspace: Workspace, name: str, code: str) -> Ref:
    """Stores a deterministic script, and returns a reference to its file.

    The script is executed twice, and both outputs must be equal. Empty `code` withdraws
    the script.
    """
    if not _NAME.fullmatch(name):
        raise ToolError(f"script {name!r}: a name has letters, digits, _ and - only")
    if code.strip():
        inputs = format_inputs(workspace)
        output = _run_cached(name, code, inputs)
        if output != _run(name, code, inputs):
            raise ToolError(
                f"script {name} gave different values in two runs, so they cannot be "
                "verified; seed its random numbers and measure no times in it"
            )
    return workspace.write_text(f"scripts/{name}.py", code)


def run_script(workspace: Workspace, name: str, inputs: Inputs) -> Output:
    """Returns a recorded script's output for a result of `format_inputs`."""
    return _run_cached(name, workspace.read_text(f"scripts/{name}.py"), inputs)


def format_inputs(workspace: Workspace) -> Inputs:
    """Returns a script's files; raises `ToolError` if the earlier runs were edited."""
    files = {"runs.json": json.dumps(list_runs(workspace))}
    options = workspace.read_events()[0].data["options"]
    if sha256 := options.get("past_runs"):
        workspace.check(Ref("file", PAST_RUNS, sha256))
        files[PAST_RUNS] = workspace.read_text(PAST_RUNS)
    return tuple(files.items())


def list_runs(workspace: Workspace) -> list[dict[str, Any]]:
    """Returns the entries of `runs.json` for the study's runs as they are now."""
    rows = []
    retracted = caveats.read_retractions(workspace).by_plan
    for n, plan in history.load_plans(workspace).items():
        for i, arm, run in preregistration.iter_runs(plan):
            if result := analysis.read_result(workspace, run):
                row = {"plan": n, "stage": plan["stage"], "arm": arm}
                row |= {"seed": plan["seeds"][i], "seconds": result["seconds"]}
                row["status"] = analysis.run_status(workspace, plan, run)
                row["config"] = plan["resolved"][arm]["config"]
                row["retracted"] = any(a.arm == arm for a in retracted.get(n, ()))
                row["curves"] = curves.read_curves(workspace, plan, arm, run)
                rows.append(row | {"metrics": analysis.read_metrics(workspace, run)})
    return rows


def _format_style() -> str:
    """Returns `plots.STYLE` as a matplotlibrc, in which # would start a comment."""
    lines = []
    for key, value in plots.STYLE.items():
        text = ", ".join(map(str, value)) if isinstance(value, tuple) else value
        lines.append(f'{key}: "{text}"')
    return "\n".join(lines)


def _read_plot(folder: Workspace) -> Plot | None:
    """Returns the harness's files; a `Workspace` follows no link that a script made."""
    if not folder.exists(".plot.json"):
        return None
    images = {form: folder.read_bytes(f".plot.{form}") for form in ("svg", "pdf")}
    return Plot(tuple(map(tuple, folder.read_json(".plot.json"))), images)


def _run(name: str, code: str, inputs: Inputs) -> Output:
    harness = Path(script_harness.__file__).read_text()
    program = f"{harness}\nrun({name!r}, {code!r})"
    with tempfile.TemporaryDirectory() as folder:
        for path, text in inputs:
            Path(folder, path).parent.mkdir(exist_ok=True)
            Path(folder, path).write_text(text)
        Path(folder, "matplotlibrc").write_text(_format_style())
        result = sandbox.run(program, Path(folder))
        plot = _read_plot(Workspace(Path(folder)))
    lines = result.output.strip().splitlines()
    if result.code:
        cause = "it ran out of time" if result.timed_out else " ".join(lines[-3:])
        raise ToolError(f"script {name} failed: {' '.join(cause.split())[-300:]}")
    if plot and not any(line.startswith("{") for line in lines):
        return Output({}, plot)
    return Output(_parse_values(name, lines), plot)


def _parse_values(name: str, lines: list[str]) -> Values:
    starts = [i for i, line in enumerate(lines) if line.startswith("{")] or [0]
    try:
        values = dict(json.loads("\n".join(lines[starts[-1] :])).items())
    except ValueError, AttributeError, RecursionError:
        values = {}
    scalars = all(isinstance(v, str | int | float) for v in values.values())
    if not values or not scalars or not all(map(_NAME.fullmatch, values)):
        raise ToolError(
            f"script {name} must end by printing a JSON object of numbers or strings, "
            "with letters, digits, _ and - in its keys, or leave a pyplot figure open; "
            f"it printed {lines[-1:]}"
        )
    return {
        key: str(v) if isinstance(v, float) and not math.isfinite(v) else v
        for key, v in values.items()
    }


_run_cached = functools.lru_cache(32)(_run)  # one run serves all of a script's facts
