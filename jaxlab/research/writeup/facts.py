"""Facts: the values that a paper may state, each computed from plans and runs.

An agent gives an operation and a selector, never a value. Values are computed from
`plans/`, `metrics.jsonl` and `result.json`, and recomputed whenever the paper is
checked. Operation names and their parameters are stored in ledgers; `?` is optional.

| op | selector | value |
| --- | --- | --- |
| question | | the question that the plan answers |
| plan | field | a plan field; a count for seeds, looks, arms and comparisons |
| arm | arm | the arm's name, or a try's description |
| setting | arm, field | a config value, by dotted name |
| field | field | the name of a config field, which may contain digits |
| runs | arm?, status? | number of runs |
| change | arm, part | a property of the arm's patch; see `PATCH_FIELDS` |
| left_out | arm | number of finished runs that an amendment left unused |
| settings | arm | the arm's overrides, as text |
| before | part | counts at registration: runs, own or looks |
| changed | | how the plan differs from the one that it amends, as text |
| study | i, part | an earlier study's question, findings or number of reused runs |
| made | | number of finished runs in the study, of any status |
| measured | arm, what | mean steps, tokens or time per run |
| mean, sd | arm, metric?, over? | statistics over successful runs (sd: ddof=1) |
| difference, relative | arms: [a, b], metric?, over? | paired a − b; as a share of b |
| value | arm, seed, metric? | the metric of one run |
| contrast | comparison | what a comparison estimates, as text |
| design | | single, contrast, sweep, or unseeded if the seed has no effect |
| data, rows | | the seeds and data of a test, as text; its number of scored rows |
| budget | comparison? | the steps and tokens that differ between arms, as text |
| jump | | the caveat of a test that includes a flagged try |
| script | name, key | a value that a recorded script prints; see `scripts` |
| spread | arms: [a, b] | standard deviation of the paired difference, for a pilot |
| verdict | comparison, part | a `hypothesis_tests.Verdict` field, boot_low, boot_high |
| cost | part | seconds, cpu_seconds or longest, over the plan's runs |

`metric` is any logged one or "seconds", by default the plan's. `over` reduces a run's
values by mean, median, min or max; by default the last one is used.
"""

import contextlib
import dataclasses
import functools
import itertools
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import numpy as np

from jaxlab.config_json import match_spelling
from jaxlab.research.experimentation import preregistration
from jaxlab.research.statistics import analysis, attempts, history, hypothesis_tests
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import NumberedPlan, StoredPlan
from jaxlab.research.tool import Context, Result, tool
from jaxlab.research.types import Fact, Ref, ToolError
from jaxlab.research.writeup import caveats, descriptions, rendered, scripts
from jaxlab.system.flatten import flatten_config

LEDGER = "facts/ledger.json"
MIN_SWEEP_ARMS = 3
FORMAT = re.compile(r"\+?\.\d[feg%]|d|s|p")
PLAN_OPS = ("question", "plan", "arm", "setting", "field", "change")
PLAN_OPS += ("settings", "before", "changed", "study", "made")
"""Operations that depend on no run's metrics."""
TESTED_OPS = ("mean", "value", "difference", "relative", "verdict")
"""Operations whose value for a plan's own metric is evidence that its tests judge."""
RESULT_OPS = (*TESTED_OPS, "sd", "measured", "cost", "script")
PROSE_OPS = "arm", "settings", "changed", "contrast", "design", "data", "budget", "jump"
"""Operations whose value is jaxlab's wording, which another version may change."""
PATCH_FIELDS = "patch", "why", "files", "added", "removed", "tests"
"""The properties of a patch that a fact can state; "patch" is its hash."""
_STANDARD_PLAN_FIELDS = (
    "stage",
    "metric",
    "direction",
    "arms",
    "comparisons",
    "seeds",
    "looks",
    "alpha",
    "test",
    "correction",
    "min_effect",
)

Value = float | int | str
Ledger = Mapping[str, Mapping[str, Any]]
Spec = tuple[str, dict[str, Any]]
_REDUCTIONS = {"mean": np.mean, "median": np.median, "min": np.min, "max": np.max}
_VERDICT_FIELDS = [field.name for field in dataclasses.fields(hypothesis_tests.Verdict)]


