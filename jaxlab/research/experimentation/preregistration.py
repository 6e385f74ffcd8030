"""Preregistration: fixes a plan's arms, seeds and tests before its runs start."""

import dataclasses
import json
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from jaxlab.research.experimentation import (
    input_hashes,
    program_inputs,
    project_code,
    runtime,
)
from jaxlab.research.experimentation.arms import (
    has_rows,
    is_led_by_user,
    plan_code_hash,
    resolve_arm,
    run_id,
    trainer_path,
)
from jaxlab.research.statistics import (
    alpha_spending,
    history,
    hypothesis_tests,
    matched_budget,
    minimum_effect,
)
from jaxlab.research.storage.journal import Event, canonical_json
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import Plans, Resolution, StoredPlan
from jaxlab.research.tool import Context, Result, tool
from jaxlab.research.types import Arm, Comparison, Plan, Ref, ToolError

LIMITS = {"wall": 6 * 3600.0, "cpu": 48 * 3600.0, "memory": 64e9, "disk": 20e9}
"""The limits of a run of a model's code, and the most that a plan may set."""
NAME = re.compile(r"[A-Za-z0-9][\w.=+-]{0,130}", re.ASCII)
"""A valid name of an arm, or of a comparison (which joins two arm names)."""
AMENDABLE_FIELDS = {"arms", "comparisons", "seeds", "looks", "factors", "limits"}
AMENDABLE_FIELDS |= {"min_effect", "alpha"}
ALL_INPUTS = "copied", "shared"
ADDED_KEYS = ("rules", "before", "void")
"""Keys that registration adds to a proposed plan."""


def iter_runs(plan: StoredPlan) -> Iterator[tuple[int, str, str]]:
    """Yields (seed index, arm, run id) for a registered plan, in seed order."""
    for i, _ in enumerate(plan["seeds"]):
        for arm in plan["arms"]:
            yield i, arm["name"], plan["runs"][arm["name"]][i]


def register(context: Context, plan: Plan, why: str | None = None) -> Result:
    """Validates a plan, writes plans/<n>.json, and records its hash in the journal.

    Every test gets its alpha here. An identical plan gets the existing number; an
    invalid one raises `ToolError`.
    """
    workspace = context.workspace
    plans = read_plans(workspace, context.events())
    if plan.amends is None:
        plan = minimum_effect.apply_option(context, plan, plans)
    validate_plan(plan)
    minimum_effect.check_plan(plan)
    recorded = _recorded_plan(context, plan)
    body = recorded or _resolve_plan(context, plan)
    for n, other in plans.items():
        if _proposed_fields(other, plan) == _proposed_fields(body, plan):
            return _registration_result(context, n)
        if plan.amends and other["amends"] == plan.amends and not recorded:
            raise ToolError(f"plan {plan.amends} was replaced by plan {n}; amend that")
    if plan.comparisons and not recorded:
        alpha = alpha_spending.grant_alpha(workspace, context.options, plans, body)
        validate_plan(dataclasses.replace(plan, alpha=alpha))
        body["alpha"] = alpha
        if "holdout" in body and not plan.holdout:
            is_new_use = not plan.amends or "holdout" not in plans[plan.amends]
            body["holdout"] = count_holdout_uses(context) + is_new_use
    if plan.amends and not history.describe_amendment(plans[plan.amends], body):
        raise ToolError(f"plan {plan.amends} is like that already")
    if "recorded" not in context.options:
        if plan.comparisons:
            configs = {arm: info["config"] for arm, info in body["resolved"].items()}
            resource = matched_budget.matched_resource(plan.question)
            matched_budget.check_budgets(plan.arms, resource, configs)
            # Another test of undecided runs would be chosen in view of their results.
            reusable = {
                n: other
                for n, other in plans.items()
                if n == plan.amends
                or not alpha_spending.reserved_alpha(workspace, other)
            }
            alpha_spending.check_unseen(context.events(), reusable, body)
        before = history.prior_knowledge(context, plans, body)
        body |= {"rules": hypothesis_tests.RULES, "before": before}
    n = len(plans) + 1
    ref = workspace.write_json(f"plans/{n}.json", body, redact=False)
    extra = {} if why is None else {"why": why, "amends": plan.amends}
    kind = "plan" if why is None else "amendment"
    context.record(kind, n=n, sha256=ref.sha256, **extra)
    return _registration_result(context, n)


