"""Delivers a study's winner: its code, and a command that carries its settings."""

import hashlib
import math
import os
import re
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from jaxlab.research import improvement, program_export, tree_tries
from jaxlab.research.experimentation import (
    arms,
    by_hand,
    code_tools,
    preregistration,
    program_files,
    runtime,
    snapshots,
    written_program,
)
from jaxlab.research.experimentation.program_schema import load_program
from jaxlab.research.patching import outputs, untracked
from jaxlab.research.patching.repository import BASE, Repository, compare_entries
from jaxlab.research.review import old_scores
from jaxlab.research.statistics import analysis, history, jumps
from jaxlab.research.statistics.attempts import Attempt, fold_attempts
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.tool import Context
from jaxlab.research.try_edits import Delivery, Edits
from jaxlab.research.types import Json, ToolError
from jaxlab.system.files import write_text

SCRIPT_HEADER = "#!/bin/sh\n# Written by `jaxlab research apply`.\n"
_UNIQUE_NAME = re.compile(r"\d{4}-\d\d-\d\d|\d{8}[-_T]\d{4}|[0-9a-f]{12}|tfevents")
"""Matches a path with a time or a random id, which no later run will write again."""


def apply_try(context: Context, n: int | None) -> Json:
    """Merges a try into the working tree, and writes the script that runs it."""
    attempts = fold_attempts(context.events())
    has_written = context.workspace.exists(written_program.CONFIG)
    if has_written and n is None and len(attempts) <= 1:
        return _apply_best_arm(context)
    improvement.read_goal(context)  # raises an error if there is no baseline
    winner = _select_winner(attempts, n)
    tests = [e.data for e in context.events() if e.kind == "confirm"]
    plans = [test["plan"] for test in tests if test["attempt"] == winner.n]
    plan = preregistration.read_plan(context.workspace, [winner.plan, *plans][-1])
    title = _format_title(winner)
    if "written" in plan["resolved"][winner.arm]:
        delivery = _export(context, plan, winner.arm, title)
        warnings = [program_export.UNREVIEWED]
    else:
        script = _locate_script(context, _find_start_folder(context, plan, winner))
        merge = _merge_code(context, attempts, winner)
        delivery = {"changed_files": merge.changed_files, "undo": merge.undo}
        delivery |= _write_script(context, plan, winner.arm, title, script)
        warnings = merge.warnings
    return {
        "try": winner.n,
        "idea": winner.idea,
        "confirmed": bool(winner.confirmed),
        **delivery,
        "warnings": [*warnings, *_iter_warnings(context, attempts, winner, plan)],
    }


def _apply_best_arm(context: Context) -> Json:
    """Delivers the agents' program from a study that has plans instead of tries."""
    number, arm = program_export.select_best_arm(context)
    plan = preregistration.read_plan(context.workspace, number)
    beaten = program_export.list_beaten(context.workspace, plan, arm)
    controls = program_export.list_controls(context, plan)
    warnings = [program_export.UNREVIEWED]
    warnings += program_export.describe_controls(context, plan)
    if rivals := sorted(plan["runs"].keys() - controls - beaten - {arm}):
        warnings.append(
            f"{arm} has the best mean, but no test shows that it beats "
            + ", ".join(rivals)
        )
    return {
        "plan": number,
        "arm": arm,
        "confirmed": bool(beaten - controls) and not rivals,
        **_export(context, plan, arm, f"Arm {arm} of plan {number}"),
        "warnings": warnings,
    }


def _export(context: Context, plan: StoredPlan, arm: str, title: str) -> Json:
    """Copies the agents' program into a new folder of the working directory."""
    folder = Path.cwd() / f"{context.workspace.root.name}-program"
    script = _locate_script(context, folder)
    patch = plan["resolved"][arm]["config"].get("patch", "none")
    files = program_export.export_program(context.workspace, patch, folder)
    result = {"changed_files": files, "undo": ""}
    return result | _write_script(context, plan, arm, title, script)


def _locate_script(context: Context, folder: Path) -> Path:
    """Returns the script's path; `ToolError` if a file of the user's is there."""
    script = folder / tree_tries.name_script(context)
    is_ours = script.is_file() and _is_unedited(context, script)
    if os.path.lexists(script) and not is_ours:
        raise ToolError(
            f"{script} exists, and is not as this study's `apply` wrote it, so nothing "
            "was changed; rename or remove it"
        )
    return script


def _is_unedited(context: Context, script: Path) -> bool:
    """Returns whether `apply` wrote a script for any arm of this study."""
    if context.workspace.exists(_name_copy(script)):
        return True
    # Up to 0.6.0, a study kept no copy, so the script is formatted again.
    text = script.read_text(errors="replace")
    titles = {a.arm: _format_title(a) for a in fold_attempts(context.events())}
    for n, plan in history.load_plans(context.workspace).items():
        for arm in plan["runs"]:
            for title in titles.get(arm, ""), f"Arm {arm} of plan {n}":
                if text.startswith(f"{SCRIPT_HEADER}# {title}\n"):
                    if text == _format_script(context, plan, arm, title, script):
                        return True
    return False


