"""Gives a new study the program, verdicts, paper and runs of the studies in `--past`.

The new study gets copies, so it resumes and replays without the past studies. Past
verdicts are only quoted: new verdicts rest only on runs of the present code. A script
may show past runs beside new ones.
"""

import json
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.research import memory
from jaxlab.research.experimentation import preregistration, task_settings
from jaxlab.research.experimentation.fingerprint import CHECKOUT
from jaxlab.research.patching import outputs
from jaxlab.research.patching.patches import WRITTEN
from jaxlab.research.statistics import alpha_spending, history
from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.workspace import SNAPSHOTS, Workspace
from jaxlab.research.stored_plan import Plans
from jaxlab.research.types import Json, ToolError
from jaxlab.system import logs

logger = logs.get_logger(__name__)
FOLDER = "past"
"""Holds the files of the first earlier study in `1/`, and so on."""
_READABLE = (f"{WRITTEN}/", "paper/paper.json", "paper/paper.pdf", "reviews/")
_PLAN_FIELDS = "metric direction arms seeds comparisons looks stage factors min_effect"


def summarize_studies(folders: Sequence[str | Path]) -> list[Json]:
    """Returns the option `past`: each study's summary, with all that carries over."""
    return [_extend_summary(memory.summarize_study(folder)) for folder in folders]


def _extend_summary(summary: Json) -> Json:
    source = Workspace(Path(summary["study"]))
    events = source.read_events()
    plans = history.load_plans(source)
    return summary | {
        "verdicts": _format_verdicts(source, events, plans),
        "code_hashes": sorted({plan["code_hash"] for plan in plans.values()}),
        "configs": list(events[0].data["options"].get("configs", ())),
        "holdout_tests": _list_holdout_tests(events, plans),
        "plans": summarize_plans(source, events, plans),
        "outputs": _list_outputs(events),
        "task_settings": task_settings.read_names(events),
        "library": source.files("library"),
    }


def _format_verdicts(
    source: Workspace, events: Sequence[Event], plans: Plans
) -> list[str]:
    """Returns a sentence for each verdict of the earlier study `source`.

    Plans that include a retracted try are omitted. Raises `ToolError` if the files of a
    run behind a verdict no longer match the hashes in that study's journal.
    """
    # These are slow to import, and only a study with `--past` needs them here.
    from jaxlab.research.review.checks import check_run_files
    from jaxlab.research.writeup import caveats, facts, manuscript

    retracted = caveats.read_retractions(source).by_plan
    cached = facts.CachedWorkspace(source)
    verdicts = []
    for n, plan in plans.items():
        names = history.plan_verdicts(cached, plans, n)
        if n in retracted or not names:
            continue
        for _, _, run in preregistration.iter_runs(plan):
            for finding in check_run_files(source, events, plan, run):
                raise ToolError(f"cannot continue {source.root}: {finding}")
        ledger = facts.compute_standard_facts(cached, n)
        verdicts += [manuscript.format_claim(f"{n}/{name}", ledger) for name in names]
    return verdicts


def summarize_plans(source: Workspace, events: Sequence[Event], plans: Plans) -> Json:
    """Returns the plans of this study and of those before it, by their ids."""
    summaries = alpha_spending.merge_earlier_plans(events[0].data["options"])
    for n, event in preregistration.registration_events(events).items():
        summaries[event.hash] = alpha_spending.summarize_plan(source, plans, n)
    return summaries


def _list_outputs(events: Sequence[Event]) -> list[str]:
    """Returns the patterns of the outputs that this study or one before it has seen."""
    past = events[0].data["options"].get("past", ())
    inherited = {pattern for study in past for pattern in study.get("outputs", ())}
    return sorted(inherited.union(outputs.list_patterns(events)))


def _list_holdout_tests(events: Sequence[Event], plans: Plans) -> list[str]:
    """Returns an id for each test on the holdout, in this study or before it."""
    options = events[0].data["options"]
    tests = _merge_holdout_tests(options.get("past", ()))
    # Up to 0.6.0, a study stored only how many there were before it.
    unnamed = options.get("holdout_uses", 0) - len(tests)
    tests += [f"{events[0].hash}/{i}" for i in range(unnamed)]
    for n, event in preregistration.registration_events(events).items():
        if "holdout" in plans[n] and not plans[n]["amends"]:
            tests.append(event.hash)
    return tests


