"""The improvement loop: try changes on exploration seeds, and confirm on fresh ones.

A try is a pilot plan that runs a candidate beside its parent, whose runs are reused.
Keeping the better one selects lucky seeds as well as good ideas, so a try claims
nothing. Only `confirm` does: it preregisters a test on seeds that nobody has seen, and
on the holdout if there is one, and spends part of the study's alpha.
"""

import dataclasses
import math
import random
import shutil
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from jaxlab.config_json import count_eval_sequences, match_spelling
from jaxlab.research import memory
from jaxlab.research.experimentation import (
    arms,
    code_tools,
    preregistration,
    runner,
    runtime,
    task_settings,
)
from jaxlab.research.experimentation.preregistration import list_changed_inputs
from jaxlab.research.patching import patches, working_tree
from jaxlab.research.patching.repository import BASE, Repository
from jaxlab.research.review import old_scores
from jaxlab.research.statistics import (
    alpha_spending,
    analysis,
    history,
    hypothesis_tests,
    jumps,
    matched_budget,
)
from jaxlab.research.statistics.attempts import (
    Attempt,
    arm_name,
    find_incumbent,
    fold_attempts,
)
from jaxlab.research.storage.journal import canonical_json
from jaxlab.research.storage.state import find_denials
from jaxlab.research.storage.workspace import REPOSITORY, SNAPSHOTS
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.tool import Context, tool
from jaxlab.research.types import Arm, Comparison, Json, Plan, ToolError
from jaxlab.system import logs
from jaxlab.system.files import exists

logger = logs.get_logger(__name__)
STEP_TIME = "time/step"
SEED_CHECKS = 2, 3, 4
"""Numbers of seeds run until a metric varies; a count of errors can tie by chance."""
_MAX_SEEDS = 1000
"""The most seeds of a try or a test."""
_LOW_ALPHA = 0.001
_DEFAULT_HOLDOUT_FRACTION = 0.5
"""The part of a language model's evaluation data that is kept for `confirm`."""
WAITING = {"waiting": "a user's message is pending; then repeat this call"}
Accept = Callable[[StoredPlan], bool]
"""Receives a pilot plan after its runs, and returns whether to record it as a try."""


@tool("idempotent", name="open")
def open_goal(
    context: Context,
    config: str,
    metric: str = "",
    direction: str = "",
    settings: Json | None = None,
    seeds: int = 1,
) -> Json:
    """Starts an improvement loop by running the baseline, which is try 0.

    If the loop is already open, this returns its tries so far.

    Args:
        config: path of a config, or of an external program's TOML file.
        metric: the metric to improve; default: the config's.
        direction: "lower" or "higher" is better; default: the config's.
        settings: the baseline's overrides, such as {"optimizer.lr": 0.001}.
        seeds: number of exploration seeds that each try runs.
    """
    return start_loop(context, config, metric, direction, settings, seeds) or {}


def start_loop(
    context: Context,
    config: str,
    metric: str,
    direction: str,
    settings: Json | None,
    seeds: int,
    accept: Accept = lambda plan: True,
) -> Json | None:
    """Implements `open_goal`; returns None if the baseline is not accepted."""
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
    is_language_model = (
        defaults["config"].get("type") == "Run" and metric == "eval/loss"
    )
    if is_language_model and not arms.has_holdout(defaults, metric):
        # Tries are selected on the evaluation data, so a test needs data of its own.
        holdout = {arms.HOLDOUT_FRACTION: _DEFAULT_HOLDOUT_FRACTION}
        baseline = Arm(baseline.name, config, holdout | baseline.overrides)
    goal = {"config": config, "metric": metric, "direction": direction, "seeds": seeds}
    if (plan := _run_pilot(context, goal, [baseline], seeds, "The baseline.")) is None:
        return WAITING
    body = preregistration.read_plan(context.workspace, plan)
    if not accept(body):
        return None
    result = _measure(context, body, baseline.name)
    if result["status"] != "done":
        raise ToolError(f"the baseline did not run: {result['error']}")
    context.record("goal", **goal)
    fields = {"n": 0, "parent": None, "idea": "The baseline.", "files": []}
    fields |= {"settings": baseline.overrides, "overrides": baseline.overrides}
    _record_try(context, plan, fields, result, kept=True)
    return describe_loop(context) | {"baseline": result}