class CachedWorkspace(Workspace):
    """A view that reads each file once, for computing many facts in a row."""

    def __init__(self, workspace: Workspace) -> None:
        super().__init__(workspace.root, workspace.secrets)
        for name in ("exists", "files", "read_text", "read_json"):
            object.__setattr__(self, name, functools.cache(getattr(workspace, name)))

    @functools.cached_property
    def tries(self) -> list[attempts.Attempt]:
        """The study's tries."""
        return attempts.list_attempts(self)

    @functools.cached_property
    def script_inputs(self) -> scripts.Inputs:
        """The files that all scripts read, which take long to format."""
        return scripts.format_inputs(self)

    @functools.cached_property
    def _verdicts(self) -> dict[int, dict[str, hypothesis_tests.Verdict]]:
        return {}

    def plan_verdicts(self, n: int) -> dict[str, hypothesis_tests.Verdict]:
        """Returns the verdicts of plan `n`, each of which has many facts."""
        if n not in self._verdicts:
            self._verdicts[n] = history.plan_verdicts(self, history.load_plans(self), n)
        return self._verdicts[n]


def cache_workspace(workspace: Workspace) -> CachedWorkspace:
    """Returns a cached view of a workspace, or the workspace if it is one."""
    if isinstance(workspace, CachedWorkspace):
        return workspace
    return CachedWorkspace(workspace)


def run_script(workspace: Workspace, name: str) -> scripts.Output:
    """Returns a recorded script's output for the study's runs."""
    return scripts.run_script(workspace, name, cache_workspace(workspace).script_inputs)


def label_arm(
    workspace: Workspace, plan: StoredPlan, arm: str, brief: bool = False
) -> str:
    """Returns what a paper calls an arm: its name, or a try's description."""
    _require_arm(plan, arm)
    if not arm.startswith("try"):
        return arm
    workspace = cache_workspace(workspace)
    labels = descriptions.describe_arms(workspace, plan, workspace.tries, brief)
    return labels.get(arm, arm)


def is_try(ledger: Ledger, plan: int, arm: str) -> bool:
    """Returns whether an arm's fact is a try's description."""
    return ledger.get(f"p{plan}.arm.{arm}", {}).get("value", arm) != arm


def _question(_: Workspace, plan: StoredPlan) -> Value:
    return plan["question"]


def _plan(_: Workspace, plan: StoredPlan, field: str) -> Value:
    if field in ("seeds", "looks", "arms", "comparisons"):
        return len(plan[field])
    value = plan.get(field)
    if not isinstance(value, str | int | float):
        raise ToolError(f"a plan states no {field!r}")
    return value


def _setting(workspace: Workspace, plan: StoredPlan, arm: str, field: str) -> Value:
    _require_arm(plan, arm)
    value = plan["resolved"][arm]["config"]
    field = match_spelling(field, arm_settings(plan, arm))
    if field == "patch" and field not in value:
        return "none"
    if field == "steps" and value.get("epochs") and workspace.format.measures_budgets:
        return _measured(workspace, plan, arm, "steps")  # epochs override steps
    # A program's fields are not nested, but may have dots in their names.
    for part in [field] if field in value else field.split("."):
        if not isinstance(value, dict) or part not in value:
            raise ToolError(f"the config of arm {arm} has no {field!r}")
        value = value[part]
    if isinstance(value, dict):
        value = value.get("type", "")
    return str(value) if value is None or isinstance(value, bool | list) else value


def _change(_: Workspace, plan: StoredPlan, arm: str, part: str) -> Value:
    change = plan["resolved"].get(arm, {}).get("change")
    if change is None or part not in PATCH_FIELDS:
        raise ToolError(f"arm {arm} has no changed code with {part!r}: {PATCH_FIELDS}")
    value = change[part]
    return ", ".join(value) or "none" if isinstance(value, list) else value


def _field(_: Workspace, plan: StoredPlan, field: str) -> Value:
    if not any(field in arm["overrides"] for arm in plan["arms"]):
        raise ToolError(f"no arm changes {field!r}")
    return field


def _runs(
    workspace: Workspace,
    plan: StoredPlan,
    arm: str | None = None,
    status: str | None = None,
) -> Value:
    table = analysis.run_statuses(workspace, plan)
    if arm is not None:
        _require_arm(plan, arm)
    statuses = [s for name in table if arm in (None, name) for s in table[name]]
    return len(statuses) if status is None else statuses.count(status)


def _left_out(workspace: Workspace, plan: NumberedPlan, arm: str) -> Value:
    _require_arm(plan, arm)
    plans = history.load_plans(workspace)
    return len(history.unused_runs(workspace, plans, plan["n"], arm))


def _settings(_: Workspace, plan: StoredPlan, arm: str) -> Value:
    _require_arm(plan, arm)
    return history.format_overrides(plan, arm)


def _before(_: Workspace, plan: StoredPlan, part: str) -> Value:
    if part not in ("runs", "own", "looks") or "before" not in plan:
        raise ToolError("what there was before a plan are its runs, own and looks")
    return plan["before"][part]


def _changed(workspace: Workspace, plan: StoredPlan) -> Value:
    if plan["amends"] is None:
        raise ToolError("the plan amends no other")
    previous = preregistration.read_plan(workspace, plan["amends"])
    return history.describe_amendment(previous, plan)


