"""Stored results and summaries of the learning benchmarks."""

import json
import statistics
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jaxlab.errors import ConfigError
from jaxlab.system.files import write_text


def summarize(values: list[float]) -> dict[str, Any]:
    """Returns the mean, the sample standard deviation and the values."""
    return {
        "mean": round(statistics.fmean(values), 4),
        "sd": round(statistics.stdev(values), 4) if len(values) > 1 else None,
        "values": [round(value, 4) for value in values],
    }


def summarize_gain(values: list[float], baseline: list[float]) -> dict[str, Any]:
    """Summarizes paired differences, with a 95 % t interval if there are several."""
    from scipy import stats

    gain = summarize([x - y for x, y in zip(values, baseline, strict=True)])
    if (n := len(values)) > 1:
        half = float(stats.t.ppf(0.975, n - 1)) * gain["sd"] / n**0.5
        gain["interval"] = [round(gain["mean"] + x, 4) for x in (-half, half)]
    return gain


def cache_json(path: Path, compute: Callable[[], Any]) -> Any:
    """Returns the JSON at `path`, after computing and writing it if it is missing."""
    if not path.exists():
        write_text(path, json.dumps(compute()))
    return json.loads(path.read_text())


def open_results(folder: Path, settings: object) -> None:
    """Creates a folder of results; raises ConfigError if it has other settings."""
    folder.mkdir(parents=True, exist_ok=True)
    stored = cache_json(folder / "options.json", lambda: settings)
    if stored != json.loads(json.dumps(settings)):
        raise ConfigError(f"{folder} has runs with other options; give another --out")


def log(line: str) -> None:
    """Prints a progress line to stderr."""
    print(line, file=sys.stderr, flush=True)
