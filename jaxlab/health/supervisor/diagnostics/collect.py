"""Collects the diagnostics of a host's ranks; `stack_report` formats them."""

import contextlib
import subprocess
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol, runtime_checkable

import psutil

from jaxlab.errors import UserError
from jaxlab.health.measurement.status_file import read_status_file
from jaxlab.health.messages import DiagnosticsRequest
from jaxlab.health.supervisor.diagnostics import log_errors, stacks, transfers
from jaxlab.health.supervisor.diagnostics.process_stats import (
    ThreadTimes,
    read_process_stats,
)
from jaxlab.health.supervisor.diagnostics.stack_report import DiagnosticsReply
from jaxlab.health.supervisor.diagnostics.worker_log import WorkerLog
from jaxlab.system.process import read_all_stats


@runtime_checkable
class Worker(Protocol):
    """The attributes of `agent.Worker` that this module uses."""

    rank: int
    board: Path
    process: subprocess.Popen
    log: WorkerLog
    threads: ThreadTimes


def collect_in_background(
    body: DiagnosticsRequest,
    workers: Sequence[Worker],
    reply: Callable[[DiagnosticsReply], object],
) -> None:
    """Collects stacks, log errors and CPU statistics on a background thread.

    `reply` is called on that thread with the response.
    """
    request_id = int(body["id"])
    seconds = float(body["seconds"])
    native = bool(body.get("native", True))
    running = [w for w in workers if seconds and w.process.returncode is None]
    logs = {w.rank: (w.process.pid, w.log, w.threads) for w in workers}

    def collect() -> None:
        pids = {worker.rank: worker.process.pid for worker in running}
        dumps = stacks.dump_stacks(pids, seconds, native=native)
        for worker in running:
            dumps[worker.rank] = _skip_launchers(dumps[worker.rank], worker.board)
        by_pid = read_all_stats()
        trees = {}
        rows = []
        for rank, (pid, log, threads) in logs.items():
            trees[rank] = stacks.list_process_tree(pid, by_pid)
            errors = log_errors.parse_log_tail(log.tail.decode(errors="replace"))
            stats = read_process_stats(trees[rank], threads)
            stats = stats._replace(log_bytes=log.size)
            rows.append((rank, dumps.get(rank, []), errors, stats))
        connections = transfers.read_connections()
        counts = [
            (rank, transfers.read_transfers(tree, connections))
            for rank, tree in trees.items()
        ]
        reply({"id": request_id, "ranks": rows, "transfers": counts})

    threading.Thread(target=collect, daemon=True).start()


def _skip_launchers(
    processes: list[stacks.Process], status_path: Path
) -> list[stacks.Process]:
    """Drops the processes that precede the monitored program, as they only wait."""
    with contextlib.suppress(OSError, UserError, ValueError):
        pids = [process.pid for process in processes]
        return processes[pids.index(read_status_file(status_path).pid) :]
    return processes


def is_traced(pid: int) -> bool:
    """Returns whether a debugger other than `py-spy` is attached to a process."""
    with contextlib.suppress(psutil.Error, OSError, ValueError, IndexError):
        status = Path(f"/proc/{pid}/status").read_text()
        tracer = int(status.partition("TracerPid:")[2].split()[0])
        return tracer != 0 and psutil.Process(tracer).name() not in ("", "py-spy")
    return False
