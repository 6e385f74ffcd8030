"""Checks that a job's processes agree before they train, and ends them together.

Messages go through the key-value store of `jax.distributed` rather than through
collectives. It works when the processes disagree about the mesh, and while some of them
are blocked in a collective. With a single process, nothing here does anything.
"""

import contextlib
import itertools
import os
import socket
import sys
import threading
import time
import uuid
from collections.abc import Iterator, Mapping
from typing import Any, NoReturn

import jax

from jaxlab import config, storage
from jaxlab.errors import UserError
from jaxlab.system import coordination
from jaxlab.system.flatten import flatten_config

HOST_SPECIFIC = (
    *("distributed", "loggers", "profile", "checkpoint.snapshot_folder"),
    *("data.cache", "data.threads"),
    # Paths, which are compared by their content instead.
    *("out", "init", "data.corpus", "data.validation", "data.tokenizer", "data.mix"),
)
"""The settings and sections that may differ between processes."""
VISIBILITY_TIMEOUT_S = 10.0
"""Seconds that a network file system gets to show a new file on the other hosts."""
POLL_INTERVAL_S = 1.0
GRACE_S = 5.0
"""Seconds that a process gets to raise by itself after another one has failed."""
SHUTDOWN_TIMEOUT_S = 15.0
_BARRIER_TIMEOUT_MS = 7 * 24 * 3600 * 1000  # a host may be downloading or tokenizing

_rounds = itertools.count()  # keeps keys unique; equal on all processes


def check_same_config(run: config.Run) -> None:
    """Raises UserError on all processes unless they have the same settings."""
    tree = config.to_json(run, stored=False)
    fields = flatten_config(tree, keep_none=True, keep_types=True)
    settings = {
        name: value
        for name, value in fields.items()
        if name not in HOST_SPECIFIC and name.partition(".")[0] not in HOST_SPECIFIC
    }
    check_agreement(settings, "start all of them with the same config and flags")


def check_agreement(values: Mapping[str, Any], remedy: str) -> None:
    """Raises UserError on all processes unless they pass the same JSON values."""
    if jax.process_count() > 1 and (text := describe_difference(_gather(dict(values)))):
        raise UserError(f"the job's hosts differ in {text}; {remedy}")


def describe_difference(by_process: Mapping[str, Mapping[str, Any]]) -> str | None:
    """Describes the first value in which the named processes differ, if any."""
    for name in dict.fromkeys(itertools.chain(*by_process.values())):
        groups: dict[str, list[str]] = {}
        for process, values in by_process.items():
            groups.setdefault(str(values.get(name)), []).append(process)
        if len(groups) > 1:
            shown = [f"{value} on {_list(names)}" for value, names in groups.items()]
            return f"{name}: {', '.join(shown[:3])}"
    return None


def check_run_folder(out: str) -> None:
    """Raises UserError on all processes unless each can use process 0's run folder."""
    if jax.process_count() == 1:
        return
    folder = storage.as_path(out)
    is_first = jax.process_index() == 0
    # A new name, so that no host has cached its absence.
    probe = folder / f".probe-{uuid.uuid4().hex}"
    if is_first:
        storage.write_text(probe, "")
    try:
        first_name = next(iter(_gather(probe.name).values()))
        problems = _gather(None if is_first else _try_folder(probe, first_name))
    finally:
        if is_first:
            probe.unlink(missing_ok=True)
    if failed := [process for process, problem in problems.items() if problem]:
        raise UserError(
            f"{_list(failed)} {problems[failed[0]]}; set --out to a folder on a shared "
            "file system, or to an s3:// or gs:// URL"
        )


def _try_folder(probe: storage.AnyPath, expected: str) -> str | None:
    """Looks for the file `expected` and writes `probe`; returns any problem."""
    folder = probe.parent
    deadline = time.monotonic() + VISIBILITY_TIMEOUT_S
    try:
        while not (folder / expected).exists():
            if time.monotonic() > deadline:
                return f"cannot see the files that process 0 writes in {folder}"
            time.sleep(POLL_INTERVAL_S)
        storage.write_text(probe, "")
        probe.unlink()
    except (OSError, UserError) as error:
        return f"cannot write in the run folder {folder}: {error}"
    return None


@contextlib.contextmanager
def fail_together() -> Iterator[None]:
    """Makes an exception in this block on any process end all of them, with its reason.

    The others would wait for the failed process in their next collective. A collective
    cannot be interrupted, so a thread exits the process.
    """
    if jax.process_count() == 1:
        yield
        return
    client = coordination.get_client()
    key = _next_key()
    left = threading.Event()

    def read_failure() -> str | None:
        with contextlib.suppress(jax.errors.JaxRuntimeError):  # the service has ended
            return next((text for _, text in client.key_value_dir_get(key)), None)

    def watch() -> None:
        while not left.wait(POLL_INTERVAL_S):
            if (failure := read_failure()) and not left.wait(GRACE_S):
                _exit_process(failure)

    watcher = threading.Thread(target=watch, name="jaxlab-failures", daemon=True)
    watcher.start()
    try:
        yield
    except (Exception, KeyboardInterrupt) as error:
        expected = isinstance(error, UserError)
        if not expected and (failure := read_failure()):
            raise UserError(failure) from error  # most likely a broken connection
        reason = str(error) if expected else repr(error)[:1000]
        with contextlib.suppress(jax.errors.JaxRuntimeError):
            own_key = f"{key}/{jax.process_index()}"
            client.key_value_set(own_key, f"{_process_name()} failed: {reason}")
        raise
    finally:
        left.set()
        watcher.join()


def _exit_process(reason: str) -> NoReturn:
    with contextlib.suppress(OSError, ValueError):  # either may be closed
        print(f"error: {reason}", file=sys.stderr, flush=True)
        sys.stdout.flush()
    # The failed process waits for all others at JAX's shutdown barrier. It can abort
    # if process 0 exits without stopping the service, which sends the pending replies.
    leave = threading.Thread(target=jax.distributed.shutdown, daemon=True)
    leave.start()
    leave.join(SHUTDOWN_TIMEOUT_S)
    os._exit(1)


def _gather(value: Any) -> dict[str, Any]:
    """Returns every process's JSON value by its name, in the order of the indices."""
    entry = [_process_name(), value]
    return dict(coordination.all_gather(_next_key(), entry, _BARRIER_TIMEOUT_MS))


def _next_key() -> str:
    return f"jaxlab/hosts/{next(_rounds)}"


def _process_name() -> str:
    return f"process {jax.process_index()} ({socket.gethostname()})"


def _list(names: list[str]) -> str:
    return names[0] + (f" and {len(names) - 1} more" if len(names) > 1 else "")
