"""Accounts for a run's lines, time and loss, whatever the detectors' thresholds."""

from typing import Any

import numpy as np

from jaxlab.health.detectors.step_times.sentences import format_seconds
from jaxlab.health.detectors.step_times.times import StepTimes
from jaxlab.health.offline.launches import slice_launches
from jaxlab.health.offline.ledger import Ledger
from jaxlab.health.offline.recurring import Stalls

Account = dict[str, Any]
"""The `summary` of `jaxlab analyze --json`; see docs/reference/analyze.md."""


def make_account(
    times: StepTimes, ledger: Ledger, series: list[Stalls], others: Stalls
) -> Account:
    """Returns the totals of a run with these recurring and other stalls."""
    seconds_t = np.where(np.isfinite(times.seconds), times.seconds, 0.0)
    launches = slice_launches(times, ledger)
    above = sum(_sum_above_median(seconds_t[steps]) for steps in launches)
    ranks = max(len(times.rank_ids), 1)
    causes = {k: float(np.nansum(x)) / ranks for k, x in (times.causes or {}).items()}
    is_repeated_t = np.concatenate([_find_repeated(times.steps[x]) for x in launches])
    return {
        "unit": ledger.unit,
        "steps": len(times.steps),
        "ranks": ranks,
        "seconds": float(seconds_t.sum()),
        "median_seconds": _find_median(seconds_t),
        "seconds_above_median": above,
        "seconds_by_cause": causes,
        "lines": _count_lines(ledger),
        "epochs": ledger.epochs,
        "restarts": int(np.count_nonzero(np.diff(times.steps) <= 0)),
        "launches": len(launches),
        "relative": ledger.is_relative,
        "repeated_steps": int(is_repeated_t.sum()),
        "repeated_seconds": float(seconds_t[is_repeated_t].sum()),
        "recurring_stalls": [_sum_stalls(stalls, times) for stalls in series],
        "other_stalls": _sum_stalls(others, times) if len(others.lost) else None,
        **_count_losses(times, ledger),
        "notes": list(ledger.notes),
    }


def _find_median(seconds_t: np.ndarray) -> float:
    return float(np.median(seconds_t[seconds_t > 0])) if seconds_t.any() else 0.0


def _sum_above_median(seconds_t: np.ndarray) -> float:
    return float((seconds_t - _find_median(seconds_t)).clip(0).sum())


def _find_repeated(steps_t: np.ndarray) -> np.ndarray:
    """Returns a mask of the steps that a later one of no higher number has undone."""
    lowest_later_t = np.minimum.accumulate(steps_t[:0:-1])[::-1]
    return np.append(steps_t[:-1] >= lowest_later_t, False)


def _count_lines(ledger: Ledger) -> dict[str, Any] | None:
    if ledger.total is None:
        return None
    skipped = sum(entry.lines for entry in ledger.skipped.values())
    entries = sorted(ledger.skipped.items(), key=lambda item: -item[1].lines)
    return {
        "unit": ledger.noun,
        "read": ledger.total - skipped,
        "skipped": skipped,
        "reasons": [
            {"reason": reason, "count": entry.lines, "first": entry.first}
            for reason, entry in entries
        ],
    }


def _sum_stalls(stalls: Stalls, times: StepTimes) -> dict[str, Any]:
    longest = stalls.lost.argmax()
    return {
        "period": stalls.period,
        "count": stalls.bursts,
        "seconds": float(stalls.lost.sum()),
        "first_step": int(times.steps[stalls.positions[0]]),
        "last_step": int(times.steps[stalls.positions[-1]]),
        "longest_seconds": float(stalls.lost[longest]),
        "longest_step": int(times.steps[stalls.positions[longest]]),
    }


def _count_losses(times: StepTimes, ledger: Ledger) -> Account:
    loss_t = np.zeros(0) if times.loss is None else times.loss
    is_infinite_t = np.isinf(loss_t)
    first = ledger.first_nonfinite
    if first is None and is_infinite_t.any():
        first = int(times.steps[is_infinite_t.argmax()])
    return {
        "losses": ledger.losses or int(np.count_nonzero(~np.isnan(loss_t))),
        "first_nonfinite_loss_step": first,
    }


def format_account(account: Account) -> str:
    """Formats a run's totals, one subject a line."""
    total = account["seconds"]

    def format_time(value: float) -> str:
        if account["relative"]:
            return f"{value:,.1f} median steps"
        return format_seconds(value)

    def format_cost(seconds: float) -> str:
        return f"{format_time(seconds)} ({100 * seconds / max(total, 1e-9):.0f} %)"

    ranks = f" on {account['ranks']} ranks" * (account["ranks"] > 1)
    lines = [
        f"{_format_count(account['steps'], account['unit'])}{ranks} in "
        f"{format_time(total)}, median {format_time(account['median_seconds'])}",
        _format_causes(account["seconds_by_cause"], total),
        _format_lines(account["lines"]),
    ]
    if account["relative"]:
        lines[0] = (
            f"{_format_count(account['steps'], account['unit'])}, without seconds"
        )
    if account["launches"] > 1:
        lines.append(f"launches: {account['launches']:,}, each judged on its own")
    if account["epochs"]:
        lines.append(f"epochs: {account['epochs']:,}")
    if account["repeated_steps"]:
        repeated = _format_count(account["repeated_steps"], account["unit"])
        cost = format_cost(account["repeated_seconds"])
        lines.append(f"restarts: {account['restarts']:,}, undoing {repeated}: {cost}")
    lines.append(f"above the median: {format_cost(account['seconds_above_median'])}")
    for stalls in account["recurring_stalls"]:
        length = format_time(stalls["seconds"] / stalls["count"])
        lines.append(
            f"recurring stalls: {stalls['count']:,} of {length}, every "
            f"{stalls['period']:,} steps from step {stalls['first_step']:,} to "
            f"{stalls['last_step']:,}: {format_cost(stalls['seconds'])}"
        )
    if not account["recurring_stalls"]:
        lines.append("recurring stalls: none")
    if stalls := account["other_stalls"]:
        lines.append(
            f"other stalls: {stalls['count']:,}, the longest "
            f"{format_time(stalls['longest_seconds'])} at step "
            f"{stalls['longest_step']:,}: {format_cost(stalls['seconds'])}"
        )
    lines.append(_format_losses(account))
    return "\n".join(filter(None, lines))


def _format_count(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'s' * (count != 1)}"


def _format_causes(spent: dict[str, float], total: float) -> str:
    whole = max(total, sum(spent.values()), 1e-9)
    percent = {name: 100 * seconds / whole for name, seconds in spent.items()}
    names = sorted(percent, key=lambda name: -percent[name])
    parts = [f"{name} {percent[name]:.0f} %" for name in names if percent[name] >= 0.5]
    return f"time by cause: {', '.join(parts)}" * bool(parts)


def _format_lines(lines: dict[str, Any] | None) -> str:
    if lines is None:
        return ""
    unit = lines["unit"]
    text = f"{unit}s: {lines['read']:,} read, {lines['skipped']:,} skipped"
    for entry in lines["reasons"]:
        text += f"\n  {entry['count']:,} {entry['reason']}"
        text += f", from {unit} {entry['first']:,}"
    return text


def _format_losses(account: Account) -> str:
    if (step := account["first_nonfinite_loss_step"]) is not None:
        return f"loss: first NaN or infinite at step {step:,}"
    if not account["losses"]:
        return "loss: none was read"
    return f"loss: {_format_count(account['losses'], 'value')}, all finite"
