"""The improvement loop: try changes on exploration seeds, and confirm on fresh ones.

A try is a pilot plan that runs a candidate beside its parent, whose runs are reused.
Keeping the better one selects lucky seeds as well as good ideas, so a try claims
nothing. Only `confirm` does: it preregisters a test on seeds that nobody has seen, and
spends part of the study's alpha.

Tool docstrings, results and errors are hashed for replay; see `manager.agents`.
"""

import dataclasses
import math
import random
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.research import memory
from jaxlab.research.experimentation import arms, preregistration, runner
from jaxlab.research.patching import patches, snapshots
from jaxlab.research.statistics import analysis, matched_budget
from jaxlab.research.statistics.attempts import Attempt, arm_name, fold_attempts
from jaxlab.research.storage.journal import canonical_json
from jaxlab.research.tool import Context, tool
from jaxlab.research.types import Arm, Plan, ToolError

STEP_TIME = "time/step"
SEED_CHECKS = 2, 3, 4
"""Numbers of seeds run until a metric varies; a count of errors can tie by chance."""
RESTORE_PATH = "restore.patch"
WAITING = {"waiting": "a user's message is pending; then repeat this call"}
Json = dict[str, Any]


@tool("idempotent", name="open")
def open_goal(
    context: Context,
    config: str,
    metric: str = "",
    direction: str = "",
    settings: Json | None = None,
    seeds: int = 1,
) -> Json:
    """Starts an improvement loop: runs `config` with `settings` as the baseline, try 0.

    The metric and its direction, lower or higher, default to the config's. Each try
    runs `seeds` exploration seeds. Once it is open, this returns the loop's state.
    """
    if fold_attempts(context.events()):
        return describe_loop(context)
    baseline = Arm(arm_name(0), config, settings or {})
    defaults = arms.resolve_arm(baseline, context)
    metric = metric or defaults.get("metric", "eval/loss")
    if not direction and metric != defaults.get("metric", "eval/loss"):
        raise ToolError(f"give the direction in which {metric} improves: lower, higher")
    direction = direction or defaults.get("direction", "lower")
    if direction not in ("lower", "higher"):
        raise ToolError(f"direction is lower or higher, not {direction!r}")
    goal = {"config": config, "metric": metric, "direction": direction, "seeds": seeds}
    if (plan := _run_pilot(context, goal, [baseline], seeds, "The baseline.")) is None:
        return WAITING
    result = _measure(context, plan, baseline.name)
    if result["status"] != "done":
        raise ToolError(f"the baseline did not run: {result['error']}")
    context.record("goal", **goal)
    fields = {"n": 0, "parent": None, "idea": "The baseline.", "files": []}
    fields |= {"settings": baseline.overrides, "overrides": baseline.overrides}
    _record_try(context, plan, fields, result, kept=True)
    return describe_loop(context) | {"baseline": result}


@tool("idempotent", name="try")
def try_change(
    context: Context,
    idea: str,
    settings: Json | None = None,
    patch: str = "",
    parent: int | None = None,
    seeds: int | None = None,
) -> Json:
    """Runs a change on exploration seeds, and keeps it if it beats the incumbent.

    `idea` describes it in a sentence. `settings` stack on the incumbent's, and the id
    `patch` replaces its code ("none": the original code). `parent` is the number of a
    try to continue from instead. A kept try is not evidence of a gain; `confirm` is.
    """
    goal, attempts = read_goal(context), fold_attempts(context.events())
    idea, settings = " ".join(idea.split()), settings or {}
    if not idea:
        raise ToolError("describe the idea in a sentence; the paper lists it")
    base = _select(attempts, parent)
    overrides = base.overrides | settings | ({"patch": patch} if patch else {})
    overrides = {k: v for k, v in overrides.items() if (k, v) != ("patch", "none")}
    last, n_seeds = attempts[-1], goal["seeds"] if seeds is None else seeds
    if (last.idea, last.overrides) == (idea, overrides) and last.parent is not None:
        plan = preregistration.read_plan(context.workspace, last.plan)
        if len(plan["seeds"]) == n_seeds:  # a repeated call, as after a timeout
            return _describe_try(context, last.n)
    if overrides == base.overrides:
        raise ToolError(f"the code and settings are those of try {base.n}; change one")
    candidate = Arm(arm_name(len(attempts)), goal["config"], overrides)
    pair = [candidate, _to_arm(goal, base)]
    _check_comparable(context, pair)
    if (plan := _run_pilot(context, goal, pair, n_seeds, idea)) is None:
        return WAITING
    new, old = (_measure(context, plan, arm.name) for arm in pair)
    fields = {"n": len(attempts), "parent": base.n, "idea": idea, "settings": settings}
    files = patches.changed_files(_diff_code(context, base.overrides, overrides))
    fields |= {"overrides": overrides, "files": files}
    _record_try(
        context, plan, fields, new, _is_better(goal, new["score"], old["score"])
    )
    return _describe_try(context, len(attempts))