def _proposed_fields(body: Mapping[str, Any], plan: Plan) -> dict[str, Any]:
    """Returns the stored plan `body` without the fields that registration fills in.

    Those are the `ADDED_KEYS`, and also `alpha` and `holdout` where the proposed `plan`
    leaves them to registration. An amendment always leaves `alpha` to it.
    """
    added = [*ADDED_KEYS]
    if plan.alpha is None or plan.amends:
        added.append("alpha")
    if plan.holdout is None:
        added.append("holdout")
    return {name: value for name, value in body.items() if name not in added}


def _recorded_plan(context: Context, plan: Plan) -> StoredPlan | None:
    """In a replay, returns the matching recorded plan, with its original run ids."""
    if "recorded" not in context.options:
        return None
    fields = _proposed_fields(dataclasses.asdict(plan), plan)
    paths = sorted(Path(context.options["recorded"], "plans").glob("*.json"))
    bodies = [json.loads(path.read_text()) for path in paths]
    # Two plans may differ only in their environment, so this call's come first.
    bodies = [*runtime.list_recorded_plans(context), *bodies]
    return next((body for body in bodies if _is_same_plan(fields, body)), None)


def _is_same_plan(fields: dict[str, Any], body: Any) -> bool:
    """Returns whether a proposed and a recorded plan agree in their shared fields."""
    proposed = {name: value for name, value in fields.items() if name in body}
    recorded = {name: body[name] for name in proposed}
    if proposed.get("power") and recorded["power"]:
        # Its last digits depend on the CPU and on SciPy's version.
        if not math.isclose(proposed.pop("power"), recorded.pop("power"), rel_tol=1e-9):
            return False
    return canonical_json(proposed) == canonical_json(recorded)


def _resolve_with_data(arm: Arm, context: Context) -> dict[str, Any]:
    """Resolves an arm, and hashes a program's data, which takes long if it is large."""
    resolved = resolve_arm(arm, context)
    if "program" in resolved:
        resolved["data"] = program_inputs.hash_data(resolved)
    return resolved


def list_changed_inputs(
    context: Context, plan: StoredPlan, name: str, kinds: Sequence[str] = ALL_INPUTS
) -> list[str]:
    """Returns the inputs of a plan's arm that have changed since its registration.

    In a study that the built-in agents lead, the list is always empty. The results of
    their tool calls must not depend on the project's files, which a replay lacks.
    """
    if not is_led_by_user(context.options):
        return []
    stored = plan["resolved"][name]
    (arm,) = (Arm(**arm) for arm in plan["arms"] if arm["name"] == name)
    current = _resolve_with_data(arm, context)["data"]
    if "program" not in stored:
        version = stored["data"]["holdout"] if "holdout" in stored else stored["data"]
        return (
            [] if canonical_json(version) == canonical_json(current) else ["the corpus"]
        )
    if (hashes := program_inputs.read_hashes(stored)) is None:
        return []
    return [
        path
        for kind in kinds
        for path in input_hashes.list_changes(hashes[kind], current[kind])
    ]


def check_environment(context: Context, plan: StoredPlan) -> None:
    """Raises `ToolError` if code, a library or a variable has changed since a plan."""
    if "recorded" in context.options:
        return
    if changes := runtime.list_changes(context, plan):
        remedy = "repeat the call"
        if not is_led_by_user(context.options):
            remedy = "amend the plan, or call open, try or confirm again"
        raise ToolError(
            f"the code or the environment has changed since this plan was registered "
            f"({runtime.format_changes(changes)}); {remedy}, which repeats all its runs"
        )


def uses_holdout(context: Context, resolved: Mapping[str, Any], metric: str) -> bool:
    """Returns whether any test of these arms is scored by their `holdout` commands."""
    programs = [arm.get("program", {}) for arm in resolved.values()]
    have_holdout = all("holdout" in x and x["metric"] == metric for x in programs)
    return have_holdout and context.format.tests_on_holdout