def _study(workspace: Workspace, plan: StoredPlan, i: int, part: str) -> Value:
    studies = plan.get("before", {}).get("studies", [])
    verdicts = history.name_verdicts(studies[i]) if 0 <= i < len(studies) else {}
    if part in verdicts:
        return verdicts[part]
    if not 0 <= i < len(studies) or part not in ("question", "found", "runs"):
        raise ToolError("of each earlier study there are question, found and runs")
    if part != "runs":
        return studies[i][part]
    finished = history.finished_runs(workspace, history.load_plans(workspace))
    return len(finished & set(studies[i]["runs"]))


def _made(workspace: Workspace, _: Mapping[str, Any]) -> Value:
    return len(history.finished_runs(workspace, history.load_plans(workspace)))


def _measured(workspace: Workspace, plan: StoredPlan, arm: str, what: str) -> Value:
    _require_arm(plan, arm)
    value = history.mean_usage(workspace, plan, arm, what)
    if value is None:
        raise ToolError(f"the runs of arm {arm} do not tell their {what}")
    return value


def _run_value(
    workspace: Workspace, run: str, metric: str, over: str | None = None
) -> float | int | None:
    if over is None:
        value = analysis.final_metric(workspace, run, metric)
        if value is None and metric == "seconds":
            return (analysis.read_result(workspace, run) or {}).get("seconds")
        return value
    if over not in _REDUCTIONS:
        raise ToolError(
            f"over is {over!r}, and must be one of {', '.join(_REDUCTIONS)}"
        )
    rows = analysis.read_metrics(workspace, run)
    values = [row[metric] for row in rows if metric in row]
    return float(_REDUCTIONS[over](values)) if values else None


def _arm_values(
    workspace: Workspace,
    plan: StoredPlan,
    arm: str,
    metric: str | None = None,
    over: str | None = None,
) -> np.ndarray:
    """Returns a metric of an arm's runs, float64[seeds]; NaN for unsuccessful ones."""
    runs = _require_arm(plan, arm)
    done = history.successful_runs(workspace, plan, arm)
    values = {r: _run_value(workspace, r, metric or plan["metric"], over) for r in done}
    for run, value in values.items():
        if not isinstance(value, int | float) or not math.isfinite(value):
            logged = ", ".join(other_metrics(workspace, plan)) or "no other"
            raise ToolError(f"run {run} has no finite {metric}; the plan has {logged}")
    return np.array([values.get(run, math.nan) for run in runs], np.float64)


def other_metrics(workspace: Workspace, plan: StoredPlan) -> list[str]:
    """Returns the metrics that a plan's runs log beside its own."""
    runs = [history.successful_runs(workspace, plan, arm)[:1] for arm in plan["runs"]]
    rows = [
        row for run in sum(runs, []) for row in analysis.read_metrics(workspace, run)
    ]
    return sorted({name for row in rows for name in row} - {"step", plan["metric"]})


def _finite(values: np.ndarray, arm: str, single: bool = False) -> np.ndarray:
    values = values[np.isfinite(values)]
    if len(values) < (1 if single else 2):
        raise ToolError(f"arm {arm} has fewer than two finished runs")
    return values


def _mean(workspace: Workspace, plan: StoredPlan, arm: str, **of: str) -> Value:
    values = _arm_values(workspace, plan, arm, **of)
    return float(_finite(values, arm, single=True).mean())


def _sd(workspace: Workspace, plan: StoredPlan, arm: str, **of: str) -> Value:
    return float(_finite(_arm_values(workspace, plan, arm, **of), arm).std(ddof=1))


def _paired_means(
    workspace: Workspace, plan: StoredPlan, arms: list[str], of: dict[str, str]
) -> tuple[float, float]:
    values = np.array([_arm_values(workspace, plan, arm, **of) for arm in arms])
    if len(arms) != 2 or not (paired := np.isfinite(values).all(axis=0)).any():
        raise ToolError("this needs two arms that ended well on the same seed")
    return float(values[0, paired].mean()), float(values[1, paired].mean())


def _difference(
    workspace: Workspace, plan: StoredPlan, arms: list[str], **of: str
) -> Value:
    a, b = _paired_means(workspace, plan, arms, of)
    return a - b


def _relative(
    workspace: Workspace, plan: StoredPlan, arms: list[str], **of: str
) -> Value:
    a, b = _paired_means(workspace, plan, arms, of)
    if not b:
        raise ToolError(f"the mean of arm {arms[1]} is zero")
    return (a - b) / abs(b)