def _format_title(attempt: Attempt) -> str:
    return f"Try {attempt.n}: {attempt.idea}"


def _name_copy(script: Path) -> str:
    """Returns the path at which a study keeps a script that it has written."""
    return f"restore/scripts/{hashlib.sha256(script.read_bytes()).hexdigest()}.sh"


def _write_script(
    context: Context, plan: StoredPlan, arm: str, title: str, script: Path
) -> Json:
    """Writes the script that runs an arm; returns the expected scores."""
    folder = script.parent
    text = _format_script(context, plan, arm, title, script)
    write_text(script, text)
    context.workspace.write_bytes(_name_copy(script), script.read_bytes())
    script.chmod(0o755)
    ignore = folder / by_hand.EARLIER / ".gitignore"
    if by_hand.EARLIER in text and not ignore.exists():
        ignore.parent.mkdir(exist_ok=True)
        write_text(ignore, "*\n")
    seed = str(plan["seeds"][0])
    commands = _format_commands(context, plan, arm, script, seed)
    scores = _read_scores(context, plan, arm)
    values = [score for score in scores.values() if score is not None]
    return {
        "settings": _list_settings(plan, arm),
        "command": " && ".join([f"cd {shlex.quote(str(folder))}", *commands]),
        "script": str(script),
        "metric": plan["metric"],
        "scored_on": _name_data(plan, arm),
        "score": scores[seed],
        "scores_by_seed": scores,
        "mean_score": float(np.mean(values)) if len(values) == len(scores) else None,
    }


def _read_scores(context: Context, plan: StoredPlan, arm: str) -> Json:
    """Returns an arm's score by seed; None if its run failed."""
    workspace = context.workspace
    # A plan that an interim analysis has decided lacks its last seeds.
    looks = analysis.completed_looks(workspace, plan) or [-1]
    values = analysis.metric_by_arm(workspace, plan)[arm][: plan["looks"][looks[-1]]]
    return {
        str(seed): value if math.isfinite(value) else None
        for seed, value in zip(plan["seeds"], values.tolist(), strict=False)
    }


def _name_data(plan: StoredPlan, arm: str) -> str:
    if "holdout" in plan:
        return "the holdout"
    if "written" in plan["resolved"][arm]:
        return "the split valid"
    return "the data of the tries"


def _select_winner(attempts: Sequence[Attempt], n: int | None) -> Attempt:
    """Returns try `n`; by default the last confirmed one, or else the incumbent."""
    confirmed = [attempt for attempt in attempts if attempt.confirmed]
    if n is None and confirmed:
        return confirmed[-1]
    winner = improvement.select_try(attempts, n)
    if winner.status != "done":
        raise ToolError(f"try {winner.n} ended as {winner.status}; choose another")
    return winner


def _list_settings(plan: StoredPlan, arm: str) -> Json:
    (overrides,) = (x["overrides"] for x in plan["arms"] if x["name"] == arm)
    return {name: value for name, value in overrides.items() if name != "patch"}


def _find_start_folder(context: Context, plan: StoredPlan, winner: Attempt) -> Path:
    """Returns a program's folder, or the one in which jaxlab's trainer was started."""
    if "snapshot" in context.options:
        tree_tries.find_root(context)
    config = Path(improvement.read_goal(context)["config"])
    if config.suffix == ".toml":
        folder = config.parent
    else:
        run = plan["runs"][winner.arm][0]
        folder = Path(context.workspace.read_json(f"runs/{run}/spec.json")["cwd"])
    if not folder.is_dir():
        raise ToolError(f"the study's project is no longer at {folder}; move it back")
    return folder


def _merge_code(
    context: Context, attempts: Sequence[Attempt], winner: Attempt
) -> Delivery:
    """Brings the winner's code into the working tree."""
    if all(attempt.patch == "none" for attempt in attempts):
        return Delivery([], "", [])
    if "snapshot" in context.options:
        root = tree_tries.find_root(context)
    else:
        root, _ = code_tools.find_project(
            context, improvement.read_goal(context)["config"]
        )
    improvement.update_repository(context)
    return Edits(context, root).deliver(winner)