def _resolve_plan(context: Context, plan: Plan) -> StoredPlan:
    resolved = {arm.name: _resolve_with_data(arm, context) for arm in plan.arms}
    if plan.comparisons and plan.metric == "eval/loss":
        for info in resolved.values():  # see `jaxlab.inference.scoring`
            if {"snapshot", "change"} <= set(info) and info["config"]["type"] == "Run":
                info["rescore"] = True
    if plan.comparisons and uses_holdout(context, resolved, plan.metric):
        plan = dataclasses.replace(plan, holdout=plan.holdout or 1)  # see `register`
    for info in resolved.values() if plan.holdout else ():
        info |= {"holdout": True, "rescore": "program" not in info}
        info["data"] = {"holdout": info["data"]}  # so that the runs have other ids
    trainer = trainer_path(context.options)
    resolution: Resolution = {"trainer": str(trainer), "resolved": resolved}
    resolution["environment"] = runtime.read_environment(context.options, resolution)
    if projects := project_code.hash_projects(resolution):
        resolution["projects"] = projects
    code = plan_code_hash(resolution)
    body: dict[str, Any] = dataclasses.asdict(plan) | resolution
    for name in ("why", "holdout"):
        if body[name] is None:  # omitted, as in plans stored before the field existed
            del body[name]
    is_linear = {c.scale for c in plan.comparisons} == {"linear"} and plan.test == "t"
    if is_linear and all(
        has_rows(x, plan.metric, bool(plan.holdout)) for x in resolved.values()
    ):
        body["rows"] = True
    body |= {"code_hash": code, "runs": {}}
    for arm, arm_info in resolved.items():
        ids = []
        for seed in plan.seeds:
            config = arm_info["config"] | {"seed": seed}
            spec = {"config": config, "data": arm_info["data"], "code_hash": code}
            ids.append(run_id(spec))
        body["runs"][arm] = ids
    distinct = {canonical_json(w["config"]): arm for arm, w in resolved.items()}
    if len(distinct) < len(resolved):
        duplicate = min(set(resolved) - set(distinct.values()))
        raise ToolError(
            f"arm {duplicate} is equal to another arm; comparing an arm with itself "
            "shows nothing"
        )
    return json.loads(canonical_json(body))


def _registration_result(context: Context, n: int) -> Result:
    plan = context.workspace.read_json(f"plans/{n}.json")
    ref = context.workspace.ref(f"plans/{n}.json", f"plan {n}")
    runs = [run for _, _, run in iter_runs(plan)]
    finished = [r for r in runs if context.workspace.exists(f"runs/{r}/result.json")]
    value: dict[str, Any] = {
        "plan": n,
        "runs": len(set(runs)),
        "finished": len(set(finished)),
    }
    if plan["comparisons"]:
        remaining = remaining_alpha(context)
        value |= {"alpha": plan["alpha"], "alpha_left": float(f"{remaining:.3g}")}
    previous = read_plan(context.workspace, max(n - 1, 1))
    if changes := runtime.compare_plans(previous, plan):
        value["warning"] = (
            f"the code or the environment differs from plan {n - 1}'s "
            f"({runtime.format_changes(changes)}), so none of its runs is reused"
        )
    return Result(value, (ref,))


def validate_plan(plan: Plan) -> None:
    """Raises `ToolError` if a plan is malformed or cannot answer its question."""
    names = [arm.name for arm in plan.arms]
    tests = [c.name for c in plan.comparisons]
    if len(set(names)) < len(names) or not names:
        raise ToolError("a plan needs arms, each with a name of its own")
    for n in (*names, *tests):
        if not NAME.fullmatch(n):
            raise ToolError(f"{n!r} is no name: letters, digits and . = + - _ only")
    if any("_vs_" in n for n in names):
        raise ToolError("a name of an arm has _vs_, which comparisons have")
    if len(set(tests)) < len(tests):
        raise ToolError("two comparisons have one name")
    fewest_seeds = 1 if plan.stage == "pilot" and plan.why else 2  # a try has a why
    if len(set(plan.seeds)) < len(plan.seeds) or len(plan.seeds) < fewest_seeds:
        raise ToolError("a plan needs two seeds or more, no two alike")
    looks = list(plan.looks)
    if looks != sorted(set(looks)) or not looks or looks[-1] != len(plan.seeds):
        raise ToolError(
            "looks are increasing numbers of seeds; the last is all of them"
        )
    if plan.alpha is not None and not 0 < plan.alpha < 0.5:
        raise ToolError(f"alpha {plan.alpha} is no level of a test")
    for name, value in plan.limits.items():
        if name not in LIMITS or not 0 < value <= LIMITS[name]:
            raise ToolError(
                f"limit {name} {value}: there are wall, cpu, memory and disk"
            )
    if (plan.stage == "pilot") == bool(plan.comparisons):
        raise ToolError("a pilot tests nothing; any other plan names its comparisons")
    _check_comparisons(plan)