def tabulate_settings(plan: StoredPlan) -> dict[str, dict[str, Any]]:
    """Returns each overridden field's value by arm; None if an arm lacks the field."""
    configs = {arm: arm_settings(plan, arm) for arm in plan["resolved"]}
    return {
        field: {arm: c.get(match_spelling(field, c)) for arm, c in configs.items()}
        for field in varied_fields(plan)
    }


def swept_values(plan: StoredPlan) -> tuple[str, dict[str, float]] | None:
    """Returns the field that a plan sweeps and its value by arm; None without a sweep.

    A plan is a sweep if three or more arms each have a different number in one field,
    and agree in all other fields. An arm that has no number in that field, such as an
    arm without the patch that adds the field, is omitted.
    """
    columns = tabulate_settings(plan)
    for field, column in columns.items():
        numbers = {a: float(v) for a, v in column.items() if isinstance(v, int | float)}
        varied = [
            f for f, c in columns.items() if len({str(c[a]) for a in numbers}) > 1
        ]
        is_distinct = len(set(numbers.values())) == len(numbers)
        if varied == [field] and is_distinct and len(numbers) >= MIN_SWEEP_ARMS:
            return field, numbers
    return None


def varied_fields(plan: StoredPlan) -> list[str]:
    """Returns the fields that any arm overrides, in order of appearance."""
    fields = (field for arm in plan["arms"] for field in arm["overrides"])
    return list(dict.fromkeys(fields))


def arm_settings(plan: StoredPlan, arm: str) -> dict[str, Any]:
    """Returns everything in an arm's resolved config, by dotted name."""
    config = plan["resolved"][arm]["config"]
    return flatten_config(config, keep_none=True, keep_types=True)


def _design(workspace: Workspace, plan: StoredPlan) -> Value:
    if not plan.get("rows") and all(
        map(analysis.ignores_seed, analysis.metric_by_arm(workspace, plan).values())
    ):
        return "unseeded"
    if len(plan["arms"]) == 1:
        return "single"
    return "sweep" if swept_values(plan) else "contrast"


def _contrast(workspace: Workspace, plan: StoredPlan, comparison: str) -> Value:
    spec = next((c for c in plan["comparisons"] if c["name"] == comparison), None)
    if spec is None:
        raise ToolError(f"the plan has no comparison {comparison!r}")
    log = "log " if spec["scale"] == "log" else ""
    weights = {arm: weight for arm, weight in spec["weights"].items() if weight}
    arms = sorted(weights, key=lambda arm: -weights[arm])
    if [weights[arm] for arm in arms] == [1, -1]:
        return f"{log}{arms[0]} − {log}{arms[1]}"

    sweep = swept_values(plan)
    field, factors = sweep or ("the varied setting", plan["factors"])
    if log and _is_log_slope(weights, factors):
        return f"slope of log {plan['metric']} on log {field}"

    terms = []
    for arm in arms:
        sign = "+" if weights[arm] > 0 else "−"
        terms.append(f"{sign} {abs(weights[arm]):.3g}·{log}{arm}")
    formula = " ".join(terms).replace(" 1·", " ").removeprefix("+ ")
    return f"contrast {formula} of {plan['metric']}"


def _is_log_slope(weights: Mapping[str, Any], factors: Mapping[str, Any]) -> bool:
    """Returns whether the arms' weights estimate a slope on log(factor)."""
    if len(factors) < 2:
        return False
    if not all(isinstance(x, int | float) and x > 0 for x in factors.values()):
        return False
    return all(
        math.isclose(expected, weights.get(arm, 0), abs_tol=1e-9)
        for arm, expected in hypothesis_tests.trend_weights(factors).items()
    )


def compared_arms(ledger: Ledger, plan: int, comparison: str) -> tuple[str, str] | None:
    """Returns (a, b) if a comparison is a minus b, whatever its name."""
    a, versus, b = comparison.partition("_vs_")
    contrast = str(ledger.get(f"p{plan}.contrast.{comparison}", {}).get("value"))
    if match := re.fullmatch(r"(?:log )?(\S+) − (?:log )?(\S+)", contrast):
        return match[1], match[2]
    return (a, b) if versus else None


def _script(workspace: Workspace, _: Mapping[str, Any], name: str, key: str) -> Value:
    values = run_script(workspace, name).values
    if key not in values:
        raise ToolError(f"script {name} prints {', '.join(values)}, but no {key!r}")
    return values[key]


def _value(
    workspace: Workspace,
    plan: StoredPlan,
    arm: str,
    seed: int,
    metric: str | None = None,
) -> Value:
    runs = _require_arm(plan, arm)
    if seed not in plan["seeds"]:
        raise ToolError(f"the plan has no seed {seed}")
    run = runs[plan["seeds"].index(seed)]
    metric = metric or str(plan["metric"])
    value = _run_value(workspace, run, metric)
    if value is None:
        raise ToolError(f"run {run} has no {metric}")
    return value if math.isfinite(value) else str(value)


