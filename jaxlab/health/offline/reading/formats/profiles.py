"""Turns XLA profiles into step times, with one rank per device."""

from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from jaxlab.errors import UserError
from jaxlab.health.detectors.step_times.times import StepTimes
from jaxlab.health.measurement.profiler import Execution, read_executions
from jaxlab.health.offline.records import Trace
from jaxlab.storage import AnyPath


def read_profiles(files: Sequence[AnyPath]) -> Trace:
    """Returns the steps of the repeated program that takes the most time.

    A step lasts from the end of one execution to the end of the next. Each file is one
    host's profile; their devices are numbered in the order of the files.

    Raises:
        UserError: a file is no profile, or no program ran twice.
    """
    programs: dict[str, list[list[Execution]]] = {}
    for file in files:
        for name, by_device in read_executions(_parse_profile(file)).items():
            programs.setdefault(name, []).extend(
                by_device[i] for i in sorted(by_device)
            )
    busy = {
        name: sum(run.busy for runs in devices for run in runs)
        for name, devices in programs.items()
        if min(map(len, devices)) > 1
    }
    if not busy:
        raise UserError(
            f"no XLA program ran twice in {files[0]}; profile several steps"
        )
    name = max(busy, key=busy.__getitem__)
    count = min(map(len, programs[name]))
    rows = [
        [(x.end, x.busy, sum(x.seconds.values()) + x.barrier) for x in runs[-count:]]
        for runs in programs[name]
    ]
    end_tn, busy_tn, peers_tn = np.array(rows).transpose(2, 1, 0)
    step_tn = np.diff(end_tn, axis=0)
    busy_tn = np.minimum(busy_tn[1:], step_tn)
    peers_tn = np.minimum(peers_tn[1:], busy_tn)
    causes = {
        "device": busy_tn - peers_tn,
        "peers": peers_tn,
        "host": step_tn - busy_tn,
    }
    # Without collectives, an idle device may as well be waiting for another.
    own_tn = step_tn - peers_tn if peers_tn.any() else busy_tn
    times = StepTimes(np.arange(1, count), np.median(step_tn, axis=1), own_tn, causes)
    note = f"the steps are the intervals between {count} executions of {name}"
    return Trace(times, notes=(note,), is_profile=True)


def _parse_profile(file: AnyPath) -> Any:
    content = file.read_bytes()
    try:
        return jax.profiler.ProfileData.from_serialized_xspace(content)
    except RuntimeError, ValueError:
        raise UserError(f"{file} is no XLA profile, or is truncated") from None
