"""Formats a report as text or as JSON."""

import dataclasses
import json
from collections.abc import Mapping

from jaxlab.health.offline.records import LineCounts, Report, Summary
from jaxlab.system.durations import format_seconds

JSON_FIELDS = ("kind", "ranks", "first_step", "last_step", "seconds_lost", "message")


def format_json(report: Report) -> str:
    """Formats the findings and the summary as one JSON object."""
    findings = []
    for finding, _, _ in report.findings:
        rounded = finding._replace(seconds_lost=round(finding.seconds_lost, 6))
        findings.append({name: getattr(rounded, name) for name in JSON_FIELDS})
    summary = dataclasses.asdict(report.summary)
    return json.dumps({"findings": findings, "summary": summary})


def format_text(report: Report) -> str:
    """Formats the summary, and the numbered findings below it."""
    findings = [entry.finding for entry in report.findings]
    lines = [_format_summary(report.summary)]
    for number, finding in enumerate(findings, 1):
        lines.append(f"{number}. {finding.kind}: {finding}")
    if len(findings) > 1:
        lost = sum(finding.seconds_lost for finding in findings)
        lines.append(f"together, the findings cost {format_seconds(lost)}")
    if report.summary.relative:
        lines.append("findings need times in seconds, which the log lacks")
    elif not findings:
        lines.append("no findings")
    return "\n".join(lines)


def _format_summary(summary: Summary) -> str:
    """Formats a run's totals, one subject a line."""
    total = summary.seconds

    def format_time(value: float) -> str:
        if summary.relative:
            return f"{value:,.1f} median steps"
        return format_seconds(value)

    def format_cost(seconds: float) -> str:
        return f"{format_time(seconds)} ({100 * seconds / max(total, 1e-9):.0f} %)"

    ranks = f" on {summary.ranks} ranks" if summary.ranks > 1 else ""
    lines = [
        f"{_format_count(summary.steps, summary.unit)}{ranks} in "
        f"{format_time(total)}, median {format_time(summary.median_seconds)}",
        _format_causes(summary.seconds_by_cause, total),
        _format_lines(summary.lines),
    ]
    if summary.relative:
        lines[0] = f"{_format_count(summary.steps, summary.unit)}, without seconds"
    if summary.launches > 1:
        lines.append(f"launches: {summary.launches:,}, each judged on its own")
    if summary.epochs:
        lines.append(f"epochs: {summary.epochs:,}")
    if summary.repeated_steps:
        repeated = _format_count(summary.repeated_steps, summary.unit)
        cost = format_cost(summary.repeated_seconds)
        lines.append(f"restarts: {summary.restarts:,}, undoing {repeated}: {cost}")
    lines.append(f"above the median: {format_cost(summary.seconds_above_median)}")
    for stalls in summary.recurring_stalls:
        length = format_time(stalls.seconds / stalls.count)
        lines.append(
            f"recurring stalls: {stalls.count:,} of {length}, every "
            f"{stalls.period:,} steps from step {stalls.first_step:,} to "
            f"{stalls.last_step:,}: {format_cost(stalls.seconds)}"
        )
    if not summary.recurring_stalls:
        lines.append("recurring stalls: none")
    if stalls := summary.other_stalls:
        lines.append(
            f"other stalls: {stalls.count:,}, the longest "
            f"{format_time(stalls.longest_seconds)} at step "
            f"{stalls.longest_step:,}: {format_cost(stalls.seconds)}"
        )
    lines.append(_format_losses(summary))
    return "\n".join(filter(None, lines))


def _format_count(count: int, noun: str) -> str:
    if count != 1:
        noun += "s"
    return f"{count:,} {noun}"


def _format_causes(spent: Mapping[str, float], total: float) -> str:
    whole = max(total, sum(spent.values()), 1e-9)
    percent = {name: 100 * seconds / whole for name, seconds in spent.items()}
    names = sorted(percent, key=lambda name: -percent[name])
    parts = [f"{name} {percent[name]:.0f} %" for name in names if percent[name] >= 0.5]
    if not parts:
        return ""
    return f"time by cause: {', '.join(parts)}"


def _format_lines(lines: LineCounts | None) -> str:
    if lines is None:
        return ""
    unit = lines.unit
    text = f"{unit}s: {lines.read:,} read, {lines.skipped:,} skipped"
    for entry in lines.reasons:
        text += f"\n  {entry.count:,} {entry.reason}"
        text += f", from {unit} {entry.first:,}"
    return text


def _format_losses(summary: Summary) -> str:
    if (step := summary.first_nonfinite_loss_step) is not None:
        return f"loss: first NaN or infinite at step {step:,}"
    if not summary.losses:
        return "loss: none was read"
    return f"loss: {_format_count(summary.losses, 'value')}, all finite"