def find_error(context: Context, plan: StoredPlan, arm: str) -> str:
    """Returns the reason why one of an arm's runs failed, or ""."""
    return _measure(context, plan, arm).get("error", "")


@tool("idempotent", name="try")
def try_change(
    context: Context,
    idea: str,
    settings: Json | None = None,
    patch: str = "",
    parent: int | None = None,
    seeds: int | None = None,
) -> Json:
    """Runs a change, and keeps it if it beats the incumbent (the best try so far).

    Call `open` first. A kept try may be noise; only `confirm` establishes a gain.

    Args:
        idea: one sentence that describes the change, for the paper.
        settings: overrides by dotted field name, on top of the incumbent's.
        patch: a patch ID that replaces the incumbent's code; "none": the original code.
        parent: number of a try to build on instead of the incumbent.
        seeds: number of exploration seeds; default: as in `open`.
    """
    return run_try(context, idea, settings, patch, parent, seeds) or {}


def run_try(
    context: Context,
    idea: str,
    settings: Json | None,
    patch: str,
    parent: int | None,
    seeds: int | None,
    accept: Accept = lambda plan: True,
) -> Json | None:
    """Implements `try_change`; returns None if the try is not accepted."""
    goal = read_goal(context)
    attempts = fold_attempts(context.events())
    idea = " ".join(idea.split())
    settings = settings or {}
    if not idea:
        raise ToolError("describe the idea in a sentence; the paper lists it")
    base = select_try(attempts, parent)
    if not goal["config"].endswith(".toml"):
        settings = {match_spelling(k, base.overrides): v for k, v in settings.items()}
    overrides = base.overrides | settings | ({"patch": patch} if patch else {})
    overrides = {k: v for k, v in overrides.items() if (k, v) != ("patch", "none")}
    last = attempts[-1]
    n_seeds = goal["seeds"] if seeds is None else seeds
    last_plan = preregistration.read_plan(context.workspace, last.plan)
    # After a retraction, the incumbent need not be among that plan's arms.
    last_winner = last.arm if last.kept else arm_name(last.parent or 0)
    inputs = list_changed_inputs(context, last_plan, last_winner)
    is_repeat = (last.idea, last.overrides) == (idea, overrides)  # as after a timeout
    is_repeat = is_repeat and not last.retracted
    if is_repeat and last.parent is not None and len(last_plan["seeds"]) == n_seeds:
        is_stale = bool(inputs) or _has_unpatched_scorer(context, last_plan)
        is_stale = is_stale or bool(runtime.list_changes(context, last_plan))
        if not _needs_retry(context, last_plan) and not is_stale:
            return _describe_try(context, last.n)
        if is_stale and parent is None:
            base = attempts[last.parent]
    if overrides == base.overrides:
        raise ToolError(f"the code and settings are those of try {base.n}; change one")
    candidate = Arm(arm_name(len(attempts)), goal["config"], overrides)
    # The parent is in the plan, so both scores have the same seeds, data and libraries.
    pair = [candidate, _to_arm(goal, base)]
    _check_comparable(context, pair)
    if (plan := _run_pilot(context, goal, pair, n_seeds, idea)) is None:
        return WAITING
    body = preregistration.read_plan(context.workspace, plan)
    if arms.is_led_by_user(context.options):  # it may have changed during the last run
        preregistration.check_environment(context, body)
    if not accept(body):
        return None
    new, old = (_measure(context, body, arm.name) for arm in pair)
    if base.status == "done" and old["status"] in ("failed", "timeout"):
        raise ToolError(f"{base.arm} did not run: {old['error']}; repeat the call")
    fields = {"n": len(attempts), "parent": base.n, "idea": idea, "settings": settings}
    files = patches.changed_files(
        _diff_code(context, base.patch, overrides.get("patch", "none"))
    )
    fields |= {"overrides": overrides, "files": files}
    environment = runtime.compare_plans(last_plan, body)
    _record_changes(context, len(attempts), inputs, environment)
    is_kept = _is_better(goal, new["score"], old["score"])
    if is_kept and old["score"] is not None:
        gains = jumps.list_gains(context.workspace, attempts)
        jump = jumps.describe_jump(goal["metric"], old["score"], new["score"], gains)
        fields |= {"jump": jump} if jump else {}
    _record_try(context, plan, fields, new, is_kept)
    return _describe_try(context, len(attempts))


