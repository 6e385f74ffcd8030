"""Runs the tasks of a tokenizing job in this process, on several hosts, or on Ray.

Hosts never wait for each other. Each does its own share and then asks for every other
task's result, which it computes itself if that is not stored yet. A host that is slow,
dead or has another cache therefore costs only time.
"""

import contextlib
import os
import random
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple

from jaxlab.errors import ConfigError, UserError, format_missing_extra
from jaxlab.system import ray_cluster

Task = Callable[[int], Any]
"""Returns the stored result of the task with that number, or computes and stores it."""
RunTasks = Callable[[Task, int, str], list[Any]]
"""Takes a task, a count and a label for the progress bar; returns results in order."""


class Workers(NamedTuple):
    """This host's index among `hosts`, or the address of a Ray cluster."""

    host: int = 0
    hosts: int = 1
    ray: str | None = None
    before_bpe: Callable[[int], None] | None = None
    """See `data.load`."""


@contextlib.contextmanager
def open_workers(workers: Workers) -> Iterator[RunTasks]:
    """Yields a function that runs tasks on the workers."""
    if not 0 <= workers.host < workers.hosts:
        raise ConfigError(
            f"the host index is {workers.host}; with {workers.hosts} hosts it must be"
            f" from 0 to {workers.hosts - 1}"
        )
    if workers.ray is None:
        yield partial(_run_on_host, workers)
        return
    if workers.hosts > 1:
        raise ConfigError("--ray and --hosts both split the work; pass only one")
    try:
        import ray  # pyright: ignore[reportMissingImports]
    except ImportError:
        raise UserError(format_missing_extra("--ray", "cluster")) from None
    with contextlib.ExitStack() as stack:
        if not ray.is_initialized():
            try:
                ray_cluster.join(ray, workers.ray, os.cpu_count() or 1)
            except Exception as error:  # many types; a slow node raises a bare one
                raise UserError(f"no Ray cluster at {workers.ray}: {error}") from error
            stack.callback(ray.shutdown)
        yield partial(_run_on_ray, ray)


def _run_on_host(workers: Workers, task: Task, count: int, label: str) -> list[Any]:
    own = range(workers.host, count, workers.hosts)
    others = [number for number in range(count) if number not in own]
    random.Random(workers.host).shuffle(others)  # so that helpers rarely collide
    results = {n: task(n) for n in _show_progress([*own, *others], label)}
    return [results[number] for number in range(count)]


def _run_on_ray(ray: Any, task: Task, count: int, label: str) -> list[Any]:
    remote = ray.remote(_call)
    shared = ray.put(task)
    futures = [remote.remote(shared, number) for number in range(count)]
    # After a failure the others are not cancelled: Ray may abort if one is just ending.
    try:
        return [ray.get(future) for future in _show_progress(futures, label)]
    except ray.exceptions.RayTaskError as error:
        raise error.cause from error
    except ray.exceptions.RayError as error:
        reason = str(error).strip().partition("\n")[0]
        raise UserError(
            f"Ray failed while {label}: {reason}; rerun to resume"
        ) from error


def _call(task: Task, number: int) -> Any:
    return task(number)


def open_progress_bar(label: str, unit: str, **options: Any) -> Any:
    """Returns a `tqdm` for slow passes, updated rarely if stderr is not a TTY."""
    from tqdm import tqdm

    return tqdm(
        desc=label,
        unit=f" {unit}",
        delay=2,
        leave=False,
        mininterval=0.1 if sys.stderr.isatty() else 30,
        maxinterval=30,
        **options,
    )


def _show_progress(tasks: list[Any], label: str) -> Iterable[Any]:
    return open_progress_bar(label, "parts", iterable=tasks, disable=len(tasks) == 1)
