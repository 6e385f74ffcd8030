"""Implements `research open`: stores the project, and runs it once unchanged."""

import contextlib
import glob
import json
import os
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.errors import ConfigError
from jaxlab.research import continuation, improvement, study_format
from jaxlab.research.experimentation import (
    by_hand,
    holdout_check,
    program_commands,
    program_files,
    program_inputs,
    snapshots,
)
from jaxlab.research.experimentation.program_schema import load_program
from jaxlab.research.patching import outputs, patches, untracked, working_tree
from jaxlab.research.patching.repository import BASE, Repository
from jaxlab.research.statistics import analysis
from jaxlab.research.statistics.attempts import Attempt, arm_name, find_incumbent
from jaxlab.research.storage.journal import open_journal
from jaxlab.research.storage.workspace import REPOSITORY, Workspace, open_workspace
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.tool import Context
from jaxlab.research.types import Json, ToolError
from jaxlab.system import logs, package
from jaxlab.system.files import normalize_path

logger = logs.get_logger(__name__)
_STUDY_OPTIONS = "alpha", "parallel", "author", "pass_env", "run_gpus"
_REPLACED = "plans", "runs", "failed", "trees", REPOSITORY, patches.SNAPSHOT


def list_text_fields(folder: str | Path, config: str) -> set[str]:
    """Returns the fields of a program whose default is text; `config` may be ""."""
    fields = {}
    first_plan = normalize_path(folder) / "plans/1.json"
    with contextlib.suppress(ToolError, OSError, ValueError):  # the verb reports it
        if config.endswith(".toml"):
            fields = load_program(normalize_path(config)).fields
        elif not config:
            resolved = json.loads(first_plan.read_text())["resolved"][arm_name(0)]
            fields = resolved["config"] if "program" in resolved else {}
    return {name for name, default in fields.items() if isinstance(default, str)}


def create_study(
    folder: str | Path, arguments: Json, known_outputs: Sequence[str] = ()
) -> None:
    """Writes a new study's snapshot and first events, replacing a failed start."""
    if not 0 < arguments["alpha"] < 0.5:
        raise ConfigError(f"alpha is {arguments['alpha']}, but must be in (0, 0.5)")
    config = package.find_config(arguments["config"]).resolve()
    past = continuation.summarize_studies(arguments["past"])
    workspace = open_workspace(folder, create=True)
    if workspace.exists("journal.jsonl"):
        with open_journal(workspace.root / "journal.jsonl") as journal:
            journal.path.unlink()
            for name in _REPLACED:
                shutil.rmtree(workspace.root / name, ignore_errors=True)
    with open_journal(workspace.root / "journal.jsonl") as journal:
        options = {
            **{k: arguments[k] for k in _STUDY_OPTIONS if arguments[k] is not None},
            study_format.OPTION: study_format.LATEST.version,
            **{"led_by": "verbs", "model": "external", "warnings": []},
            **{"arguments": arguments, "configs": [str(config)], "past": past},
        }
        if config.suffix == ".toml":  # many programs take the seed 0 for none
            options["first_seed"] = 1
        options |= continuation.inherit(workspace, options)
        options |= _snapshot_project(workspace, config, known_outputs)
        patterns = options.pop("outputs", None)
        settings = _inherit_settings(workspace, options) | (arguments["settings"] or {})
        baseline = {name: arguments[name] for name in ("metric", "direction", "seeds")}
        options["baseline"] = baseline | {"config": str(config), "settings": settings}
        goal = arguments["goal"].strip() or f"Improve {config.stem}."
        journal.append("driver", "study", schema=1, question=goal, options=options)
        if patterns is not None:
            journal.append("driver", "outputs", n=0, patterns=patterns)


def run_baseline(context: Context) -> Json | None:
    """Runs the baseline and checks the holdout command; returns `open`'s result.

    Returns None if the snapshot holds output files that the user's own earlier run of
    the program has left, since the program might resume from those files. Their
    patterns are then recorded in the journal, and the caller must create the study
    again without the files.
    """
    warnings = list(context.options["warnings"])
    started = time.time_ns()

    def accept(plan: StoredPlan) -> bool:
        for warning in _describe_stray_files(context, started):
            logger.warning(warning)
            warnings.append(warning)
        _check_status(context, plan)
        if leftovers := _learn_outputs(context, plan):
            logger.info(
                f"the program writes {', '.join(leftovers[:3])}, so the baseline runs "
                "again without your copy; list such files under `outputs` to save a "
                "run, or under `data` if they are inputs"
            )
            return False
        warnings.extend(_describe_inputs(context, plan))
        warnings.extend(holdout_check.check_holdout(context, plan, arm_name(0)))
        return True

    arguments = context.options["baseline"]
    result = improvement.start_loop(context, **arguments, accept=accept)
    return result and result | {"warnings": warnings}


def _describe_stray_files(context: Context, since_ns: int) -> Iterator[str]:
    """Yields a warning if files of the user's checkout were written since that time."""
    if "snapshot" not in context.options:
        return
    root = Path(context.options["snapshot"]["root"])
    config = Path(context.options["baseline"]["config"])
    if config.suffix != ".toml":
        return
    names = [*patches.project_files(root), *untracked.list_ignored(root)]
    written = [name for name in names if (root / name).lstat().st_mtime_ns > since_ns]
    # Users edit their code and take notes meanwhile, and large data are shared.
    written = [
        n for n in written if not n.endswith(outputs.SOURCES + working_tree.NOTES)
    ]
    data = program_inputs.list_data(load_program(config), config.parent)
    if strays := sorted(set(written) - snapshots.select_data(written, root, data)):
        yield (
            f"{strays[0]} in your checkout changed while the baseline ran; if the "
            "program wrote it, it has an absolute path, and runs may mix their files"
        )


