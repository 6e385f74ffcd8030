"""Judges each launch in a log on its own, since they may train different models."""

import itertools
from typing import NamedTuple

import numpy as np

from jaxlab.health.detectors.step_times.sentences import format_seconds
from jaxlab.health.detectors.step_times.times import StepTimes, slice_times
from jaxlab.health.offline.findings import MIN_RISE, MIN_ROWS, Located, locate_findings
from jaxlab.health.offline.ledger import Ledger
from jaxlab.health.offline.recurring import Stalls, find_stalls

FAST_START = 1.15  # ratio of the median epoch to the first ones, from which it is noted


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
        resolution = ledger.resolutions[number - 1]
        series, others = find_stalls(launch, resolution)
        all_series += [x._replace(positions=x.positions + steps.start) for x in series]
        all_others.append(others._replace(positions=others.positions + steps.start))
        if ledger.is_relative:  # the detectors' thresholds and costs are in seconds
            continue
        prefix = f"in launch {number}, " * (len(ledger.launches) > 1)
        located = locate_findings(launch, series, brief, resolution)
        has_rise = any(x.finding.kind in MIN_RISE for x in located)
        if ledger.unit == "epoch" and not has_rise:
            _note_fast_start(launch.seconds, prefix, ledger)
        for finding, start, end in located:
            finding = finding._replace(message=f"{prefix}{finding}")
            findings.append(Located(finding, steps.start + start, steps.start + end))
    other_stalls = Stalls(
        np.concatenate([x.positions for x in all_others]),
        np.concatenate([x.lost for x in all_others]),
    )
    all_series.sort(key=lambda stalls: -stalls.lost.sum())
    findings.sort(key=lambda entry: -entry.finding.seconds_lost)
    return Analysis(all_series, other_stalls, findings)


def _note_fast_start(seconds: np.ndarray, prefix: str, ledger: Ledger) -> None:
    """Notes a rise after the first epochs, which the detectors take for start-up."""
    first = float(np.median(seconds[:MIN_ROWS]))
    usual = float(np.median(seconds))
    if usual > FAST_START * first:
        lost = float(seconds.sum()) - first * len(seconds)
        ledger.notes.append(
            f"{prefix}epochs slow down from {format_seconds(first)} in the first "
            f"{MIN_ROWS} to a median of {format_seconds(usual)}, which adds "
            f"{format_seconds(lost)}; so few are no baseline for a finding"
        )