def _merge_holdout_tests(past: Sequence[Json]) -> list[str]:
    return sorted({test for study in past for test in study.get("holdout_tests", ())})


def inherit(workspace: Workspace, options: Mapping[str, Any]) -> Json:
    """Copies runs, papers and the program from the studies of `--past` into a new one.

    Returns the options to add to the new study: `taken_over` (the copied runs),
    `holdout_uses` (the number of earlier tests on the holdout), and where they apply,
    `past_runs` (a hash of the earlier runs) and `configs` (the earlier studies'
    configs, followed by the study's own).
    """
    past = options["past"]
    taken_over = memory.import_runs(workspace, past)
    for number, study in enumerate(past, 1):
        source = Workspace(Path(study["study"]))
        folder = f"{FOLDER}/{number}"
        for path in source.files(""):
            if path.startswith(_READABLE):
                workspace.write_bytes(f"{folder}/{path}", source.read_bytes(path))
        workspace.write_json(f"{folder}/summary.json", _describe_study(source, study))
        _copy_files(source, workspace, study["library"])
    _install_program(workspace, options)
    inherited: Json = {"taken_over": taken_over}
    if past:
        inherited["past_runs"] = _store_runs(workspace, past)
    inherited["holdout_uses"] = len(_merge_holdout_tests(past))
    configs = [x for study in past for x in study["configs"] if (CHECKOUT / x).exists()]
    own = options.get("configs", ())
    # Feedback may name any file, whereas the rules and the verbs name their program.
    is_feedback = options.get("model", "rule") != "rule" and "led_by" not in options
    if configs and (is_feedback or not own):
        inherited["configs"] = list(dict.fromkeys([*configs, *own]))
    return inherited


def inherit_recorded(workspace: Workspace, options: Mapping[str, Any]) -> Json:
    """Copies into a replay the files that the recorded study took from `--past`."""
    source = Workspace(Path(options["recorded"]))
    recorded = source.read_events()[0].data["options"]
    inherited = {name: recorded.get(name, []) for name in ("past", "taken_over")}
    for run in inherited["taken_over"]:
        memory.copy_run(source, workspace, run["id"])
    for study in inherited["past"]:
        _copy_files(source, workspace, study.get("library", ()))
    if inherited["past"]:
        _copy_files(source, workspace, source.files(FOLDER) + source.files("patches"))
    _install_program(workspace, {**options, **inherited})
    if (snapshots := source.root / SNAPSHOTS).is_dir():
        shutil.copytree(snapshots, workspace.root / SNAPSHOTS, symlinks=True)
    return inherited


def _store_runs(workspace: Workspace, past: Sequence[Json]) -> str | None:
    """Writes the earlier studies' runs for scripts, and returns the file's hash."""
    from jaxlab.research.writeup import scripts  # slow to import

    rows = [
        {"study": number} | row
        for number, study in enumerate(past, 1)
        for row in scripts.list_runs(Workspace(Path(study["study"])))
    ]
    return workspace.write_text(scripts.PAST_RUNS, json.dumps(rows)).sha256


def _copy_files(source: Workspace, target: Workspace, paths: Sequence[str]) -> None:
    for path in paths:
        target.write_bytes(path, source.read_bytes(path))


def _describe_study(source: Workspace, summary: Json) -> Json:
    """Returns what agents need to extend a study; each plan fits `propose_plan`."""
    plans = history.load_plans(source)
    return {
        "question": summary["question"],
        "verdicts": summary["verdicts"],
        "holdout_uses": len(summary["holdout_tests"]),
        "tries": summary["tries"],
        "plans": {
            str(n): {name: plan.get(name) for name in _PLAN_FIELDS.split()}
            for n, plan in plans.items()
            if history.amendment_of(plans, n) is None
        },
    }


def _install_program(workspace: Workspace, options: Mapping[str, Any]) -> None:
    """Makes the last program that earlier agents wrote this study's own."""
    for number in range(len(options["past"]), 0, -1):
        prefix = f"{FOLDER}/{number}/"
        if not (files := workspace.files(prefix + WRITTEN)):
            continue
        if options.get("allow_code"):
            for path in files:
                content = workspace.read_bytes(path)
                workspace.write_bytes(path.removeprefix(prefix), content)
        elif options.get("led_by") != "verbs":
            logger.warning(
                "warning: agents wrote the earlier study's program, so it can be read "
                "but not run; pass --allow-code to extend its experiments"
            )
        return
