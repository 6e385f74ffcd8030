"""Chooses a study's next plan by fixed rules.

A pilot first estimates the variance across seeds. The main plan then uses new seeds, as
many as `POWER` needs and the budget allows, with one or two looks. At most one
follow-up comes after it. All plans share the question's alpha, which bounds their
family-wise error rate.
"""

import functools
import itertools
import math
import re
import tempfile
from collections.abc import Mapping
from typing import Any

import numpy as np

from jaxlab.research.experimentation import preregistration, runner, runtime
from jaxlab.research.experimentation.arms import mentioned_files, plan_code_hash
from jaxlab.research.ideation import cost_estimate
from jaxlab.research.ideation.question_parser import (
    QuestionError,
    config_fields,
    parse_question,
    read_question,
    read_settings,
    resolve_config,
    resolve_field,
    sanitize_name,
    setting_name,
)
from jaxlab.research.statistics import alpha_spending, analysis, hypothesis_tests
from jaxlab.research.storage.journal import open_journal
from jaxlab.research.storage.state import fold_events
from jaxlab.research.storage.workspace import open_workspace
from jaxlab.research.stored_plan import StoredArm, StoredPlan
from jaxlab.research.tool import Context, Result, tool
from jaxlab.research.types import BudgetSpent, NeedsHuman, ToolError

POWER = 0.9
SWEEP_ALPHA_FRACTION = 0.8  # for a sweep's main plan; the rest is for its follow-up


@tool("idempotent")
def follow_up(
    context: Context, request: str = "", register_plan: bool = False
) -> dict[str, Any] | Result:
    """Suggests the next plan by fixed rules, if `read_question` parsed the question.

    It suggests a pilot, then a test sized by power analysis. It then extends a sweep
    whose optimum is at an edge, retries diverged arms at a third of the learning rate,
    or restarts a plan whose code changed. For other designs, use `propose_plan`.

    Args:
        request: an amendment, as "also try FIELD=VALUE", "also compare CONFIG" or "drop
            ARM".
        register_plan: also register the suggestion, ready for `run_plan`.
    """
    try:
        step = propose_next(context, request)
    except QuestionError as error:
        return {"next": "none", "why": str(error)}
    if not register_plan or step["next"] in ("none", "run"):
        return step
    if step["next"] == "amend":
        plan = step["plan_number"]
        changes = step["changes"]
        registration = preregistration.amend_plan(
            context, plan=plan, why=step["why"], changes=changes
        )
    else:
        registration = preregistration.propose_plan(context, **step["plan"])
    n = registration.value["plan"]
    body = preregistration.read_plan(context.workspace, n)
    estimate = cost_estimate.estimate_plan(context, body)
    value = {"next": "run", "why": step["why"], "plan_number": n, "takes": estimate}
    return Result(value | {"stage": step["next"]}, registration.refs)


def propose_next(context: Context, request: str = "") -> dict[str, Any]:
    """Returns the next step for `follow_up`, without registering it.

    Raises:
        QuestionError: the question or request cannot be parsed, or the budget is too
            small for a follow-up.
        BudgetSpent: the budget is too small for the main test.
        NeedsHuman: the rules cannot read a config, and its test has yet to finish.
    """
    plan = _latest_plan(context)
    try:
        experiment = parse_question(context)
    except (ToolError, OSError) as error:
        # Otherwise the rules would write a paper that lacks the test.
        is_rule = context.options.get("model") == "rule"
        if is_rule and plan is not None and not _is_tested(context, plan[1]):
            remedy = "Fix this, then run `jaxlab research resume`."
            raise NeedsHuman(f"{error}\n{remedy}") from None
        raise
    if request:
        return _propose_amendment(context, experiment, plan, request)
    if plan is None:
        return _propose_pilot(context, experiment)
    n, body = plan
    if not analysis.summarize(context.workspace, body)["over"]:
        replayed = "recorded" in context.options
        if changes := runtime.list_changes(context, body):
            names = runtime.format_changes(changes)
            why = f"code, libraries or variables have changed since plan {n} ({names})"
            return {"next": "amend", "plan_number": n, "why": why, "changes": {}}
        if not replayed and plan_code_hash(body) != body["code_hash"]:
            why = f"the code or its versions have changed since plan {n} was registered"
            return {"next": "amend", "plan_number": n, "why": why, "changes": {}}
        return {"next": "run", "plan_number": n, "why": f"plan {n} is not over"}
    if body["stage"] == "pilot":
        return _propose_main(context, experiment, n, body)
    return _propose_follow_up(context, experiment, n, body)


