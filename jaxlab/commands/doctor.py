"""Checks a cluster for slow devices and slow or dead links, before a job starts.

jaxlab doctor
srun jaxlab doctor --json
jaxlab doctor --distributed.coordinator 10.0.0.1:1234 --distributed.processes 2 \
    --distributed.index 0
"""

import contextlib
import dataclasses
import json
import os
import socket
import sys
import threading
from collections.abc import Iterator
from typing import Any

from jaxlab.errors import ConfigError, UserError
from jaxlab.parallel.mesh_config import Distributed, MeshShape
from jaxlab.system.flags import parse_options, program_name


@dataclasses.dataclass(frozen=True)
class Doctor:
    """Measures matmul rates and links, and exits with code 1 if any is an outlier.

    Start it on every host, as you would start `jaxlab train`.
    """

    json: bool = False
    """print the report as JSON, with all measurements"""
    min_rate: float | None = None
    """a device is an outlier below this fraction of the median matmul rate of its kind;
    None: 0.85, or 0.5 on CPU"""
    payload_kib: int | None = None
    """KiB that a link is timed with; None: 65536, or 256 on CPU"""
    group: int = 32
    """time all links within groups of this many consecutive ranks, and one link between
    any two groups"""
    timeout: float = 240.0
    """seconds that each stage may take, including the wait for all processes to join"""
    distributed: Distributed = dataclasses.field(default_factory=Distributed)


def main(arguments: list[str]) -> None:
    """Checks the job that this process belongs to; process 0 prints the report."""
    options = parse_options(Doctor, arguments, program_name("doctor"))
    _check_options(options)
    import jax

    from jaxlab.health.doctor import report

    with _stdout_to_stderr():  # Gloo logs to stdout
        measured = _measure(options)
    default_rate = 0.5 if jax.default_backend() == "cpu" else 0.85
    min_rate = default_rate if options.min_rate is None else options.min_rate
    outliers = report.find_outliers(measured, min_rate)
    if jax.process_index() == 0:
        results = measured, outliers, report.order_ranks(measured)
        if options.json:
            print(json.dumps(report.to_json(*results)), flush=True)
        else:
            print("\n".join(report.format_report(*results)), flush=True)
    # Launchers kill the job when one process fails. JAX's shutdown barrier keeps the
    # others from exiting before process 0 has printed.
    if outliers and jax.process_index() == 0:
        raise UserError(f"{len(outliers)} outlier(s); the first: {outliers[0].text}")
    if outliers:
        sys.exit(1)


def _check_options(options: Doctor) -> None:
    for name, low, high in (
        ("min_rate", 0, 1),
        ("payload_kib", 1, 2**20),
        ("group", 2, 2**20),
        ("timeout", 1, 86400),
    ):
        value = getattr(options, name)
        if value is not None and not low <= value <= high:
            flag = "--" + name.replace("_", "-")
            raise ConfigError(f"{flag} is {value}; it must be from {low} to {high}")


def _measure(options: Doctor) -> Any:
    """Joins the job and returns its `Measurements`, the same on all processes."""
    import jax
    import numpy as np

    from jaxlab.health.doctor import measure, report
    from jaxlab.health.measurement.link_probe import choose_payload_bytes
    from jaxlab.parallel.distributed import resolve_distributed, start_processes

    job = resolve_distributed(options.distributed)
    seconds = options.timeout
    with _deadline(
        seconds,
        f"joining the job at {job.coordinator or 'the detected address'}",
        "a process has not started, or cannot reach process 0",
    ):
        start_processes(job, MeshShape())
        platform = jax.default_backend()
        hosts = measure.gather_hosts()
    with _deadline(seconds, "timing matmuls", "a device or a process hangs"):
        devices = measure.measure_devices()
    with _deadline(seconds, "connecting the hosts", "a link to process 0 has died"):
        dead = measure.find_dead_links()
    kib = options.payload_kib
    delay = np.full(dead.shape, np.nan)
    nbytes = 1024 * kib if kib else choose_payload_bytes(platform)
    cause = "all hosts connect over TCP, so check the network that collectives use"
    if not dead.any():
        with _deadline(seconds, "timing the links", cause):
            delay = measure.measure_links(nbytes, options.group)
    return report.Measurements(hosts, devices, dead, delay, nbytes)


@contextlib.contextmanager
def _deadline(seconds: float, stage: str, cause: str) -> Iterator[None]:
    """Ends the process with a reason if the block fails or hangs in the runtime.

    A collective cannot be interrupted, so a thread exits the process.
    """
    import jax

    stage = f"{stage} on {socket.gethostname()}"

    def abort() -> None:
        reason = f"{stage} took over {seconds:g} s (--timeout); {cause}"
        print(f"error: {reason}", file=sys.stderr, flush=True)
        os._exit(1)

    timer = threading.Timer(seconds, abort)
    timer.start()
    try:
        yield
    except (jax.errors.JaxRuntimeError, ValueError, OSError) as error:
        detail = (str(error) or repr(error)).splitlines()[0]
        raise UserError(f"{stage} failed: {detail}") from error
    finally:
        timer.cancel()


@contextlib.contextmanager
def _stdout_to_stderr() -> Iterator[None]:
    """Redirects the file descriptor, which native libraries write to."""
    sys.stdout.flush()
    stdout = os.dup(1)
    os.dup2(2, 1)
    try:
        yield
    finally:
        os.dup2(stdout, 1)
        os.close(stdout)
