"""Judges each launch in a log on its own, since they may train different models."""

import itertools
from typing import NamedTuple

import numpy as np

from jaxlab.health.detectors.step_times.times import StepTimes, slice_times
from jaxlab.health.offline.findings import Located, locate_findings
from jaxlab.health.offline.ledger import Ledger
from jaxlab.health.offline.recurring import Stalls, find_stalls


class Analysis(NamedTuple):
    """The stalls and findings of all launches, with positions in the whole log."""

    series: list[Stalls]
    other_stalls: Stalls
    findings: list[Located]


def slice_launches(times: StepTimes, ledger: Ledger) -> list[slice]:
    """Returns the positions of each launch's steps."""
    bounds = (*ledger.launches, len(times.steps))
    return [slice(start, end) for start, end in itertools.pairwise(bounds)]


def analyze_launches(times: StepTimes, ledger: Ledger, brief: bool) -> Analysis:
    """Returns the stalls and findings, the most costly first."""
    all_series = []
    all_others = []
    findings = []
    for number, steps in enumerate(slice_launches(times, ledger), 1):
        launch = slice_times(times, steps)
        series, others = find_stalls(launch, ledger.resolution)
        all_series += [x._replace(positions=x.positions + steps.start) for x in series]
        all_others.append(others._replace(positions=others.positions + steps.start))
        if ledger.is_relative:  # the detectors' thresholds and costs are in seconds
            continue
        for finding, start, end in locate_findings(
            launch, series, brief, ledger.resolution
        ):
            if len(ledger.launches) > 1:
                finding = finding._replace(message=f"in launch {number}, {finding}")
            findings.append(Located(finding, steps.start + start, steps.start + end))
    other_stalls = Stalls(
        np.concatenate([x.positions for x in all_others]),
        np.concatenate([x.lost for x in all_others]),
    )
    all_series.sort(key=lambda stalls: -stalls.lost.sum())
    findings.sort(key=lambda entry: -entry.finding.seconds_lost)
    return Analysis(all_series, other_stalls, findings)
