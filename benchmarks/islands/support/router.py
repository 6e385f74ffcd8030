"""Connects network namespaces by links with a rate and a delay. Needs Linux and root.

Each namespace has a TUN device, and a thread of this process forwards their IP packets
with the timing of `Wires`. Many containers lack the kernel's own delay, netem.
"""

import contextlib
import ctypes
import fcntl
import heapq
import itertools
import os
import select
import struct
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from benchmarks.common.namespaces import INTERFACE, address, run_tool
from benchmarks.islands.support.wires import Wires

TUNSETIFF = 0x400454CA
TUN_WITHOUT_HEADER = 0x0001 | 0x1000
CLONE_NEWNET = 0x40000000
MAX_PACKET = 2**16


class Router:
    """Forwards packets between the namespaces `names`, which `wires` may slow."""

    def __init__(self, names: list[str], devices: list[int]) -> None:
        self.names = names
        self.wires = Wires([float("inf")] * len(names), 0.0)
        self.bytes_sent = [0] * len(names)
        self._devices = devices
        self._order = itertools.count()
        self._events: list[tuple[float, int, int | None, int, bytes]] = []
        """Time, order, source (None once past the switch), destination and packet."""

    def run(self, stop: threading.Event) -> None:
        """Forwards until `stop` is set."""
        while not stop.is_set():
            wait = self._events[0][0] - time.monotonic() if self._events else 0.1
            for device in select.select(self._devices, [], [], min(max(wait, 0), 0.1))[
                0
            ]:
                self._upload(self._devices.index(device), os.read(device, MAX_PACKET))
            while self._events and self._events[0][0] <= time.monotonic():
                now, _, source, host, packet = heapq.heappop(self._events)
                if source is None:
                    os.write(self._devices[host], packet)
                else:
                    arrival = self.wires.download(source, host, len(packet), now)
                    self._schedule(arrival, None, host, packet)

    def _upload(self, source: int, packet: bytes) -> None:
        is_ipv4 = packet[0] >> 4 == 4
        host = packet[19] - 1  # the last byte of the destination; see `address`
        if is_ipv4 and 0 <= host < len(self._devices):
            self.bytes_sent[source] += len(packet)
            arrival = self.wires.upload(source, len(packet), time.monotonic())
            self._schedule(arrival, source, host, packet)

    def _schedule(
        self, at: float, source: int | None, host: int, packet: bytes
    ) -> None:
        heapq.heappush(self._events, (at, next(self._order), source, host, packet))


@contextlib.contextmanager
def open_router(hosts: int) -> Iterator[Router]:
    """Creates the namespaces and their router, and removes them at the end."""
    names = [f"jaxlab-{os.getpid()}-wan{i}" for i in range(hosts)]
    with contextlib.ExitStack() as stack:
        devices = []
        for index, name in enumerate(names):
            run_tool("ip", "netns", "add", name)
            stack.callback(subprocess.run, ["ip", "netns", "del", name])
            with ThreadPoolExecutor(1) as thread:  # which stays in that namespace
                devices.append(thread.submit(_create_device, name).result())
            stack.callback(os.close, devices[-1])
            ip = "ip", "-n", name
            run_tool(*ip, "addr", "add", f"{address(index)}/24", "dev", INTERFACE)
            for device in ("lo", INTERFACE):
                run_tool(*ip, "link", "set", device, "up")
        router = Router(names, devices)
        stop = threading.Event()
        forwarding = stack.enter_context(ThreadPoolExecutor(1)).submit(router.run, stop)
        stack.callback(stop.set)
        yield router
        if forwarding.done():
            forwarding.result()


def _create_device(namespace: str) -> int:
    """Moves this thread into a namespace, and returns a new TUN device there."""
    with open(f"/run/netns/{namespace}") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter the namespace {namespace}")
    device = os.open("/dev/net/tun", os.O_RDWR)
    request = struct.pack("16sH22x", INTERFACE.encode(), TUN_WITHOUT_HEADER)
    fcntl.ioctl(device, TUNSETIFF, request)
    return device