@tool("idempotent")
def confirm(
    context: Context,
    attempt: int | None = None,
    against: int | None = None,
    seeds: int = 6,
    alpha: float | None = None,
) -> Json:
    """Tests on `seeds` fresh seeds whether the try `attempt` beats the try `against`.

    The defaults are the incumbent, and the last confirmed try or else the baseline, 0.
    It spends `alpha`, by default half of what is left; a difference found refunds it.
    """
    goal, attempts = read_goal(context), fold_attempts(context.events())
    candidate = _select(attempts, attempt)
    confirmed = [a.n for a in attempts if a.confirmed and a.n < candidate.n]
    reference = _select(attempts, max([0, *confirmed]) if against is None else against)
    if candidate.n == reference.n:
        raise ToolError(f"try {candidate.n} would be tested against itself; try first")
    if not 2 <= seeds <= 1000:
        raise ToolError(f"seeds is {seeds}, but a test takes 2 to 1000")
    pair = [_to_arm(goal, candidate), _to_arm(goal, reference)]
    name = "_vs_".join(arm.name for arm in pair)
    number = _find_test(context, name, seeds)
    if number is None:
        if not _check_seeds_matter(context, goal, pair):
            return WAITING
        number = preregistration.propose_plan(
            context,
            goal["metric"],
            goal["direction"],
            [dataclasses.asdict(arm) for arm in pair],
            _draw_seeds(context, pair, seeds),
            [{"name": name, "weights": {pair[0].name: 1, pair[1].name: -1}}],
            alpha=alpha,
        ).value["plan"]
    if "waiting" in runner.run_plan(context, number).value:
        return WAITING
    plan = preregistration.read_plan(context.workspace, number)
    verdict = analysis.compute_verdicts(context.workspace, plan)[name]
    new, old = (_measure(context, number, arm.name) for arm in pair)
    # Without its failed runs, a candidate is a biased sample.
    is_gain = verdict.found == goal["direction"] and new["status"] == "done"
    test = {"plan": number, "attempt": candidate.n, "against": reference.n}
    test |= {"found": verdict.found, "confirmed": is_gain}
    if test not in _tests(context):
        context.record("confirm", **test)
    return test | {
        "difference": analysis.round_metric(verdict.mean),
        "interval": [*map(analysis.round_metric, (verdict.low, verdict.high))],
        "p": analysis.round_metric(verdict.p),
        "alpha": plan["alpha"],
        "alpha_left": analysis.round_metric(preregistration.remaining_alpha(context)),
        "seeds": plan["seeds"],
        "candidate": new,
        "reference": old,
    }


TOOLS = (open_goal, try_change, confirm)


def read_goal(context: Context) -> Json:
    """Returns the loop's config, metric, direction and number of exploration seeds."""
    goals = [e.data for e in context.events() if e.kind == "goal"]
    if not goals or not fold_attempts(context.events()):
        raise ToolError("there is no baseline yet; call open first")
    return goals[-1]


def describe_loop(context: Context) -> Json:
    """Returns the goal, all tries, tests and notes, and the alpha that is left."""
    attempts = fold_attempts(context.events())
    return read_goal(context) | {
        "incumbent": _select(attempts, None).n,
        "tries": [dataclasses.asdict(attempt) for attempt in attempts],
        "tests": _tests(context),
        "alpha_left": analysis.round_metric(preregistration.remaining_alpha(context)),
        "notes": memory.past_findings(context),
    }