def _check_comparisons(plan: Plan) -> None:
    names = [arm.name for arm in plan.arms]
    looks = plan.looks
    for c in plan.comparisons:
        a, versus, b = c.name.partition("_vs_")
        if versus and c.weights != {a: 1, b: -1}:
            raise ToolError(
                f"comparison {c.name}: the weights are not {a} minus {b}; a name with "
                "_vs_ must join the names of its two arms"
            )
        missing = sorted(set(c.weights) - set(names))
        if missing or not any(c.weights.values()):
            raise ToolError(
                f"comparison {c.name}: no arm {', '.join(missing) or 'at all'}"
            )
        if abs(sum(c.weights.values())) > 1e-9 * sum(map(abs, c.weights.values())):
            raise ToolError(f"comparison {c.name}: the weights do not add up to zero")
    if plan.comparisons and plan.alpha:
        final_level = hypothesis_tests.look_levels(looks, plan.alpha)[-1]
        level = final_level / len(plan.comparisons)
        if hypothesis_tests.smallest_p(looks[-1], plan.test) > level:
            raise ToolError(
                f"{looks[-1]} seeds can never reach p {level:.4f} by {plan.test}, so "
                "this plan could not show a difference; give more seeds"
            )


@tool("idempotent")
def propose_plan(
    context: Context,
    metric: str,
    direction: Literal["lower", "higher"],
    arms: list[dict[str, Any]],
    seeds: list[int],
    comparisons: list[dict[str, Any]] | None = None,
    looks: list[int] | None = None,
    alpha: float | None = None,
    test: Literal["t", "sign-flip"] = "t",
    min_effect: float = 0.0,
    power: float | None = None,
    stage: Literal["pilot", "confirmatory", "follow-up"] = "confirmatory",
    factors: dict[str, float | str] | None = None,
    limits: dict[str, float] | None = None,
    based_on: list[str] | None = None,
) -> Result:
    """Preregisters an experiment and returns its plan number, for `run_plan`.

    Every arm is trained once per seed, and comparisons are paired by seed with Holm's
    correction. Only `amend_plan` can change a registered plan. A pilot is scored on
    the validation data, and a test on the program's holdout if it has one.

    Args:
        metric: a logged metric such as "eval/loss"; each run's last value is used.
        direction: the direction in which the metric improves.
        arms: the conditions, each like {"name": "a", "config": "configs/gpt_tiny.py",
            "overrides": {"optimizer.lr": 0.001}}. Names use letters, digits and .=+-_
        seeds: at least two. A test needs fresh seeds, not those of an earlier plan.
        comparisons: the contrasts to test, each like {"name": "a_vs_b", "weights":
            {"a": 1, "b": -1}}, optionally with "scale": "log". Weights sum to zero.
        looks: seed counts at which to analyze and possibly stop early, such as 4 and 8.
            The last is the number of seeds. Default: no interim analysis.
        alpha: this plan's part of the study's error rate (usually 0.05), which is
            refunded if every comparison is significant. Default: half of what is left.
        test: the paired t-test, or a sign-flip permutation test.
        min_effect: equivalence margin in units of the metric; 0: the user's, or none.
            It needs comparisons on the linear scale.
        power: power to detect `min_effect`, from `forecast`, for the paper.
        stage: a pilot estimates variance and has no comparisons; the others need some.
        factors: for a sweep, the swept value by arm name, which figures use as x axis.
        limits: per run, "wall" and "cpu" in seconds, "memory" and "disk" in bytes.
        based_on: workspace files that motivate this plan, such as "plans/1.json".
    """
    question = str(context.events()[0].data["question"])
    refs = tuple(context.workspace.ref(path) for path in based_on or ())
    plan = Plan(
        question=question,
        metric=metric,
        direction=direction,
        arms=tuple(_from_dict(Arm, a, "arm") for a in arms),
        comparisons=tuple(
            _from_dict(Comparison, c, "comparison") for c in comparisons or ()
        ),
        seeds=tuple(seeds),
        looks=tuple(looks or [len(seeds)]),
        alpha=alpha if alpha is not None or comparisons else 0.05,
        test=test,
        min_effect=min_effect,
        power=power,
        stage=stage,
        factors=factors or {},
        limits=limits or {},
        based_on=refs,
    )
    return register(context, plan)