def preview_plan(question: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the experiment that the rules read in a question, and its cost.

    It starts no study and no run. Raises `NeedsHuman` if the question is rejected.
    """
    configs = [*options.get("configs", ()), *mentioned_files(question)]
    options = {**options, "configs": list(dict.fromkeys(configs))}
    with tempfile.TemporaryDirectory() as folder:
        workspace = open_workspace(folder, create=True)
        with open_journal(workspace.root / "journal.jsonl") as journal:
            events = [journal.append("driver", "study", question=question)]
            record = functools.partial(journal.append, "driver")
            context = Context(
                workspace, "", "", options, record, lambda: events, record, bool
            )
            takes = read_question(context)["takes"]
            return parse_question(context) | {"takes": takes}


def _latest_plan(context: Context) -> tuple[int, StoredPlan] | None:
    numbers = list(preregistration.registration_events(context.events()))
    if not numbers:
        return None
    return numbers[-1], preregistration.read_plan(context.workspace, numbers[-1])


def _is_tested(context: Context, plan: StoredPlan) -> bool:
    is_over = analysis.summarize(context.workspace, plan)["over"]
    return is_over and plan["stage"] != "pilot"


def _propose_pilot(context: Context, experiment: dict[str, Any]) -> dict[str, Any]:
    count = int(context.options.get("pilot", cost_estimate.PILOT_SEEDS))
    seeds = list(range(1000, 1000 + count))
    if (remaining := _runs_left(context)) is not None:
        n_arms = len(experiment["arms"])
        min_runs = n_arms * (len(seeds) + 3)
        if remaining < min_runs:
            raise BudgetSpent(
                f"{remaining} runs are left, and a pilot and three seeds of "
                f"{n_arms} arms take {min_runs}; raise --budget runs=..."
            )
    return {
        "next": "pilot",
        "why": "the variance between seeds is not known yet",
        "plan": _shared_fields(experiment)
        | {"arms": experiment["arms"], "seeds": seeds, "stage": "pilot"},
    }


def _shared_fields(experiment: Mapping[str, Any]) -> dict[str, Any]:
    return {key: experiment[key] for key in ("metric", "direction", "factors")}


def _propose_main(
    context: Context, experiment: dict[str, Any], n: int, pilot: StoredPlan
) -> dict[str, Any]:
    values = analysis.metric_by_arm(context.workspace, pilot)
    # A variance takes at least two finite results.
    usable = {arm: v for arm, v in values.items() if np.isfinite(v).sum() > 1}
    arms = [a for a in pilot["arms"] if a["name"] in usable]  # includes user amendments
    experiment = experiment | {"factors": pilot["factors"]}
    if len(arms) < 2:
        failures = runner.describe_failures(context.workspace, pilot)
        crashes = [
            f"{k} {v}" for k, v in failures.items() if not v.startswith("diverged")
        ]
        if crashes:  # no lower rate helps these
            why = f"too few runs ended well to compare anything; {crashes[0]}"
            return {"next": "none", "why": why}
        return _propose_lower_lr(context, experiment, n, pilot)
    names = [arm["name"] for arm in arms]
    reference = experiment["reference"]
    if reference not in usable:
        reference = _best_arm(usable, experiment["direction"])
    fraction = SWEEP_ALPHA_FRACTION if experiment["kind"] == "sweep" else 1.0
    alpha = experiment["alpha"] * fraction
    if preregistration.uses_holdout(context, pilot["resolved"], pilot["metric"]):
        # As `confirm` does, it leaves half for later tests on this holdout.
        remaining = preregistration.remaining_alpha(context)
        alpha = alpha_spending.default_alpha(max(remaining, alpha_spending.MIN_ALPHA))

    is_scaling = experiment["kind"] == "scale"
    if is_scaling:  # a slope has no minimum effect, and thus no power analysis
        factors = {name: experiment["factors"][name] for name in names}
        weights = hypothesis_tests.trend_weights(factors)
        comparisons = [{"name": "slope", "weights": weights, "scale": "log"}]
        effect = 0.0
        sd = math.inf
    else:
        comparisons = _comparisons_with(reference, names)
        effect = experiment["min_effect"] or _default_min_effect(usable[reference])
        sd = _largest_sd_bound(usable, reference)
    # The power is computed for the last of two looks, at Holm's strictest level.
    last_look_level = hypothesis_tests.look_levels([1, 2], alpha)[-1]
    level = last_look_level / max(1, len(comparisons))

    try:
        max_seeds = _max_seeds(context, len(arms), pilot)
    except QuestionError as error:  # a pilot alone answers nothing
        raise BudgetSpent(str(error)) from None
    needed_seeds = None
    if math.isfinite(sd):
        needed_seeds = hypothesis_tests.sample_size(
            effect, sd, alpha=level, target=POWER, most=max_seeds
        )
    if is_scaling:
        n_seeds = min(max_seeds, 6)
    else:
        n_seeds = needed_seeds or max_seeds
    looks = [n_seeds]
    if n_seeds >= 6:
        looks = [math.ceil(n_seeds / 2), n_seeds]
    power = None
    if math.isfinite(sd) and effect:
        power = hypothesis_tests.power(n_seeds, effect, sd, alpha=level)

    why = f"plan {n} was the pilot; {n_seeds} seeds"
    if needed_seeds is None and effect:
        why += " are all that the budget allows, fewer than the power asks for"
    plan = _shared_fields(experiment) | {
        "arms": arms,
        "comparisons": comparisons,
        "seeds": _choose_seeds(context, n_seeds),
        "looks": looks,
        "alpha": alpha,
        "min_effect": effect,
        "power": power,
        "stage": "confirmatory",
        "based_on": [f"plans/{n}.json"],
    }
    return {"next": "confirmatory", "why": why, "plan": plan}


def _choose_seeds(context: Context, count: int) -> list[int]:
    """Returns the `count` lowest seeds, from 1, that a new plan may use.

    Seeds that a plan of an earlier study has used are skipped. The exception is a plan
    that has settled the very same question: its seeds may be used again.
    """
    question = context.events()[0].data["question"]
    used = set()
    for plan in alpha_spending.merge_earlier_plans(context.options).values():
        if not plan["settled"] or plan["question"] != question:
            used.update(plan["seeds"])
    return [s for s in range(1, count + len(used) + 1) if s not in used][:count]


def _largest_sd_bound(values: Mapping[str, np.ndarray], reference: str) -> float:
    """Bounds the s.d. of every arm's difference to `reference`; inf if unknown."""
    bounds = []
    for arm, arm_values in values.items():
        if arm == reference:
            continue
        differences = arm_values - values[reference]
        differences = differences[np.isfinite(differences)]
        if len(differences) > 1:
            bounds.append(hypothesis_tests.sd_bound(differences))
    return max(bounds, default=math.inf)


def _comparisons_with(reference: str, names: list[str]) -> list[dict[str, Any]]:
    return [
        {"name": f"{name}_vs_{reference}", "weights": {name: 1, reference: -1}}
        for name in names
        if name != reference
    ]


def _default_min_effect(values: np.ndarray) -> float:
    """Returns the default minimum effect size: 1 % of the mean, to one digit."""
    mean = abs(float(np.nanmean(values)))
    return float(f"{mean / 100:.0e}") if mean else 0.0


def _best_arm(values: Mapping[str, np.ndarray], direction: str) -> str:
    sign = 1 if direction == "lower" else -1
    return min(values, key=lambda arm: sign * float(np.nanmean(values[arm])))


def _runs_left(context: Context) -> int | None:
    budget = context.options.get("settings", {}).get("budget", {}).get("runs")
    if budget is None:
        return None
    started = {e.data["run"] for e in context.events() if e.kind == "run_start"}
    return int(budget) - len(started)


def _max_seeds(context: Context, arms: int, pilot: StoredPlan) -> int:
    max_seeds = int(context.options.get("seeds", cost_estimate.MAX_SEEDS))
    if (remaining := _runs_left(context)) is not None:
        max_seeds = min(max_seeds, remaining // arms)
    wall = context.options.get("settings", {}).get("budget", {}).get("wall")
    run_ids = [run for runs in pilot["runs"].values() for run in runs]
    results = [analysis.read_result(context.workspace, run) for run in run_ids]
    durations = [r["seconds"] for r in results if r and r["status"] == "done"]
    if wall is not None and durations:
        used = fold_events(context.events()).active_seconds(context.events()[-1].t)
        concurrency = runner.max_concurrent_runs(context.options)
        remaining = max(0.0, 0.8 * wall - used) * concurrency
        max_seeds = min(max_seeds, int(remaining / (max(durations) * arms)))
    if max_seeds < 3:
        raise QuestionError(
            f"the budget leaves {max_seeds} seeds of {arms} arms, and a test takes "
            "three or more; raise --budget"
        )
    return max_seeds


def _propose_follow_up(
    context: Context, experiment: dict[str, Any], n: int, body: StoredPlan
) -> dict[str, Any]:
    verdicts = analysis.compute_verdicts(context.workspace, body)
    if body["stage"] == "follow-up":
        return {"next": "none", "why": "one follow-up is the most that a question gets"}
    if verdicts and all(v.found == "unstable" for v in verdicts.values()):
        return _propose_lower_lr(context, experiment, n, body)
    values = analysis.metric_by_arm(context.workspace, body)
    usable = {a: v for a, v in values.items() if np.isfinite(v).any()}
    if experiment["kind"] != "sweep" or not usable:
        return {"next": "none", "why": f"plan {n} has its verdicts, and no rule fires"}
    best = _best_arm(usable, experiment["direction"])
    factors = body["factors"]
    numbers = sorted(v for v in factors.values() if isinstance(v, int | float))
    if len(numbers) < 2 or factors[best] not in (numbers[0], numbers[-1]):
        return {"next": "none", "why": "the best value is within the sweep"}
    best_arm = next(arm for arm in body["arms"] if arm["name"] == best)
    overrides = best_arm["overrides"]
    field = next(k for k, v in overrides.items() if v == factors[best])
    edge, inner = numbers[:2] if factors[best] == numbers[0] else numbers[:-3:-1]
    next_value: Any = edge * edge / inner
    if isinstance(edge, int):
        next_value = max(1, round(next_value))
    else:
        next_value = float(f"{next_value:.2g}")
    if next_value in numbers:
        return {"next": "none", "why": "the sweep cannot be extended by a whole number"}
    arm: StoredArm = {**best_arm, "name": setting_name(field, next_value)}
    arm["overrides"] = overrides | {field: next_value}
    seeds = min(len(body["seeds"]), _max_seeds(context, 1, body))
    remaining = preregistration.remaining_alpha(context)
    return {
        "next": "follow-up",
        "why": f"{best} is at the edge of the sweep",
        "plan": _shared_fields(experiment)
        | {
            "arms": [best_arm, arm],
            "factors": {best: factors[best], arm["name"]: next_value},
            "comparisons": _comparisons_with(best, [arm["name"], best]),
            "seeds": body["seeds"][:seeds],
            "looks": [seeds],
            # Only half, because the best value could have been at the other edge.
            "alpha": alpha_spending.default_alpha(remaining),
            "min_effect": body["min_effect"],
            "stage": "follow-up",
            "based_on": [f"plans/{n}.json"],
        },
    }


def _propose_lower_lr(
    context: Context, experiment: dict[str, Any], n: int, body: StoredPlan
) -> dict[str, Any]:
    """Proposes repeating a diverged plan at a third of each learning rate."""
    if body["stage"] == "follow-up":
        return {"next": "none", "why": "it diverged at a lower learning rate as well"}
    arms = []
    for arm in body["arms"]:
        fields = config_fields(arm["config"], context) | arm["overrides"]
        rates = [k for k in fields if k.split(".")[-1] == "lr" and fields[k]]
        if not rates:
            why = "too few runs ended well to compare anything"
            return {"next": "none", "why": why}
        lower = {k: float(f"{fields[k] / 3:.2g}") for k in rates}
        arms.append(arm | {"overrides": arm["overrides"] | lower})
    seeds = min(max(len(body["seeds"]), 6), _max_seeds(context, len(arms), body))
    names = [a["name"] for a in arms]
    reference = experiment["reference"] or names[0]
    effect = body["min_effect"] or experiment["min_effect"] or 0.0
    return {
        "next": "follow-up",
        "why": f"the arms of plan {n} diverged; a third of their learning rate",
        "plan": _shared_fields(experiment)
        | {
            "arms": arms,
            "comparisons": _comparisons_with(reference, names),
            "seeds": _choose_seeds(context, seeds),
            "looks": [seeds],
            "alpha": preregistration.remaining_alpha(context),
            "min_effect": effect,
            "stage": "follow-up",
            "based_on": [f"plans/{n}.json"],
        },
    }


def _propose_amendment(
    context: Context,
    experiment: dict[str, Any],
    plan: tuple[int, StoredPlan] | None,
    request: str,
) -> dict[str, Any]:
    if plan is None:
        raise QuestionError("there is no plan yet to amend")
    n, body = plan
    arms, factors = _amend_arms(context, experiment, n, body, request)
    names = [arm["name"] for arm in arms]
    if len(set(names)) < len(names) or len(names) < 2:
        raise QuestionError("that leaves two arms of one name, or fewer than two")
    changes: dict[str, Any] = {"arms": arms, "factors": factors}
    if body["comparisons"]:
        reference = body["comparisons"][0]["name"].partition("_vs_")[2]
        baseline = reference if reference in names else names[0]
        changes["comparisons"] = _comparisons_with(baseline, names)
        # A baseline that is chosen when results are known needs fresh seeds.
        runs = itertools.chain.from_iterable(body["runs"].values())
        has_results = any(analysis.has_finished(context.workspace, x) for x in runs)
        if reference not in names and has_results:
            first = max(body["seeds"]) + 1
            changes["seeds"] = list(range(first, first + len(body["seeds"])))
    return {"next": "amend", "plan_number": n, "why": request, "changes": changes}


def _amend_arms(
    context: Context,
    experiment: dict[str, Any],
    n: int,
    plan: StoredPlan,
    request: str,
) -> tuple[list[StoredArm], dict[str, Any]]:
    """Applies a user's request to drop or add an arm to plan number `n`.

    `request` has the form "drop ARM", "also try FIELD=VALUE" or "also compare CONFIG";
    any other raises `QuestionError`. `experiment` is the parsed question. Returns the
    new arms, and the new `factors`: the value of the varied field, by arm.
    """
    arms = list(plan["arms"])
    factors = dict(plan["factors"])
    # Drops a leading label, such as the ID of a message, and filler words.
    text = re.sub(r"^\S+: |,? (?:please|too|as well)\b", "", request).rstrip(".,!? ")
    dropped = re.search(r"\bdrop\s+(.+)", text, re.IGNORECASE)
    asks_to_add = re.search(r"\b(also|try|add)\b", text, re.IGNORECASE)
    listed = re.search(r"[\w.-]+\s*=.*", text)
    compared = re.search(r"\balso compare\s+(\S+)$", text, re.IGNORECASE)
    if dropped:
        arms = [arm for arm in arms if arm["name"] != dropped[1]]
        if len(arms) == len(plan["arms"]):
            raise QuestionError(f"plan {n} has no arm {dropped[1]!r}")
    elif asks_to_add and listed:
        # Given the whole text, `read_settings` rejects "also compare CONFIG with
        # FIELD=VALUE" and "try 9 steps at x=1", whose first part would be ignored.
        has_more = re.search(r"\d|_|\bcompare\b", text[: listed.start()])
        settings = read_settings(text if has_more else listed[0])
        base = arms[-1] if experiment["reference"] is None else arms[0]
        fields = config_fields(base["config"], context)
        overrides = {}
        for word, value in settings.items():
            overrides[resolve_field(word, fields, base["config"])] = value
        labels = [setting_name(field, value) for field, value in overrides.items()]
        name = sanitize_name("+".join(labels))
        arms.append({**base, "name": name, "overrides": base["overrides"] | overrides})
        if factors and len(overrides) == 1:
            factors[name] = next(iter(overrides.values()))
    elif compared:
        config = resolve_config(compared[1], context)
        name = sanitize_name(config.rpartition("/")[2].removesuffix(".py"))
        arms.append({"name": name, "config": config, "overrides": {}})
    else:
        raise QuestionError(
            f"the rule policy does not understand {request[:80]!r}; it knows 'also try "
            "FIELD=VALUE', 'also compare CONFIG' and 'drop ARM'"
        )
    return arms, factors


TOOLS = (follow_up,)
