"""Runs a program's `holdout` command once, and discards everything that it produces.

`open` freezes the command, so a mistake in it must show before the first try. Its score
must not, or it could guide the tries.
"""

import re
import shutil
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from jaxlab.research.experimentation import runner
from jaxlab.research.experimentation.gpu_claims import GpuClaims
from jaxlab.research.statistics import alpha_spending, analysis, grouped
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.tool import Context
from jaxlab.research.types import ToolError
from jaxlab.system import logs

logger = logs.get_logger(__name__)
FOLDER = "checks"
_NUMBER = re.compile(
    r"(?<![\w/])(?<!exit code )(?<!row )\d[\d.,]*(e[-+]?\d+)?(?![\w/])"
)


def check_holdout(context: Context, plan: StoredPlan, arm: str) -> list[str]:
    """Checks that a program's holdout command works, on the first run of an arm.

    Returns warnings if the rows that the command evaluates would make a test on the
    holdout useless. Raises `ToolError` if the command fails; numbers in the error are
    hidden, since one may be the score.
    """
    program = plan["resolved"][arm].get("program", {})
    if "holdout" not in program:
        return []
    logger.info("checking the holdout command, whose score stays hidden")
    run = plan["runs"][arm][0]
    trained = context.workspace.root / "runs" / run / "tree"
    result = None
    if "score" in program and trained.is_dir():
        result = _run_holdout(context, plan, arm, trained)
    # The scorer may need the checkpoints, which a finished run has lost.
    if result is None or result["reason"]:
        result = _run_holdout(context, plan, arm, None)
    if reason := result["reason"]:
        raise ToolError(f"the holdout command failed: {_NUMBER.sub('#', reason)}")
    if not (rows := result.get("row_scores")):
        return []
    explored = (analysis.read_result(context.workspace, run) or {}).get("row_scores")
    return [*_describe_rows(rows, explored or {}, context.options["alpha"])]


def _describe_rows(
    rows: Mapping[str, Any], explored: Mapping[str, Any], alpha: float
) -> Iterator[str]:
    """Yields why a test on the holdout's `rows` would be useless."""
    if rows["sha256"] == explored.get("sha256"):
        yield "the holdout has the same rows as the tries; does it read other data?"
    needed = grouped.count_groups_needed(alpha_spending.default_alpha(alpha))
    if 0 < rows["groups"] < needed:
        yield f"the holdout has {rows['groups']} groups, and `confirm` needs {needed}"


def _run_holdout(
    context: Context, plan: StoredPlan, arm: str, trained: Path | None
) -> dict[str, Any]:
    """Returns a discarded run's result; `trained` has the outputs of its training."""
    workspace = context.workspace
    name = f"{FOLDER}/holdout"
    folder = workspace.root / name
    resolved = plan["resolved"][arm] | {"holdout": True}
    executor = runner.make_executor(context.options)
    executor.end(folder)  # of an interrupted check
    shutil.rmtree(folder, ignore_errors=True)
    seed = plan["seeds"][0]
    claims = GpuClaims(context.options, workspace.root / "runs")
    try:
        while not (gpus := claims.claim(name, seed)):
            context.check_cancelled()
            time.sleep(runner.POLL_SECONDS)
        spec = runner.prepare_run(context, plan, resolved, seed, name, gpus)
        if trained:
            shutil.copytree(trained, folder / "tree", symlinks=True, dirs_exist_ok=True)
            spec["command"] = ["true"]
        workspace.write_json(f"{name}/spec.json", spec, redact=False)
        context.check_cancelled()
        executor.start(folder)
        while executor.running(folder):
            time.sleep(runner.POLL_SECONDS)
        if not workspace.exists(f"{name}/result.json"):
            return {"reason": "its worker died"}
        return workspace.read_json(f"{name}/result.json")
    finally:
        executor.end(folder)
        claims.close()
        shutil.rmtree(folder.parent, ignore_errors=True)
