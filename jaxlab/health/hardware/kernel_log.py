"""Extracts the causes of crashes, hangs and slowdowns from the kernel log.

Only faults that affect a training job become events; corrected errors are ignored. The
patterns cover Linux 3.10 to 6.18 and NVIDIA drivers since 390.

The verdict "broken" drains a node, so it needs a source that calls the error fatal.
Paths in comments are those of Linux's source tree.
"""

import contextlib
import errno
import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from jaxlab.health.hardware.events import OOM_KIND, HardwareEvent, Verdict
from jaxlab.health.hardware.xid import xid_event

KMSG = Path("/dev/kmsg")
JOURNAL = ("journalctl", "--dmesg", "--follow", "--lines=0", "--output=cat")
"""Fallback for users who can read the systemd journal but not `KMSG`."""
MAX_RECORD_BYTES = 8192

XID = re.compile(r"NVRM: Xid \((?:PCI:)?([\da-fA-F:]+)(?:\.\d)?\): (\d+)(?:, (.*))?")
OOM_KILL = re.compile(
    r"Killed process (?P<pid>\d+)\b[^(]*\((?P<name>.*)\)[^()]*\btotal-vm:\d+kB"
    r", anon-rss:(\d+)kB(?:, file-rss:\d+kB)?(?:, shmem-rss:(\d+)kB)?"
)
MEMORY_LIMIT = re.compile(r"^memory: usage \d+kB, limit (\d+)kB")
MACHINE_CHECK = re.compile(r"Machine Check(?: Event)?: \w+ Bank (\d+): ([\da-f]{16})\b")
# Bits of its status (arch/x86/include/asm/mce.h). The kernel can recover from an
# uncorrected error, but not a corrupt context (arch/x86/kernel/cpu/mce/severity.c).
_UNCORRECTED = 1 << 61
_CONTEXT_CORRUPT = 1 << 57
# A fatal error leaves the link unreliable (Documentation/PCI/pcieaer-howto.rst).
PCIE_FATAL = re.compile(
    r"(\S+) ([\da-f:]+)\.\d: (?:AER: )?PCIe Bus Error: "
    r"severity=Uncorrect(?:ed|able) \(Fatal\)"
)


class Rule(NamedTuple):
    """The event to report for a message that matches `pattern`."""

    kind: str
    verdict: Verdict
    text: str
    """A format string over the pattern's named groups."""
    pattern: str


DISK = r"(?P<what>(?:sd|vd|xvd|nvme|md|dm-)\w+)"
RULES = (
    # The driver's own rating (docs.nvidia.com/datacenter/dcgm, NVSwitch module).
    Rule(
        "nvswitch",
        "broken",
        "an NVSwitch had a fatal error (SXID {what})",
        r"nvidia-nvswitch\d+: SXid \([^)]*\): (?P<what>\d+), Fatal",
    ),
    # The firmware's own rating (Documentation/firmware-guide/acpi/apei/).
    Rule(
        "firmware",
        "broken",
        "the firmware reported a fatal hardware error",
        r"\[Hardware Error\]: event severity: fatal",
    ),
    # An uncorrected error need not be fatal (include/linux/edac.h).
    Rule(
        "main memory",
        "failed",
        "uncorrectable error of the main memory, {what}",
        r"EDAC \w+: \d+ UE .*? on (?P<what>\S+)",
    ),
    # The kernel retires the page, and kills its users (Documentation/mm/hwpoison.rst).
    Rule(
        "main memory",
        "failed",
        "uncorrected hardware error of the CPU or the main memory",
        r"Uncorrected hardware memory error in|event severity: recoverable",
    ),
    # One request has failed, which does not prove that the disk has (block/blk-mq.c).
    Rule(
        "disk",
        "failed",
        "the disk {what} failed to read or write",
        rf"(?:I/O error|critical medium error), dev {DISK}, sector",
    ),
    # arch/x86/mm/fault.c and arch/x86/kernel/traps.c
    Rule(
        "segfault",
        "failed",
        "{name} ({pid}) crashed in {what}",
        r"(?P<name>\S+)\[(?P<pid>\d+)\]:? (?:segfault|general protection|trap ).* in "
        r"(?P<what>[^\[]+)\[",
    ),
    # hung_task_timeout_secs in Documentation/admin-guide/sysctl/kernel.rst
    Rule(
        "blocked",
        "slowed",
        "{name} ({pid}) has been blocked on a disk or file server for {what} s",
        r"task (?P<name>.*):(?P<pid>\d+) blocked for more than (?P<what>\d+) seconds",
    ),
    # net/sunrpc/clnt.c
    Rule(
        "file server",
        "slowed",
        "the file server {what} is not responding",
        r"nfs: server (?P<what>\S+) not responding",
    ),
    # Documentation/admin-guide/lockup-watchdogs.rst
    Rule(
        "processor",
        "slowed",
        "a CPU was stuck in the kernel for {what} s",
        r"soft lockup - CPU#\d+ stuck for (?P<what>\d+)s",
    ),
    # drivers/thermal/intel/therm_throt.c
    Rule(
        "processor heat",
        "slowed",
        "the CPUs are throttled by heat",
        r"temperature (?:is )?above threshold, cpu clock (?:is )?throttled",
    ),
)


