"""Merges a host's hardware and kernel events, keeping those that affect the job.

These events explain why a process exited, hangs or is slow: a GPU fell off the bus, the
OOM killer ran, a link went down. Only events about the job's own processes, the GPUs
that it may use, or the whole host are kept.
"""

import os
import socket
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path

from jaxlab.health.hardware import counters
from jaxlab.health.hardware.events import OOM_KIND, HardwareEvent
from jaxlab.health.hardware.kernel_log import KernelLog, parse_line
from jaxlab.health.hardware.nvml import GpuMonitor

LOG_PERIOD_S = 1.0
"""Polling interval of the kernel log."""
COUNTER_PERIOD_S = 30.0
"""Polling interval of the counters."""
DEDUP_WINDOW_S = 60.0
"""Seconds within which a repeated event is reported only once."""
NODE_NAME_ENVS = ("NODE_NAME", "SLURMD_NODENAME")
"""The scheduler's name for this node; a Kubernetes pod must request NODE_NAME."""


def node_name() -> str:
    """Returns the name by which the cluster scheduler knows this machine."""
    names = [os.environ[name] for name in NODE_NAME_ENVS if os.environ.get(name)]
    return (*names, socket.gethostname())[0]


def visible_gpus(gpus: Iterable[str], selection: str | None) -> list[str]:
    """Applies a `CUDA_VISIBLE_DEVICES` value, ignoring any but a list of indices."""
    all_gpus = list(gpus)
    indices = [index.strip() for index in (selection or "").split(",")]
    if not all(index.isdecimal() for index in indices):
        return all_gpus
    return [all_gpus[int(index)] for index in indices if int(index) < len(all_gpus)]


def assign_slot(
    event: HardwareEvent, gpus: Mapping[str, int], job_gpus: Sequence[str]
) -> HardwareEvent | None:
    """Adds the GPU's index and slot to a GPU event; None if it is not the job's GPU.

    `gpus` maps PCI addresses to indices; `job_gpus` lists those of the visible GPUs.
    """
    if not event.bus:
        return event
    if event.bus not in job_gpus:
        return None
    text = f"GPU {gpus[event.bus]} {event.text}"
    return event._replace(text=text, slot=job_gpus.index(event.bus), bus="")


class Listener:
    """Polls all event sources of this host. Call `close` when done."""

    def __init__(
        self,
        log: KernelLog | None = None,
        gpus: GpuMonitor | None = None,
        root: Path = counters.ROOT,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Starts listening from now on; `root` is the folder with `sys` and `proc`."""
        self._log = log or KernelLog()
        self._gpus = gpus or GpuMonitor()
        self._root = root
        self._clock = clock
        self._memory_limit = 0
        self._total_memory = _read_total_memory(root)
        self._ports = counters.read_ports(root)
        self._kills: dict[counters.Counter, int] = {}
        self._next_poll = self._counters_read_at = clock()
        self._pids = frozenset[int]()
        self._reported_at: dict[tuple[str, str, int | None, int | None], float] = {}
        self._deferred: list[HardwareEvent] = []
        self._log_error_reported = False

    def poll(self, pids: Collection[int], ended: bool = False) -> list[HardwareEvent]:
        """Returns the events since the last call; usually takes microseconds.

        `pids` are the workers, each a session leader. `ended` means that one has just
        exited, and forces a read of all sources.
        """
        now = self._clock()
        if now < self._next_poll and not ended:
            return []
        events = self._deferred + self._gpus.poll()
        self._next_poll = now + LOG_PERIOD_S
        for line in self._log.lines():
            event, self._memory_limit = parse_line(
                line, self._memory_limit, self._total_memory
            )
            event = event and _attribute_to_worker(event, pids)
            events += [event] if event else []
        is_due = now - self._counters_read_at >= COUNTER_PERIOD_S
        if ended or is_due or not self._pids.issuperset(pids):
            self._counters_read_at = now
            self._pids = frozenset(pids)
            events += self._poll_counters(pids, now, events)
        if not events:
            return []
        indices = self._gpus.indices
        self._deferred = [e for e in events if e.bus] if indices is None else []
        job_gpus = visible_gpus(indices or (), os.environ.get("CUDA_VISIBLE_DEVICES"))
        ready = [e for e in events if e not in self._deferred]
        assigned = [assign_slot(e, indices or {}, job_gpus) for e in ready]
        return [e for e in assigned if e and self._record_if_new(e, now)]

    def _poll_counters(
        self, pids: Collection[int], now: float, events: list[HardwareEvent]
    ) -> list[HardwareEvent]:
        ports = counters.read_ports(self._root)
        kills = self._kills | counters.read_oom_kills(pids, self._root)
        port_events = counters.events_from_increases(self._ports, ports)
        oom_events = counters.events_from_increases(self._kills, kills)
        self._ports = ports
        self._kills = kills
        if self._log.read_error and not self._log_error_reported:
            self._log_error_reported = True
            text = f"cannot read the kernel log: {self._log.read_error}"
            port_events.append(HardwareEvent("unread", text, "note"))
        # Prefer the log's description of an OOM kill to the counter's.
        logged = any(e.kind == OOM_KIND for e in events) or any(
            kind == OOM_KIND and pid and now - at < DEDUP_WINDOW_S
            for (kind, _, _, pid), at in self._reported_at.items()
        )
        return port_events if logged else port_events + oom_events

    def _record_if_new(self, event: HardwareEvent, now: float) -> bool:
        key = event.kind, event.verdict, event.slot, event.pid
        age = now - self._reported_at.get(key, -DEDUP_WINDOW_S)
        is_new = age >= DEDUP_WINDOW_S or event.kind == OOM_KIND
        if is_new:
            self._reported_at[key] = now
        return is_new

    def close(self) -> None:
        """Closes all sources."""
        self._log.close()
        self._gpus.close()


def _attribute_to_worker(
    event: HardwareEvent, pids: Collection[int]
) -> HardwareEvent | None:
    if event.pid is None:
        return event
    try:
        leader = event.pid if event.pid in pids else os.getsid(event.pid)
    except OSError:  # it has exited
        return None
    return event._replace(pid=leader) if leader in pids else None


def _read_total_memory(root: Path) -> int:
    """Returns the machine's memory in kB; 0 if unknown."""
    try:
        rows = (root / "proc/meminfo").read_text().splitlines()
        return next(int(row.split()[1]) for row in rows if row.startswith("MemTotal:"))
    except OSError, ValueError, StopIteration, IndexError:
        return 0
