"""Finds where a finished or running job has lost time.

jaxlab analyze runs/gpt_tiny
jaxlab analyze steps.csv --json
jaxlab analyze profiles/ --heatmap ranks.png
"""

import dataclasses
import json
import sys
from typing import TYPE_CHECKING, Annotated

import tyro

from jaxlab.system.flags import parse_options, program_name

if TYPE_CHECKING:
    from jaxlab.health.detectors.step_times.times import StepTimes

JSON_FIELDS = ("kind", "ranks", "first_step", "last_step", "seconds_lost")


@dataclasses.dataclass(frozen=True)
class Analyze:
    """Prints a run's stragglers, stalls, slowdowns and loss spikes, by time lost."""

    path: Annotated[str, tyro.conf.Positional, tyro.conf.arg(metavar="PATH")]
    """a run folder, a monitor's log folder, an XLA profile (.xplane.pb or its folder),
    TensorBoard event files, a CSV or JSON Lines file with steps and times, or the text
    log of MaxText, Megatron or torchtitan; local or in a bucket
    """
    json: bool = False
    """print the findings as JSON"""
    heatmap: str | None = None
    """draw each rank's time by step into this .png, .svg or .pdf file"""
    pattern: str | None = None
    """for other text logs: a regular expression with the named group step and, unless
    the lines have time stamps, step_seconds or step_ms"""


def main(arguments: list[str]) -> None:
    """Analyzes the step times that the command line names."""
    options = parse_options(Analyze, arguments, program_name("analyze"))
    from jaxlab.health.detectors.step_times.anomalies import find_anomalies
    from jaxlab.health.offline.sources import load_trace

    trace = load_trace(options.path, options.pattern)
    findings = find_anomalies(trace.times, brief=trace.is_profile)
    for note in trace.notes:
        print(f"note: {note}", file=sys.stderr)
    if options.heatmap is not None:
        from jaxlab.health.offline.heat_map import save_heat_map

        save_heat_map(trace.times, findings, options.heatmap)
    if options.json:
        rounded = [x._replace(seconds_lost=round(x.seconds_lost, 6)) for x in findings]
        rows = [{name: getattr(x, name) for name in JSON_FIELDS} for x in rounded]
        print(json.dumps({"findings": rows}))
        return
    print(_format_summary(trace.times))
    for number, finding in enumerate(findings, 1):
        print(f"{number}. {finding.kind}: {finding}")
    if not findings:
        print("no findings")
    if options.heatmap is not None:
        print(f"wrote {options.heatmap}")


def _format_summary(times: "StepTimes") -> str:
    """Formats the run's size, and the mean rank's time by cause."""
    import numpy as np

    from jaxlab.health.detectors.step_times.sentences import format_seconds

    total = float(np.nansum(times.seconds))
    n = len(times.rank_ids)
    median = format_seconds(float(np.nanmedian(times.seconds)))
    ranks = f" on {n} ranks" * (n > 1)
    text = (
        f"{len(times.steps):,} steps{ranks} in {format_seconds(total)}, median {median}"
    )
    spent = {k: float(np.nansum(x)) / n for k, x in (times.causes or {}).items()}
    percent = {k: 100 * x / max(total, sum(spent.values())) for k, x in spent.items()}
    names = sorted(percent, key=lambda name: -percent[name])
    parts = [f"{name} {percent[name]:.0f} %" for name in names if percent[name] >= 0.5]
    return text + f"\ntime by cause: {', '.join(parts)}" * bool(parts)
