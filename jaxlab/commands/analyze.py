"""Finds where a finished or running job has lost time.

jaxlab analyze runs/gpt_tiny
jaxlab analyze train.log --plot steps.png
jaxlab analyze steps.csv --json
jaxlab analyze profiles/ --heatmap ranks.png
"""

import dataclasses
import json
import sys
from typing import Annotated, Literal

import tyro

from jaxlab.system.flags import parse_options, program_name

JSON_FIELDS = ("kind", "ranks", "first_step", "last_step", "seconds_lost", "message")


@dataclasses.dataclass(frozen=True)
class Analyze:
    """Prints a run's stragglers, stalls, slowdowns and loss spikes, by time lost."""

    path: Annotated[str, tyro.conf.Positional, tyro.conf.arg(metavar="PATH")]
    """a run folder, a monitor's log folder, an XLA profile (.xplane.pb or its folder),
    TensorBoard event files, a CSV or JSON Lines file with steps and times, or a
    trainer's text log; local or in a bucket
    """
    json: bool = False
    """print the findings and the summary as JSON"""
    heatmap: str | None = None
    """draw each rank's time by step into this .png, .svg or .pdf file"""
    pattern: str | None = None
    """for a text log that is not read without it: a regular expression with the named
    group step or epoch and, unless the lines have time stamps, step_seconds or
    step_ms"""
    plot: str | None = None
    """draw the step times, the loss and the findings into this .png, .svg or .pdf
    file"""
    durations: Literal["sample", "mean", "total"] | None = None
    """what a duration is if only every Nth step is logged: that step's own, or the
    mean or total of the N; None: decide by the log's format and its clock"""


def main(arguments: list[str]) -> None:
    """Analyzes the step times that the command line names."""
    options = parse_options(Analyze, arguments, program_name("analyze"))
    from jaxlab.health.detectors.step_times.sentences import format_seconds
    from jaxlab.health.offline.account import format_account, make_account
    from jaxlab.health.offline.figures import make_figure
    from jaxlab.health.offline.heat_map import save_heat_map
    from jaxlab.health.offline.launches import analyze_launches
    from jaxlab.health.offline.plot import save_plot
    from jaxlab.health.offline.sources import load_trace

    for flag, file in (("--heatmap", options.heatmap), ("--plot", options.plot)):
        if file is not None:
            make_figure(flag, file)  # fails before a long log is read
    times, ledger, is_profile = load_trace(
        options.path, options.pattern, options.durations
    )
    series, other_stalls, located = analyze_launches(times, ledger, is_profile)
    account = make_account(times, ledger, series, other_stalls)
    findings = [entry.finding for entry in located]
    for note in ledger.notes:
        print(f"note: {note}", file=sys.stderr)
    if options.heatmap is not None:
        save_heat_map(times, findings, options.heatmap)
    if options.plot is not None:
        save_plot(times, located, options.plot, ledger.is_relative)
    if options.json:
        rounded = [x._replace(seconds_lost=round(x.seconds_lost, 6)) for x in findings]
        rows = [{name: getattr(x, name) for name in JSON_FIELDS} for x in rounded]
        print(json.dumps({"findings": rows, "summary": account}))
        return
    print(format_account(account))
    for number, finding in enumerate(findings, 1):
        print(f"{number}. {finding.kind}: {finding}")
    if len(findings) > 1:
        lost = sum(finding.seconds_lost for finding in findings)
        print(f"together, the findings cost {format_seconds(lost)}")
    if ledger.is_relative:
        print("findings need times in seconds, which the log lacks")
    elif not findings:
        print("no findings")
    for file in filter(None, (options.heatmap, options.plot)):
        print(f"wrote {file}")
