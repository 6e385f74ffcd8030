"""Finds where a finished or running job has lost time.

jaxlab analyze runs/gpt_tiny
jaxlab analyze train.log --plot steps.png
jaxlab analyze steps.csv --json
jaxlab analyze profiles/ --heatmap ranks.png
"""

import dataclasses
import sys
from typing import Annotated, Literal

import tyro

from jaxlab.system.flags import parse_options, program_name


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
    """draw each rank's lag behind the others into this .png, .svg or .pdf file"""
    pattern: str | None = None
    """for the text log of an unknown trainer: a regular expression with the named
    group step or epoch and, unless the lines have time stamps, step_seconds or step_ms;
    optionally loss"""
    plot: str | None = None
    """draw the step times, the loss and the findings into this .png, .svg or .pdf
    file"""
    durations: Literal["sample", "mean", "total"] | None = None
    """what a duration is if only every Nth step is logged: that step's own, or the
    mean or total of the N; None: decide by the log's format and its clock"""


def main(arguments: list[str]) -> None:
    """Analyzes the step times that the command line names."""
    options = parse_options(Analyze, arguments, program_name("analyze"))
    from jaxlab.health.offline.analysis.launches import analyze_trace
    from jaxlab.health.offline.drawing.plot import make_figure, save_heat_map, save_plot
    from jaxlab.health.offline.drawing.text import format_json, format_text
    from jaxlab.health.offline.reading.sources import load_trace

    for flag, file in (("--heatmap", options.heatmap), ("--plot", options.plot)):
        if file is not None:
            make_figure(flag, file)  # fails before a long log is read
    trace = load_trace(options.path, options.pattern, options.durations)
    report = analyze_trace(trace)
    for note in report.summary.notes:
        print(f"note: {note}", file=sys.stderr)
    if options.heatmap is not None:
        save_heat_map(trace, report.findings, options.heatmap)
    if options.plot is not None:
        save_plot(trace, report.findings, options.plot)
    if options.json:
        print(format_json(report))
        return
    print(format_text(report))
    for file in filter(None, (options.heatmap, options.plot)):
        print(f"wrote {file}")
