"""Runs a program's `holdout` command once, and discards everything that it produces.

`open` freezes the command, so a mistake in it must show before the first try. Its score
must not, or it could guide the tries.
"""

import re
import shutil
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jaxlab.research.experimentation import runner
from jaxlab.research.tool import Context
from jaxlab.research.types import ToolError
from jaxlab.system import logs

logger = logs.get_logger(__name__)
FOLDER = "checks"
_NUMBER = re.compile(
    r"(?<![\w/])(?<!exit code )(?<!row )\d[\d.,]*(e[-+]?\d+)?(?![\w/])"
)


def check_holdout(context: Context, plan: Mapping[str, Any], arm: str) -> None:
    """Raises `ToolError` if the holdout command fails on an arm's first run."""
    program = plan["resolved"][arm].get("program", {})
    if "holdout" not in program:
        return
    logger.info("checking the holdout command, whose score stays hidden")
    trained = context.workspace.root / "runs" / plan["runs"][arm][0] / "tree"
    can_skip_training = "score" in program and not program["cwd"] and trained.is_dir()
    # The scorer may need the checkpoints, which a finished run has lost.
    if can_skip_training and not _run_holdout(context, plan, arm, trained):
        return
    if reason := _run_holdout(context, plan, arm, None):
        raise ToolError(f"the holdout command failed: {_NUMBER.sub('#', reason)}")


def _run_holdout(
    context: Context, plan: Mapping[str, Any], arm: str, trained: Path | None
) -> str:
    """Returns the reason for a failure, or ""; `trained` has the training's outputs."""
    workspace = context.workspace
    name = f"{FOLDER}/holdout"
    folder = workspace.root / name
    resolved = plan["resolved"][arm] | {"holdout": True}
    executor = runner.make_executor(context.options)
    executor.end(folder)  # of an interrupted check
    shutil.rmtree(folder, ignore_errors=True)
    try:
        gpus = runner.find_free_gpus(context, executor) or {}
        spec = runner.prepare_run(context, plan, resolved, plan["seeds"][0], name, gpus)
        if trained:
            shutil.copytree(trained, folder / "tree", symlinks=True, dirs_exist_ok=True)
            spec["command"] = ["true"]
        workspace.write_json(f"{name}/spec.json", spec, redact=False)
        executor.start(folder)
        while executor.running(folder):
            time.sleep(runner.POLL_SECONDS)
        if not workspace.exists(f"{name}/result.json"):
            return "its worker died"
        return workspace.read_json(f"{name}/result.json")["reason"]
    finally:
        executor.end(folder)
        shutil.rmtree(folder.parent, ignore_errors=True)
