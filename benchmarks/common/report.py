"""Prints a benchmark's results as JSON, with the machine and the package versions."""

import contextlib
import json
import os
import platform
from collections.abc import Mapping
from importlib import metadata
from typing import Any

from benchmarks.common.machine import cpu_model


def describe_machine() -> dict[str, Any]:
    """Returns the CPU, the operating system and the load averages."""
    return {
        "cpu": cpu_model(),
        "cores": os.cpu_count(),
        "system": platform.platform(),
        "load": [round(x, 2) for x in os.getloadavg()],
    }


def print_report(results: Mapping[str, Any], *packages: str) -> None:
    """Prints one JSON object: `machine`, `versions` and the results' own keys.

    `versions` covers Python, jax, NumPy and those of `packages` that are installed.
    """
    versions = {"python": platform.python_version()}
    for name in ("jax", "numpy", *packages):
        with contextlib.suppress(metadata.PackageNotFoundError):
            versions[name] = metadata.version(name)
    report = {"machine": describe_machine(), "versions": versions, **results}
    print(json.dumps(report, indent=1, default=list), flush=True)