def snapshot_working_tree(context: Context, idea: str) -> tuple[str, list[str]]:
    """Stores the working tree as a patch; returns its id and the omitted changes."""
    workspace, options = context.workspace, context.options
    root, protected = Path(options["snapshot"]["root"]), options["protected"]
    diff, omitted = snapshots.diff_working_tree(workspace, root, protected)
    if not diff:
        return "none", omitted
    patch = patches.patch_hash(diff)
    if not workspace.exists(f"patches/{patch}.json"):
        record = {"id": patch, "why": " ".join(idea.split()), "tests": []}
        record |= {"root": str(root)} | patches.validate_patch(diff, protected)
        if workspace.redact(diff) != diff:
            raise ToolError("the changed code contains a secret's value; remove it")
        workspace.write_text(f"patches/{patch}.patch", diff)
        workspace.write_json(f"patches/{patch}.json", record)
    return patch, omitted


def write_restore_patch(context: Context, patch: str) -> Path | None:
    """Writes the diff from the code `patch` to the incumbent's; None if they match."""
    incumbent = _select(fold_attempts(context.events()), None)
    if diff := _diff_code(context, {"patch": patch}, incumbent.overrides):
        context.workspace.write_text(RESTORE_PATH, diff)
    return context.workspace.root / RESTORE_PATH if diff else None


def _diff_code(context: Context, old: Json, new: Json) -> str:
    """Returns the diff between the code of two arms, given their overrides."""
    ids, workspace = [x.get("patch", "none") for x in (old, new)], context.workspace
    if ids[0] == ids[1]:
        return ""
    diffs = [
        workspace.read_text(f"patches/{i}.patch") if i != "none" else "" for i in ids
    ]
    if "snapshot" not in context.options:
        return diffs[1] or diffs[0]
    return snapshots.diff_patches(workspace.root / patches.SNAPSHOT, *diffs)


def _select(attempts: Sequence[Attempt], n: int | None) -> Attempt:
    """Returns try `n`. The incumbent (None) is the last try if kept, or its parent."""
    if n is None:
        last = attempts[-1]
        return last if last.kept else attempts[last.parent or 0]
    if not 0 <= n < len(attempts):
        raise ToolError(f"there is no try {n}; they are 0 to {len(attempts) - 1}")
    return attempts[n]


def _to_arm(goal: Json, attempt: Attempt) -> Arm:
    return Arm(attempt.arm, goal["config"], attempt.overrides)


def _is_better(goal: Json, new: float | None, old: float | None) -> bool:
    if new is None or old is None:
        return new is not None
    return new < old if goal["direction"] == "lower" else new > old


def _question(context: Context) -> str:
    return context.events()[0].data["question"]


def _tests(context: Context) -> list[Json]:
    return [e.data for e in context.events() if e.kind == "confirm"]


def _run_pilot(
    context: Context, goal: Json, pilot_arms: Sequence[Arm], seeds: int, why: str
) -> int | None:
    """Runs arms on the first seeds; returns the plan's number, or None if it paused."""
    if not 1 <= seeds <= 1000:
        raise ToolError(f"seeds is {seeds}, but a try takes 1 to 1000")
    plan = Plan(
        *(_question(context), goal["metric"], goal["direction"], tuple(pilot_arms)),
        comparisons=(),
        seeds=tuple(range(seeds)),
        looks=(seeds,),
        stage="pilot",
        why=why,
    )
    number = preregistration.register(context, plan).value["plan"]
    return None if "waiting" in runner.run_plan(context, number).value else number


def _measure(context: Context, number: int, arm: str) -> Json:
    """Returns an arm's status, mean metric, values by seed and times in a plan."""
    workspace = context.workspace
    plan = preregistration.read_plan(workspace, number)
    runs, values = plan["runs"][arm], analysis.metric_by_arm(workspace, plan)[arm]
    rows = [row for run in runs for row in analysis.read_metrics(workspace, run)]
    results = [analysis.read_result(workspace, run) or {} for run in runs]
    summary = {
        "status": "done",
        "score": float(values.mean()) if math.isfinite(values.mean()) else None,
        "values": [*map(analysis.round_metric, values)],
        "step_seconds": _median([row[STEP_TIME] for row in rows if STEP_TIME in row]),
        "run_seconds": _median([result.get("seconds", 0.0) for result in results]),
    }
    for run, result in zip(runs, results, strict=True):
        if (status := analysis.run_status(workspace, plan, run)) != "done":
            names = ", ".join(sorted({name for row in rows for name in row}))
            reason = result.get("reason") or f"no finite {plan['metric']} among {names}"
            error = f"{reason}; see runs/{run}/stdout.log in the workspace"
            return summary | {"status": status, "error": error}
    return summary