@tool("idempotent")
def confirm(
    context: Context,
    attempt: int | None = None,
    against: int | None = None,
    seeds: int = 6,
    alpha: float | None = None,
) -> Json:
    """Tests on fresh seeds whether one try beats another.

    It uses the holdout, if there is one. Repeating the call reruns failed runs.

    Args:
        attempt: number of the candidate try; default: the incumbent.
        against: number of the reference; default: the last confirmed try, or else 0.
        seeds: number of fresh seeds, each of which runs both tries.
        alpha: significance level, refunded if the difference is significant; default:
            half of what the study has left.
    """
    goal = read_goal(context)
    attempts = fold_attempts(context.events())
    candidate = select_try(attempts, attempt)
    if against is None:
        confirmed = [a.n for a in attempts if a.confirmed and a.n < candidate.n]
        against = max(confirmed, default=0)
    reference = select_try(attempts, against)
    if candidate.n == reference.n:
        raise ToolError(f"try {candidate.n} would be tested against itself; try first")
    for side in (candidate, reference):
        if side.status != "done":
            raise ToolError(
                f"try {side.n} ended as {side.status}; repeat or fix it first"
            )
    check_test_seeds(seeds)
    pair = [_to_arm(goal, candidate), _to_arm(goal, reference)]
    name = "_vs_".join(arm.name for arm in pair)
    # A repeated call continues its test, since a new one would spend alpha again.
    number = _find_test(context, name, seeds)
    if number:
        number = _renew_test(context, goal, pair, number)
    if not number:
        number = _register_test(context, goal, pair, seeds, alpha)
    if number is None or not _run_plan(context, number):
        return WAITING
    plan = preregistration.read_plan(context.workspace, number)
    verdict = analysis.compute_verdicts(context.workspace, plan)[name]
    new, old = (_measure(context, plan, arm.name) for arm in pair)
    # Without its failed runs, a candidate is a biased sample.
    is_gain = verdict.found == goal["direction"] and new["status"] == "done"
    is_gain = is_gain and not _needs_retry(context, plan)
    test = {"plan": number, "attempt": candidate.n, "against": reference.n}
    test |= {"found": verdict.found, "confirmed": is_gain}
    test["data"] = history.describe_data(plan)
    test["holdout_uses"] = preregistration.count_holdout_uses(context)
    details = _describe_budget(context, plan)
    details["rows"] = analysis.count_rows(context.workspace, plan)
    if groups := analysis.count_groups(context.workspace, plan):
        details["groups"] = groups
    warnings = jumps.list_warnings(attempts, candidate.n)
    tried = preregistration.read_plan(context.workspace, candidate.plan)
    if changes := runtime.compare_plans(tried, plan):
        warnings.append(
            f"{runtime.format_changes(changes)} changed since try {candidate.n}; both "
            "tries of this test ran after that"
        )
    details["warnings"] = [*warnings, *_iter_caveats(context, plan)]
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
        **details,
    }


TOOLS = (open_goal, try_change, confirm)


def check_test_seeds(seeds: int) -> None:
    """Raises `ToolError` if a test cannot have this number of seeds."""
    if not 2 <= seeds <= _MAX_SEEDS:
        raise ToolError(f"seeds is {seeds}, but a test takes 2 to {_MAX_SEEDS}")