@tool("idempotent")
def amend_plan(
    context: Context, plan: int, why: str, changes: dict[str, Any]
) -> Result:
    """Supersedes a plan with a changed copy, and returns the new plan's number.

    Finished runs are reused, and alpha spent on analyses stays spent. After a plan's
    final analysis, use `propose_plan` instead. The paper discloses every amendment.

    Args:
        plan: number of the plan to supersede.
        why: the reason, for the paper.
        changes: complete new values, as in `propose_plan`, for any of arms,
            comparisons, seeds, looks, factors, limits, min_effect and alpha.
    """
    old = read_plan(context.workspace, plan)
    if set(changes) - AMENDABLE_FIELDS or not why.strip():
        raise ToolError(
            f"an amendment needs a reason, and changes {sorted(AMENDABLE_FIELDS)}"
        )
    names = [f.name for f in dataclasses.fields(Plan)]
    fields: dict[str, Any] = {name: old[name] for name in names if name in old}
    fields |= changes | {"why": " ".join(why.split())}
    fields["arms"] = tuple(_from_dict(Arm, a, "arm") for a in fields["arms"])
    fields["comparisons"] = tuple(
        _from_dict(Comparison, c, "comparison") for c in fields["comparisons"]
    )
    refs = fields["based_on"]
    fields["based_on"] = tuple(_from_dict(Ref, r, "reference") for r in refs)
    has_one_look = len(old["looks"]) == 1 and "looks" not in changes
    if has_one_look:
        fields["looks"] = [len(fields["seeds"])]
    for name in ("seeds", "looks"):
        fields[name] = tuple(fields[name])
    fields |= {"amends": plan, "holdout": None}  # `register` decides on the holdout
    if fields["min_effect"] != old["min_effect"]:
        fields["power"] = None  # it was the power to detect the old one
    if fields["comparisons"]:
        fields["alpha"] = changes.get("alpha")
    return register(context, Plan(**fields), why)


def remaining_alpha(context: Context) -> float:
    """Returns the alpha that is left for a test of the last plan's program."""
    plans = read_plans(context.workspace, context.events())
    total = alpha_spending.total_alpha(context.options, _name_holdout(plans))
    return alpha_spending.remaining_alpha(context.workspace, plans, total)


def count_holdout_uses(context: Context) -> int:
    """Returns the tests on the holdout so far, including those of earlier studies."""
    plans = read_plans(context.workspace, context.events())
    earlier = alpha_spending.merge_earlier_plans(context.options).values()
    others = [t for t in earlier if t["holdout"] not in (None, _name_holdout(plans))]
    # An amendment continues an earlier test, so it is no further use.
    uses = sum("holdout" in plan and not plan["amends"] for plan in plans.values())
    uses -= sum(not test["amends"] for test in others)
    return context.options.get("holdout_uses", 0) + uses


def _name_holdout(plans: Plans) -> str | None:
    return alpha_spending.name_holdout(plans[max(plans)]) if plans else None


def read_plans(workspace: Workspace, events: Sequence[Event]) -> Plans:
    """Returns the plans that `events` have registered, by number."""
    plans = {n: read_plan(workspace, n) for n in registration_events(events)}
    return history.mark_void(workspace, plans, events)


def registration_events(events: Sequence[Event]) -> dict[int, Event]:
    """Returns the journal event of each plan and amendment, by plan number."""
    kinds = ("plan", "amendment")
    return {event.data["n"]: event for event in events if event.kind in kinds}


def active_plans(workspace: Workspace, events: Sequence[Event]) -> Plans:
    """Returns the question's plans that no amendment has replaced, by number."""
    question = events[0].data["question"] if events else ""
    plans = read_plans(workspace, events)
    active = {n: plans[n] for n in plans if not history.amendment_of(plans, n)}
    return {n: p for n, p in active.items() if p["question"] == question}


def _from_dict(cls: Callable[..., Any], fields: object, label: str) -> Any:
    allowed = {f.name for f in dataclasses.fields(cls)}  # pyright: ignore
    if not isinstance(fields, dict) or set(fields) - allowed:
        raise ToolError(
            f"{label} {fields!r}: the fields are {', '.join(sorted(allowed))}"
        )
    if cls is Comparison and isinstance(fields.get("weights"), dict):
        weights = {k: float(w) for k, w in fields["weights"].items()}
        fields = fields | {"weights": weights}
    try:
        return cls(**fields)
    except TypeError as error:
        raise ToolError(f"{label} {fields!r}: {error}") from None


def read_plan(workspace: Workspace, n: int) -> StoredPlan:
    """Returns plan `n` with its resolved configs and run ids, or raises `ToolError`."""
    if not workspace.exists(f"plans/{n}.json"):
        raise ToolError(f"there is no plan {n}")
    return workspace.read_json(f"plans/{n}.json")


TOOLS = (propose_plan, amend_plan)
