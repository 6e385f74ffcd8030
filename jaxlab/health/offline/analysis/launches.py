"""Analyzes each launch in a log separately, since they may train different models.

A *launch* is a start of training from the first step, and not from a checkpoint.
"""

import numpy as np

from jaxlab.health.detectors.step_times.times import slice_times
from jaxlab.health.offline.analysis.findings import locate_findings
from jaxlab.health.offline.analysis.recurring import Stalls, find_stalls
from jaxlab.health.offline.analysis.summary import summarize_trace
from jaxlab.health.offline.records import Located, Report, Trace


def analyze_trace(trace: Trace) -> Report:
    """Returns the summary and the findings, with positions in the whole log."""
    all_series = []
    all_others = []
    findings = []
    for index, steps in enumerate(trace.slice_launches()):
        launch = slice_times(trace.times, steps)
        resolution = trace.launches[index].resolution
        series, others = find_stalls(launch, resolution)
        all_series += [x._replace(positions=x.positions + steps.start) for x in series]
        all_others.append(others._replace(positions=others.positions + steps.start))
        if trace.is_relative:  # the detectors' thresholds and costs are in seconds
            continue
        prefix = f"in launch {index + 1}, " if len(trace.launches) > 1 else ""
        located = locate_findings(launch, series, trace.is_profile, resolution)
        for finding, start, end in located:
            finding = finding._replace(message=f"{prefix}{finding}")
            findings.append(Located(finding, steps.start + start, steps.start + end))
    other_stalls = Stalls(
        np.concatenate([x.positions for x in all_others]),
        np.concatenate([x.lost for x in all_others]),
    )
    all_series.sort(key=lambda stalls: -stalls.lost.sum())
    findings.sort(key=lambda entry: -entry.finding.seconds_lost)
    return Report(summarize_trace(trace, all_series, other_stalls), tuple(findings))