def read_goal(context: Context) -> Json:
    """Returns the loop's config, metric, direction and number of exploration seeds."""
    goals = [e.data for e in context.events() if e.kind == "goal"]
    if not goals or not fold_attempts(context.events()):
        raise ToolError("there is no baseline yet; call open first")
    return goals[-1]


def describe_loop(context: Context) -> Json:
    """Returns the goal, all tries, tests and notes, and the alpha that is left."""
    attempts = fold_attempts(context.events())
    retracted = {attempt.n for attempt in attempts if attempt.retracted}
    tests = [dict(test) for test in _tests(context)]
    for test in tests:
        if retracted & {test["attempt"], test["against"]}:
            test |= {"confirmed": False, "withdrawn": True}
    return read_goal(context) | {
        "incumbent": select_try(attempts, None).n,
        "tries": [attempt.json() for attempt in attempts],
        "tests": tests,
        "alpha_left": analysis.round_metric(preregistration.remaining_alpha(context)),
        "notes": memory.past_findings(context),
    }


def update_repository(context: Context) -> None:
    """Commits new tries; creates the repository if the study does not have it yet."""
    workspace = context.workspace
    repository = Repository(context.workspace)
    attempts = fold_attempts(context.events())
    if not exists(repository.path):
        if workspace.exists("snapshot.json"):  # an earlier release's copy of the code
            repository.create(
                workspace.root / patches.SNAPSHOT, workspace.read_json("snapshot.json")
            )
            repository.commit(arm_name(0), "", repository.read_tree(BASE), "Baseline\n")
        else:
            code = code_tools.locate_code(context, read_goal(context)["config"])
            if code.is_relative_to(workspace.root / SNAPSHOTS):
                shutil.copytree(code.with_name(REPOSITORY), repository.path)
            else:
                working_tree.commit_baseline(repository, code)
    if attempts:
        working_tree.commit_tries(repository, attempts, select_try(attempts, None).arm)


def _diff_code(context: Context, old: str, new: str) -> str:
    """Returns the diff between the code of two patches."""
    if old == new:
        return ""
    if "snapshot" not in context.options:
        return context.workspace.read_text(
            f"patches/{old if new == 'none' else new}.patch"
        )
    repository = Repository(context.workspace)
    return repository.diff(repository.apply(old), repository.apply(new))


def select_try(attempts: Sequence[Attempt], n: int | None) -> Attempt:
    """Returns try `n`, or the incumbent for None."""
    if n is None:
        return find_incumbent(attempts)
    if not 0 <= n < len(attempts):
        raise ToolError(f"there is no try {n}; they are 0 to {len(attempts) - 1}")
    if reason := attempts[n].retracted:
        raise ToolError(f"try {n} was retracted ({reason}); choose another")
    return attempts[n]


def describe_abandoned(attempts: Sequence[Attempt]) -> list[str]:
    """Returns a warning if the incumbent is no longer the last try that was kept.

    That happens when a try builds on an earlier one, by `--parent`, and is discarded:
    its parent then becomes the incumbent. Otherwise the list is empty.
    """
    last_kept = [a.n for a in attempts if a.kept and not a.retracted][-1]
    incumbent = select_try(attempts, None).n
    if incumbent == last_kept:
        return []
    return [
        f"--parent made try {incumbent} the incumbent instead of try {last_kept}; to "
        f"return, pass --parent {last_kept} to `try`, or --attempt {last_kept}"
    ]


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
    if not 1 <= seeds <= _MAX_SEEDS:
        raise ToolError(f"seeds is {seeds}, but a try takes 1 to {_MAX_SEEDS}")
    first = context.options.get("first_seed", 0)
    plan = Plan(
        *(_question(context), goal["metric"], goal["direction"], tuple(pilot_arms)),
        comparisons=(),
        seeds=tuple(range(first, first + seeds)),
        looks=(seeds,),
        stage="pilot",
        why=why,
    )
    number = preregistration.register(context, plan).value["plan"]
    return number if _run_plan(context, number) else None


def _needs_retry(context: Context, plan: StoredPlan) -> bool:
    """Returns whether a plan has failed runs that should be started again."""
    return bool(runner.failed_runs(context.workspace, plan))