def parse_line(
    line: str, limit: int = 0, total: int = 0
) -> tuple[HardwareEvent | None, int]:
    """Parses one kernel log message, given without its timestamp.

    Returns the event (None if irrelevant) and the `limit` for the next call: the cgroup
    memory limit of a process about to be OOM-killed, or 0. `total` is the machine's
    memory, or 0 if unknown. Both are in kB.
    """
    line = "".join(c if c.isprintable() else "?" for c in line[:MAX_RECORD_BYTES])
    if "invoked oom-killer" in line:
        return None, 0
    match = MEMORY_LIMIT.search(line)
    if match:
        return None, int(match[1])
    match = OOM_KILL.search(line)
    if match:
        return _oom_event(match, limit, total), 0
    return _match_fault(line), limit


def _oom_event(match: re.Match[str], limit: int, total: int) -> HardwareEvent:
    used = sum(int(part or 0) for part in match.groups()[2:])
    available = min((size for size in (limit, total) if size), default=0)
    text = f"the kernel killed {match['name']} ({match['pid']}): out of memory, it had "
    text += f"{used / 2**20:.3g} "
    text += f"of {available / 2**20:.3g} GiB" if available else "GiB"
    return HardwareEvent(OOM_KIND, text, "failed", pid=int(match["pid"]))


def _match_fault(line: str) -> HardwareEvent | None:
    match = XID.search(line)
    if match:
        return xid_event(int(match[2]), match[1], match[3] or "")
    match = PCIE_FATAL.search(line)
    if match:
        gpu = match[1] == "nvidia"
        text = "had a fatal PCIe error"
        text = text if gpu else f"the PCIe device {match[2]} {text}"
        return HardwareEvent("pcie", text, "broken", bus=match[2] if gpu else "")
    match = MACHINE_CHECK.search(line)
    if match:
        status = int(match[2], 16)
        if not status & _UNCORRECTED:
            return None
        text = f"uncorrected machine check, bank {match[1]}"
        verdict = "broken" if status & _CONTEXT_CORRUPT else "failed"
        return HardwareEvent("machine check", text, verdict)
    for kind, verdict, text, pattern in RULES:
        match = re.search(pattern, line)
        if match:
            groups = match.groupdict()
            pid = int(groups["pid"]) if "pid" in groups else None
            return HardwareEvent(kind, text.format(**groups), verdict, pid=pid)
    return None


class KernelLog:
    """A non-blocking reader of new kernel log messages."""

    def __init__(self, path: Path = KMSG, follow: Sequence[str] = JOURNAL) -> None:
        """Opens `path` at its end or, failing that, reads from the command `follow`."""
        self.open_error = ""
        self._partial = b""
        self._process: subprocess.Popen[bytes] | None = None
        self._fd = -1
        try:
            self._fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
            os.lseek(self._fd, 0, os.SEEK_END)
        except OSError as error:
            self.open_error = f"{path}: {error.strerror}"
            self._follow(follow)

    def _follow(self, command: Sequence[str]) -> None:
        if not shutil.which(command[0]):
            return
        prefix = []
        if shutil.which("setpriv"):  # so that the reader exits with this process
            prefix = ["setpriv", "--pdeathsig", "KILL", "--"]
        self._process = subprocess.Popen(
            [*prefix, *command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        assert self._process.stdout is not None
        self._fd = os.dup(self._process.stdout.fileno())
        os.set_blocking(self._fd, False)

    @property
    def read_error(self) -> str:
        """The reason why the log cannot be read; "" if it can."""
        if self._process is not None and self._process.poll() is None:
            return ""
        return self.open_error

    def lines(self) -> Iterator[str]:
        """Yields the messages since the last call, without blocking."""
        while self._fd >= 0:
            try:
                data = os.read(self._fd, MAX_RECORD_BYTES)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno == errno.EPIPE:  # the ring buffer overwrote some records
                    continue
                return
            if not data:
                return
            *complete, self._partial = (self._partial + data).split(b"\n")
            self._partial = self._partial[-MAX_RECORD_BYTES:]
            for line in complete:
                if not line.startswith(b" "):  # skip a record's metadata lines
                    text = line.decode(errors="replace")
                    yield re.sub(r"^\d+,\d+,\d+,[^;]*;", "", text)

    def close(self) -> None:
        """Closes the log and terminates the fallback command."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):
                self._process.kill()
            self._process.wait()
            assert self._process.stdout is not None
            self._process.stdout.close()
