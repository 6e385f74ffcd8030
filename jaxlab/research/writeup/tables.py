"""Table and figure blocks for the templates: settings, results and tests."""

from typing import Any

from jaxlab.research.statistics import analysis
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.writeup import facts, figures
from jaxlab.research.writeup.facts import Ledger

Block = dict[str, Any]
MAX_SETTING_COLUMNS = 3
STATUS_TITLES = {
    "done": "completed",
    "failed": "failed",
    "diverged": "diverged",
    "timeout": "timed out",
    "cancelled": "cancelled",
    "no metric": "no metric",
    "planned": "not needed",
}
"""Column title of each run status, in column order."""


def setting_cell(ledger: Ledger, n: int, arm: str, field: str) -> str:
    """Returns the table cell for an arm's value of a config field."""
    key = facts.fact_id(n, "setting", arm=arm, field=field)
    return f"{{fact:{key}}}" if key in ledger else "no such setting"


def partition_fields(
    plan: StoredPlan, n: int, ledger: Ledger
) -> tuple[dict[str, str], dict[str, str]]:
    """Returns the fields that differ between arms and the shared ones, with labels."""
    arms = [arm["name"] for arm in plan["arms"]]
    varied = facts.varied_fields(plan)
    labels = {}
    for field in facts.COMMON_SETTINGS:
        if field not in varied and f"p{n}.setting.{arms[0]}.{field}" in ledger:
            labels[field] = field
    for field in varied:
        # Its name may contain digits, which a paper can state only as a fact.
        labels[field] = f"{{fact:{facts.fact_id(n, 'field', field=field)}}}"
    for field, label in labels.items():
        labels[field] = facts.SETTING_LABELS.get(label, label)

    per_arm = {}
    shared = {}
    for field, label in labels.items():
        ids = [facts.fact_id(n, "setting", arm=arm, field=field) for arm in arms]
        values = {ledger.get(id, {}).get("value") for id in ids}
        if len(values) == 1 and None not in values:
            shared[field] = label
        else:
            per_arm[field] = label
    return per_arm, shared


def settings_table(plan: StoredPlan, n: int, ledger: Ledger) -> list[Block]:
    """Returns a table of per-arm settings if they do not fit in the results table."""
    per_arm, _ = partition_fields(plan, n, ledger)
    if len(per_arm) <= MAX_SETTING_COLUMNS:
        return []
    arms = [a["name"] for a in plan["arms"]]
    return [
        {
            "table": f"settings-p{n}",
            "caption": "Settings that differ between the arms.",
            "header": ["setting", *(f"{{fact:p{n}.arm.{a}}}" for a in arms)],
            "rows": [
                [name, *(setting_cell(ledger, n, a, field) for a in arms)]
                for field, name in per_arm.items()
            ],
        }
    ]


def results_blocks(
    workspace: Workspace, plan: StoredPlan, n: int, ledger: Ledger
) -> list[Block]:
    """Returns the results table, the table of tests, and the figures."""
    per_arm, _ = partition_fields(plan, n, ledger)
    per_arm = per_arm if len(per_arm) <= MAX_SETTING_COLUMNS else {}
    rows = []
    for arm in (a["name"] for a in plan["arms"]):
        cells = [f"{{fact:p{n}.arm.{arm}}}"]
        cells += [setting_cell(ledger, n, arm, field) for field in per_arm]
        for op in ("mean", "sd"):
            key = f"p{n}.{op}.{arm}"
            cells.append(f"{{fact:{key}}}" if key in ledger else "not known")
        rows.append([*cells, f"{{fact:p{n}.runs.{arm}.done}}"])
    blocks: list[Block] = [
        {
            "table": f"arms-p{n}",
            "caption": f"Final {{fact:p{n}.plan.metric}} of runs that completed.",
            "header": ["arm", *per_arm.values(), "mean", "standard deviation", "runs"],
            "rows": rows,
        }
    ]
    if verdicts := analysis.compute_verdicts(workspace, plan):
        blocks.append(_tests_table(list(verdicts), n, ledger))
    axis = figures.select_axis(workspace, plan)
    captions = {
        "curves": f"{{fact:p{n}.plan.metric}} by {axis}: mean (line) and range (band) "
        "over seeds.",
        "arms": f"Final {{fact:p{n}.plan.metric}} of every run; bars are means.",
        "sweep": f"Final {{fact:p{n}.plan.metric}} of every run against the swept "
        "setting; the line joins the means.",
        "effects": "Estimated effects with their confidence intervals.",
    }
    if workspace.exists(f"figures/sweep-p{n}.svg"):
        del captions["arms"]  # the same points
    if len(verdicts) < 2:
        del captions["effects"]  # it would be a single dot
    # With a scorer, the metric is logged once, and only the training has a curve.
    for name in figures.select_available(workspace, [f"curves-p{n}-training_loss"]):
        caption = "The loss during training: mean (line) and range (band) over seeds."
        blocks.append({"figure": name, "caption": caption})
    for kind, caption in captions.items():
        if workspace.exists(f"figures/{kind}-p{n}.svg"):
            blocks.append({"figure": f"{kind}-p{n}", "caption": caption})
    return blocks


def _tests_table(names: list[str], n: int, ledger: Ledger) -> Block:
    rows = []
    for name in names:
        f = f"{{fact:p{n}.verdict.{name}."
        a, versus, b = name.partition("_vs_")
        pair = f"{{fact:p{n}.arm.{a}}} − {{fact:p{n}.arm.{b}}}" if versus else "slope"
        if f"p{n}.contrast.{name}" in ledger and not facts.is_try(ledger, n, a):
            pair = f"{{fact:p{n}.contrast.{name}}}"
        cells = [pair, f"{f}mean}}", f"{f}low}} to {f}high}}", f"{f}level}}"]
        cells += [f"{f}n}}", f"{f}p}}", f"{f}p_adjusted}}"]
        rows.append(cells)
    header = [
        "comparison",
        "mean",
        "interval",
        "confidence level",
        "pairs",
        "p",
        "adjusted p",
    ]
    return {
        "table": f"tests-p{n}",
        "caption": "The estimate of each comparison, with its confidence interval and "
        "its p-value before and after adjustment for multiple testing.",
        "header": header,
        "rows": rows,
    }