def _run_plan(context: Context, number: int) -> bool:
    """Runs a plan, including runs that failed before; returns False if it paused."""
    plan = preregistration.read_plan(context.workspace, number)
    failed = runner.failed_runs(context.workspace, plan)
    runner.archive_failures(context.workspace, failed)
    return "waiting" not in runner.execute_plan(context, number).value


def _register_test(
    context: Context, goal: Json, pair: Sequence[Arm], n_seeds: int, alpha: float | None
) -> int | None:
    """Preregisters a test of a pair of arms on fresh seeds; returns the plan's number.

    Unless the program reports a score for each row, pilot runs first check that the
    metric depends on the seed. The result is None if those runs were paused.
    """
    metric = goal["metric"]
    resolved = arms.resolve_arm(pair[1], context)
    has_holdout = arms.has_holdout(resolved, metric)
    has_rows = arms.has_rows(resolved, metric, has_holdout)
    # Without rows, the seeds are the test's only source of variance.
    if not has_rows and not _check_seeds_matter(context, goal, pair):
        return None
    holdout = preregistration.count_holdout_uses(context) + 1 if has_holdout else None
    seeds = _draw_seeds(context, pair, n_seeds)
    plan = _plan_test(context, goal, pair, seeds, holdout)
    plan = dataclasses.replace(plan, alpha=alpha)
    return preregistration.register(context, plan).value["plan"]


def _plan_test(
    context: Context,
    goal: Json,
    pair: Sequence[Arm],
    seeds: Sequence[int],
    holdout: int | None,
) -> Plan:
    new, old = (arm.name for arm in pair)
    return Plan(
        *(_question(context), goal["metric"], goal["direction"], tuple(pair)),
        comparisons=(Comparison(f"{new}_vs_{old}", {new: 1.0, old: -1.0}),),
        seeds=tuple(seeds),
        looks=(len(seeds),),
        holdout=holdout,
    )


def _renew_test(
    context: Context, goal: Json, pair: Sequence[Arm], n: int
) -> int | None:
    """Returns the number of the plan with which the test of plan `n` can continue.

    That is `n` itself if the code, libraries and variables are unchanged. After a
    change, a test that has no result yet starts over as an amendment, with the same
    seeds and alpha. If it already has a result, this returns None: a new test is
    needed.
    """
    old = preregistration.read_plan(context.workspace, n)
    if not (changes := runtime.list_changes(context, old)):
        return n
    is_reported = any(test["plan"] == n for test in _tests(context))
    if is_reported or analysis.completed_looks(context.workspace, old):
        return None
    # It has no result yet, so it starts over with the same seeds and the same alpha.
    why = f"{runtime.format_changes(changes)} changed during the test"
    plan = _plan_test(context, goal, pair, old["seeds"], old.get("holdout"))
    plan = dataclasses.replace(
        plan, alpha=old["alpha"], min_effect=old["min_effect"], amends=n, why=why
    )
    return preregistration.register(context, plan, why).value["plan"]


def _iter_caveats(context: Context, plan: StoredPlan) -> Iterator[str]:
    """Yields the limits of a test's result."""
    yield from analysis.list_caveats(context.workspace, plan)
    if plan.get("holdout", 0) > 1:
        yield "alpha holds only if earlier holdout results did not guide this try"
    if plan["alpha"] < _LOW_ALPHA:
        renewal = alpha_spending.describe_renewal(context.workspace, plan)
        yield f"at alpha {plan['alpha']:g}, only a large gain shows. {renewal}"
    if _needs_retry(context, plan):
        yield "runs failed, so nothing is confirmed; repeat the call to run them again"
    elif plan.get("rows") and not analysis.count_rows(context.workspace, plan):
        yield "the runs scored different rows, so nothing was tested"
    if inputs := list_changed_inputs(context, plan, plan["arms"][0]["name"]):
        yield f"{', '.join(inputs[:5])} changed after this test began"
    if arms.is_led_by_user(context.options):
        if changes := runtime.list_changes(context, plan):
            yield f"{runtime.format_changes(changes)} changed after this test began"