def _format_set_aside(
    context: Context, plan: StoredPlan, arm: str, folder: Path
) -> list[str]:
    """Returns a shell command that moves a program's earlier outputs out of the way.

    The study's runs started without such outputs. A run by the user should too, since
    the program may resume from old outputs or decline to replace them. The command is
    for `folder` as its working directory. The list is empty if nothing needs moving.
    """
    resolved = plan["resolved"][arm]
    if not {"program", "snapshot"} <= resolved.keys():
        return []
    snapshot = resolved["snapshot"]
    root = Path(snapshot["root"])
    config = arms.config_path(improvement.read_goal(context)["config"], context)
    repository = snapshots.open_repository(context.workspace, snapshot)
    patch = resolved["config"].get("patch", "none")
    stored = repository.read_tree(repository.apply(patch)).keys()
    written = outputs.read_written(context.workspace, plan["runs"][arm]) - stored
    frozen = snapshots.locate(context, config)
    data = [folder / path for path in program_files.data_paths(load_program(frozen))]
    program = resolved["program"]
    results = {folder / program["metrics"], folder / program.get("rows", "")}
    patterns = outputs.list_patterns(context.events())
    kept = [context.workspace.root, *data, *(root / name for name in stored)]
    occupied = {parent for path in kept for parent in path.parents}
    paths = set()
    for name in written:
        path = root / name
        is_data = untracked.is_usual_input(name) or any(map(path.is_relative_to, data))
        is_tracker = {*outputs.TRACKER_STORES} & {*Path(name).parts}
        if is_data or is_tracker or path in results or _UNIQUE_NAME.search(name):
            continue
        # The folder may also hold the later checkpoints of a longer run.
        is_output = outputs.find_output(os.path.dirname(name), patterns)
        has_own_folder = is_output and path.parent not in occupied
        paths.add(os.path.relpath(path.parent if has_own_folder else path, folder))
    return [by_hand.format_set_aside(sorted(paths))] if paths else []


def _format_commands(
    context: Context, plan: StoredPlan, arm: str, script: Path, seed: str
) -> list[str]:
    resolved = plan["resolved"][arm]
    folder = script.parent
    if "program" in resolved:
        first = _format_set_aside(context, plan, arm, folder)
        return first + by_hand.format_program(resolved, folder, seed)
    (config,) = (x["config"] for x in plan["arms"] if x["name"] == arm)
    if Path(config).is_relative_to(folder):
        config = os.path.relpath(config, folder)
    return by_hand.format_training(
        resolved, config, _list_settings(plan, arm), seed, f"runs/{script.stem}"
    )


def _format_script(
    context: Context, plan: StoredPlan, arm: str, title: str, script: Path
) -> str:
    unit = "seed" if history.passes_seed(plan) else "run"
    summary = f"{plan['metric']} on {_name_data(plan, arm)}, by {unit}"
    scores = _read_scores(context, plan, arm)
    commands = _format_commands(context, plan, arm, script, '"$seed"')
    lines = [
        f"# {title}",
        f"# {' '.join(summary.split())}:",
        *(f"#   {seed}: {score}" for seed, score in scores.items()),
        "set -e",
        'cd "$(dirname "$0")"',
    ]
    if any('"$seed"' in command for command in commands):
        lines.append(f'seed="${{1:-{next(iter(scores))}}}"  # the optional argument')
    lines += commands
    return SCRIPT_HEADER + "".join(f"{line}\n" for line in lines)


def _iter_warnings(
    context: Context, attempts: Sequence[Attempt], winner: Attempt, plan: StoredPlan
) -> Iterator[str]:
    """Yields the warnings that `apply` gives about the winning try.

    They state why the winner's gain is uncertain, as when it is unconfirmed, or why the
    delivered command may score differently, as when the data have changed since.
    """
    incumbent = improvement.select_try(attempts, None)
    if winner.n and winner.confirmed is None:
        yield f"try {winner.n} is not confirmed, so its gain may be luck; run `confirm`"
    elif winner.n and not winner.confirmed:
        yield f"`confirm` has not established a gain for try {winner.n}"
    elif incumbent.n != winner.n and not incumbent.confirmed:
        yield f"the incumbent is not confirmed; --attempt {incumbent.n} takes it anyway"
    if winner == incumbent:
        yield from improvement.describe_abandoned(attempts)
    yield from jumps.list_warnings(attempts, winner.n)
    if changes := runtime.list_changes(context, plan):
        yield f"{runtime.format_changes(changes)} changed since this score was measured"
    if old_scores.has_unpatched_scorer(plan["resolved"][winner.arm]):
        yield old_scores.UNPATCHED_SCORER.format(arms=winner.arm)
    if "snapshot" not in context.options:
        return
    if inputs := preregistration.list_changed_inputs(context, plan, winner.arm):
        yield f"{', '.join(inputs[:5])} changed since this score was measured"
    repository = Repository(context.workspace)
    root = tree_tries.find_root(context)
    changes, omitted = tree_tries.read_changes(context, root, winner.overrides)
    yield from tree_tries.describe_protected(context, omitted)
    present = repository.read_tree(BASE) | changes
    present = {name: entry for name, entry in present.items() if entry}
    tried = repository.read_tree(repository.apply(winner.patch))
    if edited := [n for n in compare_entries(tried, present) if n not in omitted]:
        yield f"your other edits of {', '.join(edited[:5])} are kept, but not scored"