def _check_status(context: Context, plan: StoredPlan) -> None:
    """Raises `ToolError` if a run failed; with a remedy for rejected arguments."""
    if not (error := improvement.find_error(context, plan, arm_name(0))):
        return
    resolved = plan["resolved"][arm_name(0)]
    program = resolved.get("program")
    run = plan["runs"][arm_name(0)][0]
    log = f"runs/{run}/stdout.log"
    result = analysis.read_result(context.workspace, run) or {}
    if program and result.get("rc") and context.workspace.exists(log):
        text = context.workspace.read_text(log)
        if remedy := program_commands.suggest_remedy(
            load_program(Path(program["file"])), text
        ):
            error = f"{result['reason']}; {remedy}"
        else:
            folder = Path(context.options["baseline"]["config"]).parent
            commands = by_hand.format_program(resolved, folder, str(plan["seeds"][0]))
            error += f"; it ran `{' && '.join(commands)}`"
    raise ToolError(f"the baseline failed: {error}")


def _learn_outputs(context: Context, plan: StoredPlan) -> list[str]:
    """Records the patterns of the files that the baseline's runs have written.

    Returns the outputs that already existed before those runs, because the user's own
    run of the program had left them.
    """
    resolved = plan["resolved"][arm_name(0)]
    if not {"program", "snapshot"} <= resolved.keys():
        return []
    runs = plan["runs"][arm_name(0)]
    patterns, leftovers = snapshots.find_outputs(context, resolved, runs)
    if patterns:
        context.record("outputs", n=0, patterns=patterns)
    return sorted({outputs.find_output(name, patterns) or name for name in leftovers})


def _snapshot_project(
    workspace: Workspace, config: Path, known_outputs: Sequence[str]
) -> Json:
    """Snapshots the config's git checkout; returns the study options for it."""
    try:
        root = patches.repository_root(config)
    except ToolError:
        return {"warnings": [snapshots.OUTSIDE_GIT.format(file=config)]}
    name = config.relative_to(root)
    protected = [*patches.PACKAGE_RULES]
    patterns = []
    if config.suffix == ".toml":
        program = load_program(config)
        measures = [*program.measures]
        measures += map(glob.escape, program_files.scoring_files(program))
        protected += [str(name), *(os.path.normpath(name.parent / m) for m in measures)]
        patterns = sorted({*known_outputs, *program_files.list_outputs(program, root)})
    elif package.PACKAGE.parent == root:  # a new file could shadow an installed module
        protected = ["*", *protected, f"!{name}"]
    repository = Repository(workspace)
    snapshot = {
        "root": str(root),
        "hash": snapshots.store(repository, root, config, patterns),
    }
    repository.ensure_tree("none", protected)
    return {
        "snapshot": snapshot,
        "protected": protected,
        "outputs": patterns if config.suffix == ".toml" else None,
    }


def _describe_inputs(context: Context, plan: StoredPlan) -> Iterator[str]:
    """Yields warnings about the ignored files that a program's runs lack."""
    resolved = plan["resolved"][arm_name(0)]
    if not {"program", "snapshot"} <= resolved.keys():
        return
    root = Path(resolved["snapshot"]["root"])
    inputs = untracked.list_inputs(root, program_inputs.list_declared(resolved))
    patterns = outputs.list_patterns(context.events())
    output_folders = {str(x) for pattern in patterns for x in Path(pattern).parents}
    absent = [
        name
        for name in untracked.list_ignored(root)
        if name not in inputs and name[0] != "."
        if not outputs.find_output(name, patterns) and name not in output_folders
    ]
    stored = Repository(context.workspace).read_tree(BASE)
    written = outputs.read_written(context.workspace, plan["runs"][arm_name(0)])
    results = {
        Path(resolved["program"].get(key, "")).name for key in ("metrics", "rows")
    }
    rewritten = sorted(
        n for n in written & stored.keys() if Path(n).name not in results
    )
    if rewritten:
        yield (
            f"the program rewrites {', '.join(rewritten[:3])}, and each run starts "
            "with git's copy; if it resumes from that, untrack it and open a new study"
        )
    if absent:
        yield f"runs lack the ignored {', '.join(absent[:8])}; list inputs under `data`"


def _inherit_settings(workspace: Workspace, options: Mapping[str, Any]) -> Json:
    """Returns the settings of the best try in the last earlier study that has tries.

    That try may also have a patch. If the new study's snapshot lacks the patch, a
    warning is appended to `options["warnings"]`.
    """
    tries = [row for study in options["past"] for row in study["tries"]]
    if not tries:
        return {}
    study = tries[-1]["study"]
    rows = {row["n"]: dict(row) for row in tries if row["study"] == study}
    for row in rows.values():
        del row["study"]
    incumbent = find_incumbent([Attempt(**row) for row in rows.values()])
    settings = dict(incumbent.overrides)
    if (patch := settings.pop("patch", None)) and "snapshot" in options:
        with contextlib.suppress(ToolError):  # it applies only where it is missing
            Repository(workspace).apply(patch)
            options["warnings"].append(
                f"the baseline lacks the code of try {incumbent.n} of {study}; to add "
                f"it, git apply {workspace.root}/patches/{patch}.patch and try"
            )
    return settings