def _describe_budget(context: Context, plan: StoredPlan) -> Json:
    changes = history.budget_changes(context.workspace, plan)
    return {"budget_change": changes} if changes else {}


def _measure(context: Context, plan: StoredPlan, arm: str) -> Json:
    """Returns an arm's status, mean metric, values and times."""
    workspace = context.workspace
    runs = plan["runs"][arm]
    values = analysis.metric_by_arm(workspace, plan)[arm]
    rows = []
    results = []
    for run in runs:
        rows += analysis.read_metrics(workspace, run)
        results.append(analysis.read_result(workspace, run) or {})
    mean = float(values.mean())  # NaN if any run failed
    step_times = [row[STEP_TIME] for row in rows if STEP_TIME in row]
    run_times = [result.get("seconds", 0.0) for result in results]
    summary = {
        "status": "done",
        "score": mean if math.isfinite(mean) else None,
        "values": [analysis.round_metric(value) for value in values],
        "step_seconds": _median(step_times),
        "run_seconds": _median(run_times),
    }
    # The first run that failed gives the arm its status.
    for run, result in zip(runs, results, strict=True):
        status = analysis.run_status(workspace, plan, run)
        if status == "done":
            continue
        reason = result.get("reason")
        if not reason:
            logged = sorted({name for row in rows for name in row})
            reason = f"no finite {plan['metric']} among {', '.join(logged)}"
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
    commit_agents_tries(context)


def commit_agents_tries(context: Context) -> None:
    """Updates the repository of the built-in agents; the verbs update their own."""
    if not {"recorded", "led_by"} & context.options.keys():
        try:
            update_repository(context)
        except ToolError as error:  # agents can vary settings without git
            n = fold_attempts(context.events())[-1].n
            logger.info(f"try {n} has no commit: {error}")


def _record_changes(
    context: Context, n: int, inputs: list[str], environment: list[str]
) -> None:
    """Records that try `n` has other data, or another environment."""
    if environment:
        what = "data and environment" if inputs else "environment"
        context.record("data_change", n=n, inputs=inputs + environment, what=what)
    elif inputs:
        context.record("data_change", n=n, inputs=inputs)


def _describe_try(context: Context, n: int) -> Json:
    attempts = fold_attempts(context.events())
    attempt = attempts[n]
    parent = attempts[attempts[n].parent or 0]
    plan = preregistration.read_plan(context.workspace, attempt.plan)
    new, old = (_measure(context, plan, a.arm) for a in (attempt, parent))
    difference = math.nan
    if new["score"] is not None and old["score"] is not None:
        difference = new["score"] - old["score"]
    warnings = _describe_data_change(context, n)
    if attempt.jump:
        warnings.append(f"{attempt.jump}; {jumps.ADVICE}")
    return {
        "try": n,
        "kept": attempt.kept,
        "difference": analysis.round_metric(difference),
        "candidate": new | {"overrides": attempt.overrides, "files": attempt.files},
        "parent": {"try": parent.n} | old,
        "incumbent": select_try(attempts, None).n,
        **_describe_budget(context, plan),
        **({"warnings": warnings} if warnings else {}),
    }


def _describe_data_change(context: Context, n: int) -> list[str]:
    """Returns a warning if the data or the environment changed before try `n`."""
    for event in context.events():
        if event.kind == "data_change" and event.data["n"] == n:
            names = runtime.format_changes(event.data["inputs"])
            what = event.data.get("what", "data")
            return [
                f"the {what} changed since the last try ({names}), so the parent ran "
                "again; earlier scores are not comparable with these"
            ]
    return []


def _has_unpatched_scorer(context: Context, plan: StoredPlan) -> bool:
    """Returns whether a plan must not be reused because its scores may be wrong.

    An earlier release may have run an arm's `score` command without the arm's edits;
    see `old_scores`. This applies only to a study that the verbs lead.
    """
    is_wrong = any(map(old_scores.has_unpatched_scorer, plan["resolved"].values()))
    return is_wrong and arms.is_led_by_user(context.options)


