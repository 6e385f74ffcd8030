"""Reads the kernel's counters of OOM kills and network port errors.

They need no privileges, so they reveal an OOM kill even if the kernel log is closed.
Linux documents them in Documentation/ABI (sysfs-class-infiniband, sysfs-class-net and
sysfs-class-net-statistics) and in admin-guide/cgroup-v2.rst. None proves that a host is
broken: a port also goes down when its switch restarts.
"""

import contextlib
import functools
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from jaxlab.health.hardware.events import OOM_KIND, HardwareEvent, Rule

ROOT = Path("/")
ERROR_THRESHOLD = 100
"""Errors per poll that mark a port as slow; healthy links have occasional ones."""


class Counter(NamedTuple):
    """Identifies a counter that increases only while something is wrong."""

    owner: str
    """The port, interface or cgroup that it belongs to."""
    name: str
    """The kernel's name for it."""


_link_errors = functools.partial(
    Rule, "link errors", "slowed", min_increase=ERROR_THRESHOLD
)
RULES = {
    "oom_kill": Rule(
        OOM_KIND, "failed", "the kernel killed a process of the job: out of memory", 1
    ),
    "down": Rule("port down", "failed", "{} is down", 1),
    "link_downed": Rule("link lost", "failed", "{} lost its link", 1),
    "carrier_down_count": Rule("link lost", "failed", "{} lost its link", 1),
    "symbol_error": _link_errors("{} has symbol errors"),
    "port_rcv_errors": _link_errors("{} receives corrupt data"),
    "rx_errors": _link_errors("{} receives corrupt data"),
    "tx_errors": _link_errors("{} fails to send data"),
}


def read_ports(root: Path = ROOT) -> dict[Counter, int]:
    """Reads the counters of all InfiniBand ports and network cards."""
    values = {}
    for port in root.glob("sys/class/infiniband/*/ports/*"):
        owner = f"InfiniBand port {port.parts[-3]}/{port.name}"
        with contextlib.suppress(OSError):
            state = (port / "state").read_text()
            values[Counter(owner, "down")] = int("ACTIVE" not in state)
        for name in ("link_downed", "symbol_error", "port_rcv_errors"):
            path = port / "counters" / name
            values |= _read(path, Counter(owner, name))
    for card in root.glob("sys/class/net/*"):
        if (card / "device").exists():  # skip virtual interfaces
            owner = f"network card {card.name}"
            name = "carrier_down_count"
            values |= _read(card / name, Counter(owner, name))
            for name in ("rx_errors", "tx_errors"):
                path = card / "statistics" / name
                values |= _read(path, Counter(owner, name))
    return values


def _read(path: Path, counter: Counter) -> dict[Counter, int]:
    with contextlib.suppress(OSError, ValueError):
        return {counter: int(path.read_text())}
    return {}


def read_oom_kills(pids: Iterable[int], root: Path = ROOT) -> dict[Counter, int]:
    """Reads the OOM-kill counters of the cgroups of these processes."""
    values = {}
    for path in {path for pid in pids for path in _oom_counter_files(pid, root)}:
        with contextlib.suppress(OSError, ValueError):
            rows = [line.split() for line in path.read_text().splitlines()]
            kills = {row[0]: int(row[1]) for row in rows if len(row) == 2}
            if "oom_kill" in kills:
                group = str(path.parent)
                values[Counter(group, "oom_kill")] = kills["oom_kill"]
    return values


def _oom_counter_files(pid: int, root: Path) -> Iterator[Path]:
    """Yields the files that count OOM kills in a process's cgroup (v2 and v1)."""
    lines = []
    with contextlib.suppress(OSError):
        lines = (root / f"proc/{pid}/cgroup").read_text().splitlines()
    mount = root / "sys/fs/cgroup"
    for line in lines:
        hierarchy, _, rest = line.partition(":")
        controllers, _, group = rest.partition(":")
        if hierarchy == "0" and not controllers:
            folders = [mount / group.lstrip("/"), mount / "unified" / group.lstrip("/")]
            yield from (folder / "memory.events" for folder in folders)
        elif "memory" in controllers.split(","):
            yield mount / "memory" / group.lstrip("/") / "memory.oom_control"


def events_from_increases(
    before: Mapping[Counter, int], after: Mapping[Counter, int]
) -> list[HardwareEvent]:
    """Returns an event for each counter that has increased; new ones are skipped."""
    return [
        HardwareEvent(rule.kind, rule.text.format(counter.owner), rule.verdict)
        for counter, value in after.items()
        if value - before.get(counter, value)
        >= (rule := RULES[counter.name]).min_increase
    ]