def _spread(workspace: Workspace, plan: StoredPlan, arms: list[str]) -> Value:
    values = analysis.metric_by_arm(workspace, plan)
    d = values[arms[0]] - values[arms[1]]
    d = d[np.isfinite(d)]
    if len(d) < 2:
        raise ToolError("fewer than two pairs ended well")
    return float(d.std(ddof=1))


def _verdict(
    workspace: Workspace, plan: NumberedPlan, comparison: str, part: str
) -> Value:
    verdicts = cache_workspace(workspace).plan_verdicts(plan["n"])
    if comparison not in verdicts:
        raise ToolError(f"the plan has no finished comparison {comparison!r}")
    verdict = verdicts[comparison]
    if part in _VERDICT_FIELDS:
        value = getattr(verdict, part)
        return value + 1 if part == "look" else value
    if part in ("boot_low", "boot_high") and not plan.get("rows"):
        d = analysis.paired_differences(workspace, plan)[comparison]
        d = d[: plan["looks"][verdict.look]]
        bounds = hypothesis_tests.bootstrap_interval(d[np.isfinite(d)], verdict.level)
        return bounds[part == "boot_high"]
    raise ToolError(f"a verdict has no part {part!r}: {', '.join(_VERDICT_FIELDS)}")


def _cost(workspace: Workspace, plan: StoredPlan, part: str) -> Value:
    runs = {run for runs in plan["runs"].values() for run in runs}
    results = [r for run in runs if (r := analysis.read_result(workspace, run))]
    if part == "longest":
        return max((r["seconds"] for r in results), default=0.0)
    if part not in ("seconds", "cpu_seconds"):
        raise ToolError("costs are seconds, cpu_seconds and longest")
    return math.fsum(r[part] for r in results)


def _require_arm(plan: StoredPlan, arm: str) -> list[str]:
    if arm not in plan["runs"]:
        raise ToolError(f"the plan has no arm {arm!r}")
    return plan["runs"][arm]


_OPS: dict[str, tuple[Callable[..., Value], str]] = {
    "question": (_question, "s"),
    "plan": (_plan, ".4g"),
    "arm": (label_arm, "s"),
    "setting": (_setting, ".4g"),
    "field": (_field, "s"),
    "change": (_change, "s"),
    "runs": (_runs, "d"),
    "left_out": (_left_out, "d"),
    "settings": (_settings, "s"),
    "before": (_before, "d"),
    "changed": (_changed, "s"),
    "study": (_study, "d"),
    "made": (_made, "d"),
    "measured": (_measured, ".6g"),
    "mean": (_mean, ".4f"),
    "sd": (_sd, ".2g"),
    "value": (_value, ".4f"),
    "spread": (_spread, ".2g"),
    "verdict": (_verdict, "+.3g"),
    "cost": (_cost, ".3g"),
    "difference": (_difference, "+.3g"),
    "relative": (_relative, "+.1%"),
    "contrast": (_contrast, "s"),
    "design": (_design, "s"),
    "script": (_script, ".4g"),
    "data": (descriptions.describe_data, "s"),
    "budget": (descriptions.describe_budgets, "s"),
    "rows": (analysis.count_rows, "d"),
    "groups": (analysis.count_groups, "d"),
    "jump": (caveats.describe_jumps, "s"),
}


def fact_id(plan: int, op: str, **selector: object) -> str:
    """Returns a fact's id, such as p1.verdict.b_vs_a.mean."""
    if op == "script":
        return f"script.{selector['name']}.{selector['key']}"
    if "metric" in selector:  # keeps names in other alphabets distinct
        selector["metric"] = ascii(str(selector["metric"]))[1:-1]
    parts = [f"p{plan}", op, *map(str, _flatten(selector.values()))]
    return re.sub(r"[^\w.=+-]", "_", ".".join(parts), flags=re.ASCII)


def _flatten(values: Iterable[object]) -> list[Any]:
    return [x for v in values for x in (v if isinstance(v, list) else [v])]