def _check_comparable(context: Context, pair: Sequence[Arm]) -> None:
    """Raises `ToolError` if two arms differ in their budget, task or held-out data."""
    resolved = {arm.name: arms.resolve_arm(arm, context) for arm in pair}
    task_settings.check_same_task(context, *resolved.values())
    configs = {name: arm["config"] for name, arm in resolved.items()}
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
    sequences = count_eval_sequences(config)
    sizes = {"length": config["length"], "evaluate.batches": sequences}
    sizes[arms.HOLDOUT_FRACTION] = config["evaluate"].get("holdout_fraction", 0.0)
    return sizes | {f"data.{name}": data.get(name) for name in (*names, "columns")}


def _check_seeds_matter(context: Context, goal: Json, pair: Sequence[Arm]) -> bool:
    """Checks with pilot runs that the metric of both arms depends on the seed.

    It runs as many seeds as `SEED_CHECKS` lists, until the metric varies. Returns True
    if it does, and False if the runs were paused before they had finished. Raises
    `ToolError` if an arm ignores its seed, or one of its runs fails.
    """
    for n_seeds in SEED_CHECKS:
        number = _run_pilot(context, goal, pair, n_seeds, "Checks that seeds matter.")
        if number is None:
            return False
        plan = preregistration.read_plan(context.workspace, number)
        for arm in pair:
            if error := find_error(context, plan, arm.name):
                raise ToolError(f"{arm.name} cannot be tested: {error}")
        table = analysis.metric_by_arm(context.workspace, plan)
        pair = [arm for arm in pair if analysis.ignores_seed(table[arm.name])]
        if not pair:
            return True
    raise ToolError(
        f"{pair[0].name} has the same {goal['metric']} with {SEED_CHECKS[-1]} seeds, "
        "so a test would count one draw many times; make the program use its seed"
        ", or write `rows`. No alpha was spent"
    )


def _find_test(context: Context, name: str, seeds: int) -> int | None:
    """Returns the number of an existing test that a call of `confirm` should continue.

    The test's only comparison must be called `name`. A test that has already been
    reported qualifies only if it has the same number of `seeds`, and either is the
    latest plan or has failed runs to repeat. A test whose copied inputs have changed
    never qualifies. Returns None if a new test is needed.
    """
    events = context.events()
    finished = {test["plan"] for test in _tests(context)}
    numbers = preregistration.registration_events(events)
    candidates = numbers.keys() - {attempt.plan for attempt in fold_attempts(events)}
    # A test in a new environment has replaced the old one.
    amended = {event.data.get("amends") for event in numbers.values()}
    for n in sorted(candidates - amended, reverse=True):
        plan = preregistration.read_plan(context.workspace, n)
        is_repeat = (n == max(numbers) or _needs_retry(context, plan)) and len(
            plan["seeds"]
        ) == seeds
        names = [comparison["name"] for comparison in plan["comparisons"]]
        if names != [name] or (n in finished and not is_repeat):
            continue
        if len(plan["seeds"]) != seeds and n in find_denials(events):
            continue
        # A run may write to a shared input, and that must not cost the study alpha.
        inputs = list_changed_inputs(context, plan, plan["arms"][0]["name"], ["copied"])
        if not inputs and not _has_unpatched_scorer(context, plan):
            return n
    return None


def _draw_seeds(context: Context, pair: Sequence[Arm], count: int) -> list[int]:
    """Returns seeds that depend on the change under test and on all earlier runs.

    A change therefore cannot be tuned to them, yet a replay draws the same ones.
    """
    ended = {e.data["run"] for e in context.events() if e.kind == "run_end"}
    ended |= {run["id"] for run in context.options.get("taken_over", ())}
    overrides = [arm.overrides for arm in pair]
    key = canonical_json([overrides, sorted(ended)])
    return random.Random(key).sample(hypothesis_tests.FRESH_SEEDS, count)
