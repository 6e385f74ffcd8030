"""Describes the machine, and summarizes repeated measurements."""

import contextlib
import platform
import statistics
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import ArrayLike


def cpu_model() -> str:
    """Returns the CPU's model name, if the system reports one."""
    with contextlib.suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text().splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.processor() or platform.machine()


def median_and_range(values: list[float]) -> dict[str, float]:
    """Returns the median, minimum and maximum, to four significant digits."""
    stats = {
        "median": statistics.median(values),
        "min": min(values),
        "max": max(values),
    }
    return {name: float(f"{value:.4g}") for name, value in stats.items()}


def bootstrap_interval(
    values: ArrayLike, statistic: Callable[..., Any] = np.mean
) -> tuple[float, float]:
    """Returns a 95 % bootstrap interval of a NumPy reduction over a list of values."""
    resamples = np.random.default_rng(0).choice(values, (10_000, np.size(values)))
    low, high = np.quantile(statistic(resamples, axis=1), (0.025, 0.975))
    return float(low), float(high)
