"""Text-based HLO helpers, and the measurement of hardware while a step is traced."""

import concurrent.futures
import dataclasses
import re

import jax
import numpy as np
from jax.experimental import multihost_utils

from jaxlab.overlap.analysis import cost_model, hlo
from jaxlab.overlap.analysis.cost_model import Hardware

GPU_BYTES = 80 * 2**30
"""The memory of the only GPU that was a target; see `aot.GPUS`."""


def instructions(text: str) -> dict[str, str]:
    """Maps each instruction's name to the rest of its line."""
    return dict(re.findall(r"^\s+(?:ROOT )?%?([\w.-]+) = (.*)$", text, re.M))


def makers(name: str, made: dict[str, str], frames: hlo.Stacks) -> list[str]:
    """Returns `hlo.source_functions` for the result of `instructions`."""
    parsed = {key: hlo.parse_instruction(key, line) for key, line in made.items()}
    return hlo.source_functions(name, parsed, frames)


def measure_outside_trace() -> Hardware:
    """Measures the hardware, even during tracing. All processes get one result."""
    # JAX's trace and mesh contexts are thread-local, so a new thread escapes them.
    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        return thread.submit(_measure_and_broadcast).result()


def _measure_and_broadcast() -> Hardware:
    hardware = cost_model.measure_hardware()
    if jax.process_count() == 1:
        return hardware
    # Processes that choose differently compile different programs, and hang.
    fields = dataclasses.asdict(hardware)
    types = {name: type(v) for name, v in fields.items() if isinstance(v, int | float)}
    values = {name: np.float32(fields[name]) for name in types}
    agreed = multihost_utils.broadcast_one_to_all(values)
    rates = {name: kind(agreed[name]) for name, kind in types.items()}
    return dataclasses.replace(hardware, **rates)