def compute(
    workspace: Workspace,
    plan: int,
    op: str,
    selector: dict[str, Any],
    fmt: str | None = None,
) -> Fact:
    """Computes a fact; raises `ToolError` for a bad op or selector, or missing data."""
    if op not in _OPS:
        raise ToolError(f"no operation {op!r}; there are {', '.join(_OPS)}")
    selector = dict(sorted(selector.items()))  # as stored, which decides the id
    body: dict[str, Any] = preregistration.read_plan(workspace, plan) | {"n": plan}
    try:
        value = _OPS[op][0](workspace, body, **selector)
    except TypeError as error:
        raise ToolError(f"{op}: {error}") from None
    if isinstance(value, float) and not math.isfinite(value):
        value = str(value)
    if isinstance(value, int | float):
        fmt = fmt or _format_by_size(op, selector, value)
        if op in ("measured", "setting") and value >= 1e4:
            fmt = fmt or ".0f"  # a count of steps or tokens keeps all its digits
    fmt = fmt or _default_format(op, selector, value)
    if not FORMAT.fullmatch(fmt) or (isinstance(value, str) and fmt != "s"):
        raise ToolError(f"format {fmt!r} is none for {value!r}")
    arms = _flatten([selector.get("arm") or selector.get("arms") or []])
    runs = [r for arm in arms or body["runs"] for r in body["runs"].get(arm, [])]
    if op in PLAN_OPS:
        runs = []
    unit = "s" if op == "cost" else None
    inputs = (f"plan:{plan}", *dict.fromkeys(runs))
    return Fact(fact_id(plan, op, **selector), value, unit, op, inputs, selector, fmt)


def _format_by_size(
    op: str, selector: dict[str, Any], value: float | int
) -> str | None:
    """Returns a format that suits a result's magnitude; None: the operation's own."""
    if op == "difference" or selector.get("part") in ("mean", "low", "high"):
        decimals = 2 - math.floor(math.log10(abs(value) or 1))  # three digits
        return f"+.{max(decimals, 0)}f" if decimals < 7 else "+.2e"
    if op not in ("mean", "value", "script"):
        return None
    if abs(value) >= 1000:
        return ".0f"
    return ".4g" if "metric" in selector or abs(value) < 0.01 else None


def _default_format(op: str, selector: dict[str, Any], value: Value) -> str:
    if isinstance(value, str):
        return "s"
    part = selector.get("part", "")
    if part.startswith("p") and op == "verdict":
        return "p"
    if part == "level":  # 99.96 % must not become 100.0 %
        digits = (n for n in range(1, 9) if round(100 * value, n) < 100)
        return f".{next(digits, 1)}%"
    if selector.get("field") == "power":
        return ".0%"
    if op == "cost" and value >= 100:
        return ".0f"
    return ".6g" if isinstance(value, int) else _OPS[op][1]


def plan_number(fact: Mapping[str, Any]) -> int:
    """Returns the number of the plan that a ledger entry belongs to."""
    return int(str(fact["inputs"][0]).removeprefix("plan:"))


def recompute(workspace: Workspace, fact: Mapping[str, Any]) -> str | None:
    """Recomputes a ledger entry; describes the mismatch, or returns None if equal."""
    try:
        plan = plan_number(fact)
        computed = compute(workspace, plan, fact["op"], fact["selector"], fact["fmt"])
        expected = dataclasses.asdict(computed) | {"inputs": list(computed.inputs)}
    except (
        ToolError,
        KeyError,
        IndexError,
        ValueError,
        TypeError,
        AttributeError,
    ) as error:
        return f"fact {fact.get('id')}: cannot be computed: {error}"
    for name, value in expected.items():
        if not _values_equal(fact.get(name), value):
            stored = fact.get(name)
            return f"fact {fact['id']}: {name} is {stored!r}, computed {value!r}"
    return None if set(fact) == set(expected) else f"fact {fact['id']}: other fields"


def _values_equal(a: object, b: object) -> bool:
    if type(a) is float and type(b) is float:
        return math.isclose(a, b, rel_tol=1e-9)  # NumPy and SciPy versions differ
    return type(a) is type(b) and a == b


NON_FINITE_TEXT = {"inf": "∞", "-inf": "−∞", "nan": "not known"}
"""Display text for the non-finite values of a verdict."""


def with_format(fact: Mapping[str, Any], fmt: str) -> Mapping[str, Any]:
    """Returns a fact with an author's format, such as ".2f", "abs" or "abs.1%"."""
    if not fmt:
        return fact
    value = fact["value"]
    spec = fmt.removeprefix("abs") or fact["fmt"].lstrip("+")
    if isinstance(value, str) or not re.fullmatch(r"\+?\.\d[feg%]", spec):
        raise ToolError(f"{fact['id']} cannot have the format {fmt!r}; try .2f or abs")
    return {**fact, "fmt": spec, "value": abs(value) if fmt[:3] == "abs" else value}


def format_fact(fact: Mapping[str, Any]) -> str:
    """Formats a fact's value for a paper, with a Unicode minus sign."""
    value = fact["value"]
    fmt = fact["fmt"]
    if fmt == "s":
        verbatim = fact["op"] != "verdict" or str(value) not in NON_FINITE_TEXT
        return str(value) if verbatim else NON_FINITE_TEXT[str(value)]
    if fmt == "p":
        return "<0.001" if value < 0.001 else f"{value:.3f}"
    return format(value, fmt).replace("-", "−")