def _median(values: Sequence[float]) -> float | None:
    return analysis.round_metric(statistics.median(values)) if values else None


def _record_try(
    context: Context, plan: int, fields: Json, result: Json, kept: bool
) -> None:
    measured = {name: result[name] for name in ("status", "score", "step_seconds")}
    context.record("try", plan=plan, **fields, **measured, kept=kept)


def _describe_try(context: Context, n: int) -> Json:
    attempts = fold_attempts(context.events())
    attempt, parent = attempts[n], attempts[attempts[n].parent or 0]
    new, old = (_measure(context, attempt.plan, a.arm) for a in (attempt, parent))
    difference = math.nan
    if new["score"] is not None and old["score"] is not None:
        difference = new["score"] - old["score"]
    return {
        "try": n,
        "kept": attempt.kept,
        "difference": analysis.round_metric(difference),
        "candidate": new | {"overrides": attempt.overrides, "files": attempt.files},
        "parent": {"try": parent.n} | old,
        "incumbent": _select(attempts, None).n,
    }


def _check_comparable(context: Context, pair: Sequence[Arm]) -> None:
    """Raises `ToolError` if two arms differ in their budget or held-out data."""
    configs = {arm.name: arms.resolve_arm(arm, context)["config"] for arm in pair}
    resource = matched_budget.matched_resource(_question(context))
    matched_budget.check_budgets(pair, resource, configs)
    if all(config.get("type") == "Run" for config in configs.values()):
        new, old = map(_held_out_data, configs.values())
        for name in (name for name in old if old[name] != new[name]):
            raise ToolError(
                f"{name} decides what is evaluated, so it must stay {old[name]!r}, "
                f"not become {new[name]!r}"
            )


def _held_out_data(config: Mapping[str, Any]) -> Json:
    data = config["data"]
    names = "corpus", "tokenizer", "text_field", "eval_fraction", "validation"
    rows = config["evaluate"]["batches"] * config["batch"] // config["accumulate"]
    sizes = {"length": config["length"], "evaluate.batches * batch / accumulate": rows}
    return sizes | {f"data.{name}": data.get(name) for name in (*names, "columns")}


def _check_seeds_matter(context: Context, goal: Json, pair: Sequence[Arm]) -> bool:
    """Raises `ToolError` if an arm ignores its seed; returns False if it paused."""
    for n_seeds in SEED_CHECKS:
        number = _run_pilot(context, goal, pair, n_seeds, "Checks that seeds matter.")
        if number is None:
            return False
        for arm in pair:
            if error := _measure(context, number, arm.name).get("error"):
                raise ToolError(f"{arm.name} cannot be tested: {error}")
        plan = preregistration.read_plan(context.workspace, number)
        table = analysis.metric_by_arm(context.workspace, plan)
        pair = [arm for arm in pair if analysis.ignores_seed(table[arm.name])]
        if not pair:
            return True
    raise ToolError(
        f"{pair[0].name} has the same {goal['metric']} with {SEED_CHECKS[-1]} seeds, "
        "so a test would count one draw many times; make the program use its seed. No "
        "alpha was spent"
    )


def _find_test(context: Context, name: str, seeds: int) -> int | None:
    """Returns the plan that a call continues: an unfinished or a just repeated one."""
    events = context.events()
    finished = {test["plan"] for test in _tests(context)}
    numbers = preregistration.registration_events(events)
    for n in numbers.keys() - {attempt.plan for attempt in fold_attempts(events)}:
        plan = preregistration.read_plan(context.workspace, n)
        is_repeat = n == max(numbers) and len(plan["seeds"]) == seeds
        names = [comparison["name"] for comparison in plan["comparisons"]]
        if names == [name] and (is_repeat or n not in finished):
            return n
    return None


def _draw_seeds(context: Context, pair: Sequence[Arm], count: int) -> list[int]:
    """Returns seeds that depend on the change under test and on all earlier runs.

    A change therefore cannot be tuned to them, yet a replay draws the same ones.
    """
    ended = {e.data["run"] for e in context.events() if e.kind == "run_end"}
    ended |= {run["id"] for run in context.options.get("taken_over", ())}
    overrides = [arm.overrides for arm in pair]
    generator = random.Random(canonical_json([overrides, sorted(ended)]))
    return generator.sample(range(1000, 2**31), count)
