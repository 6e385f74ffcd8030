"""Learns a job's usual step time, from which its hang timeouts follow."""

import numpy as np

from jaxlab.health.types import Baseline, DetectConfig, Diagnosis, Window, nanmedian

NUM_STEPS = 128
"""Number of latest steps whose median is the usual step time."""


def init_baseline(cfg: DetectConfig = DetectConfig()) -> Baseline:  # noqa: B008
    """Returns an empty baseline."""
    return Baseline(cfg)


def update_baseline(
    baseline: Baseline, window: Window, diagnosis: Diagnosis | None = None
) -> Baseline:
    """Adds a window's steps, unless its `diagnosis` blames ranks or links for them."""
    if diagnosis is not None and (diagnosis.ranks or diagnosis.links):
        return baseline
    history = np.append(baseline.history, window.step)[-NUM_STEPS:]
    return baseline._replace(step=float(nanmedian(history, axis=0)), history=history)