SETTING_LABELS = {
    "data.corpus": "corpus",
    "model.layers": "layers",
    "model.width": "width",
    "steps": "steps",
    "batch": "batch size",
    "length": "sequence length",
    "optimizer.lr": "learning rate",
}
COMMON_SETTINGS = tuple(SETTING_LABELS)
"""Settings that a paper reports even if no arm varies them."""


def standard_specs(workspace: Workspace, plan: int) -> list[tuple[str, dict[str, Any]]]:
    """Returns (operation, selector) for each default fact of a plan."""
    body = preregistration.read_plan(workspace, plan)
    varied = varied_fields(body)
    statuses = analysis.run_statuses(workspace, body)
    plans = history.load_plans(workspace)

    specs = list(_plan_specs(body, varied))
    for arm, arm_statuses in statuses.items():
        specs += _arm_specs(body, arm, varied, done=arm_statuses.count("done"))
    for comparison in history.plan_verdicts(workspace, plans, plan):
        for part in (*_VERDICT_FIELDS, "boot_low", "boot_high"):
            specs.append(("verdict", {"comparison": comparison, "part": part}))
    if body["stage"] == "pilot":
        arms = [arm["name"] for arm in body["arms"]]
        for arm in arms:
            if arm != arms[0] and statuses[arm].count("done") > 1:
                specs.append(("spread", {"arms": [arm, arms[0]]}))
    for part in ("seconds", "cpu_seconds"):
        specs.append(("cost", {"part": part}))
    specs += history.fact_specs(workspace, plans, plan)
    specs += _result_specs(workspace, body)
    return specs


def _plan_specs(plan: StoredPlan, varied: list[str]) -> Iterator[Spec]:
    """Yields the default facts about a plan as a whole."""
    yield "question", {}
    for field in _STANDARD_PLAN_FIELDS:
        yield "plan", {"field": field}
    for field in ("power", "why"):
        if plan.get(field) is not None:
            yield "plan", {"field": field}
    for field in varied:
        yield "field", {"field": field}
    yield "runs", {}
    for status in STATUSES:
        yield "runs", {"status": status}


def _arm_specs(
    plan: StoredPlan, arm: str, varied: list[str], done: int
) -> Iterator[Spec]:
    """Yields the default facts about an arm that has `done` successful runs."""
    resolved = plan["resolved"][arm]
    yield "arm", {"arm": arm}
    yield "runs", {"arm": arm}
    for status in STATUSES:
        yield "runs", {"arm": arm, "status": status}
    if done > 1:
        yield "mean", {"arm": arm}
        yield "sd", {"arm": arm}
    if "change" in resolved:
        for part in PATCH_FIELDS:
            yield "change", {"arm": arm, "part": part}
    settings = arm_settings(plan, arm)
    for field in COMMON_SETTINGS:
        if field not in varied and settings.get(field) is not None:
            yield "setting", {"arm": arm, "field": field}
    for field in varied:
        yield "setting", {"arm": arm, "field": field}


def _result_specs(workspace: Workspace, plan: StoredPlan) -> Iterator[Spec]:
    """Yields the default facts about a plan's design, data and further metrics."""
    yield "design", {}
    yield from [("jump", {})] if caveats.list_jumps(workspace, plan) else []
    yield from (("data", {}), ("budget", {}))
    yield from (("budget", {"comparison": c["name"]}) for c in plan["comparisons"])
    yield from (("measured", {"arm": arm, "what": "steps"}) for arm in plan["runs"])
    yield from [("rows", {})] if plan.get("rows") else []
    yield from [("groups", {})] if analysis.count_groups(workspace, plan) else []
    yield from [("plan", {"field": "holdout"})] if plan.get("holdout") else []
    metrics = [{}, *({"metric": name} for name in other_metrics(workspace, plan))]
    for arm, of in itertools.product(plan["runs"], metrics):
        yield "mean", {"arm": arm, **of}
    for comparison in plan["comparisons"]:
        yield "contrast", {"comparison": comparison["name"]}
        weights = comparison["weights"]
        if sorted(weights.values()) == [-1, 1]:
            arms = sorted(weights, key=weights.__getitem__, reverse=True)
            yield "relative", {"arms": arms}


def _optional_specs(workspace: Workspace, plan: StoredPlan) -> Iterator[Spec]:
    """Yields the facts that are computed only if a paper names them."""
    names = [plan["metric"], *other_metrics(workspace, plan), "seconds"]
    metrics = [{}, *({"metric": name} for name in names)]
    reduced = [{"metric": name, "over": over} for name in names for over in _REDUCTIONS]
    for arm in plan["resolved"]:
        for of in (*metrics, *reduced):
            yield from ((op, {"arm": arm, **of}) for op in ("mean", "sd"))
            for op, other in itertools.product(
                ("difference", "relative"), plan["runs"]
            ):
                yield op, {"arms": [arm, other], **of}
        for of, seed in itertools.product(metrics, plan["seeds"]):
            yield "value", {"arm": arm, **of, "seed": seed}
        for field in arm_settings(plan, arm):
            yield "setting", {"arm": arm, "field": field}


def refresh_facts(
    workspace: Workspace, wanted: Iterable[str] = ()
) -> dict[str, dict[str, Any]]:
    """Returns the ledger as of now, with the default facts and the ids in `wanted`.

    Facts without data are left out. A failing script raises `ToolError`.
    """
    workspace = cache_workspace(workspace)
    plans = history.load_plans(workspace)
    wanted = set(wanted)
    stored = load_ledger(workspace)
    specs = [(plan_number(f), f["op"], f["selector"]) for f in stored.values()]
    for n, plan in plans.items():
        specs += [(n, *spec) for spec in standard_specs(workspace, n)]
        if any(name.startswith(f"p{n}.") for name in wanted - set(stored)):
            optional = _optional_specs(workspace, plan)
            specs += [(n, op, s) for op, s in optional if fact_id(n, op, **s) in wanted]
    for name in scripts.load_scripts(workspace):
        keys = run_script(workspace, name).values
        specs += [(1, "script", {"name": name, "key": key}) for key in keys]
    ledger = {}
    for name, spec in {fact_id(n, op, **s): (n, op, s) for n, op, s in specs}.items():
        with contextlib.suppress(ToolError):
            fact = dataclasses.asdict(compute(workspace, *spec))
            # An unchanged fact keeps the format that it was requested in.
            unchanged = name in stored and stored[name]["value"] == fact["value"]
            ledger[name] = fact | {"fmt": stored[name]["fmt"]} if unchanged else fact
    return ledger


def compute_standard_facts(workspace: Workspace, n: int) -> dict[str, dict[str, Any]]:
    """Returns the default facts of one plan that have data; no script is run."""
    ledger = {}
    for op, selector in standard_specs(workspace, n):
        with contextlib.suppress(ToolError):
            fact = compute(workspace, n, op, selector)
            ledger[fact.id] = dataclasses.asdict(fact)
    return ledger


def write_ledger(workspace: Workspace, ledger: Ledger) -> Ref:
    """Stores the facts, sorted by id."""
    return workspace.write_json(LEDGER, {"facts": [ledger[k] for k in sorted(ledger)]})


STATUSES = "done", "failed", "diverged", "timeout", "cancelled", "planned", "no metric"


def load_ledger(workspace: Workspace) -> dict[str, dict[str, Any]]:
    """Returns the workspace's facts by id."""
    return {fact["id"]: fact for fact in workspace.facts()}


@tool("idempotent")
def compute_facts(
    context: Context, plan: int | None = None, facts: list[dict[str, Any]] | None = None
) -> Result:
    """Computes facts from finished runs and stores them; `list_facts` shows them.

    Args:
        plan: a plan's number; default: all plans.
        facts: specific facts of `plan`, like the `selectors` of the tool `facts`, each
            with an optional "fmt" such as ".3f". Default: the standard set.
    """
    workspace = CachedWorkspace(context.workspace)
    registrations = preregistration.registration_events(context.events())
    if facts and plan is None:
        raise ToolError("which plan are these facts of?")
    computed: dict[str, Any] = {}
    for n in registrations if plan is None else (plan,):
        if not facts:
            computed |= compute_standard_facts(workspace, n)
        for f in facts or ():
            op = f.get("op", "")
            fact = compute(workspace, n, op, f.get("selector", {}), f.get("fmt"))
            computed[fact.id] = dataclasses.asdict(fact)
    ref = write_ledger(workspace, load_ledger(workspace) | computed)
    context.record("fact", plan=plan, count=len(computed), sha256=ref.sha256)
    value: dict[str, Any] = {"computed": len(computed)}
    if facts:
        value["facts"] = {k: format_fact(f) for k, f in computed.items()}
    return Result(value, rendered.withhold_hashes(context, [ref]))


@tool("pure")
def list_facts(context: Context, plan: int | None = None) -> dict[str, str]:
    """Returns the formatted values of all stored facts, by ID.

    Args:
        plan: a plan's number; default: all plans, which can be long.
    """
    entries = load_ledger(context.workspace)
    prefix = "" if plan is None else f"p{plan}."
    return {k: format_fact(f) for k, f in entries.items() if k.startswith(prefix)}


TOOLS = (compute_facts, list_facts)
