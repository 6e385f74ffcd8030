"""Counts the bytes that processes transfer through files, pipes and TCP connections.

`/proc/PID/io` omits `send` and `recv`, which most clients of buckets use. So the
connections' own counters are added, from sock_diag(7), which needs no privileges.
"""

import contextlib
import os
import socket
import struct
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

# From linux/netlink.h, sock_diag.h, inet_diag.h and tcp.h.
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_DUMP_REQUEST = 0x301  # NLM_F_REQUEST | NLM_F_DUMP
_INET_DIAG_INFO = 2
_ESTABLISHED = 1 << 1
_HEADER = struct.Struct("=IHH8x")  # nlmsghdr: length, type, flags
_REQUEST = struct.Struct("=BBBxI48x")  # inet_diag_req_v2: family, protocol, ext, states
_CONNECTION = struct.Struct("=6x2s60xI")  # inet_diag_msg: remote port, inode
_ATTRIBUTE = struct.Struct("=HH")  # rtattr: length, type
_TCP_INFO = struct.Struct("=120xQQ")  # bytes_acked, bytes_received
_TIMEOUT_S = 1.0
_PORT_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")


class Transfers(NamedTuple):
    """Byte counts of a rank's processes; zero if the kernel has none."""

    total: int = 0
    """The bytes read and written. The count drops when a connection closes."""
    main_written: int = 0
    """Written by their main threads, as opposed to a thread that logs a status."""


def read_transfers(pids: Iterable[int], connections: Mapping[int, int]) -> Transfers:
    """Sums the counts of some processes, given the result of `read_connections`."""
    total = 0
    main_written = 0
    for pid in pids:
        with contextlib.suppress(OSError, ValueError, KeyError):  # it has just exited
            total += sum(connections.get(inode, 0) for inode in _list_sockets(pid))
            counts = read_io(Path(f"/proc/{pid}/io"))
            # The last two include mapped files. Counting a byte twice does no harm.
            total += counts["rchar"] + counts["wchar"]
            total += counts["read_bytes"] + counts["write_bytes"]
            main_written += read_io(Path(f"/proc/{pid}/task/{pid}/io"))["wchar"]
    return Transfers(total, main_written)


def read_io(path: Path) -> dict[str, int]:
    """Reads the `io` file of a process or a thread."""
    fields = (line.split(":") for line in path.read_text().splitlines())
    return {name: int(value) for name, value in fields}


def _list_sockets(pid: int) -> Iterator[int]:
    """Yields the inodes of a process's sockets."""
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):  # it has just been closed
            kind, _, inode = os.readlink(descriptor).partition(":")
            if kind == "socket":
                yield int(inode.strip("[]"))


def read_connections() -> dict[int, int]:
    """Returns the bytes that each TCP connection of this host has carried, by inode."""
    return {x.inode: x.sent + x.received for x in _list_connections()}


def read_uploads(pids: Iterable[int]) -> dict[int, int]:
    """Returns the bytes that processes have sent to servers, by connection.

    A server, such as a bucket's, has a fixed port. The kernel assigns those of
    collectives.
    """
    sockets = set()
    for pid in pids:
        with contextlib.suppress(OSError):  # it has just exited
            sockets.update(_list_sockets(pid))
    if not sockets:
        return {}
    first, last = map(int, _PORT_RANGE.read_text().split())
    own = (x for x in _list_connections() if x.inode in sockets)
    return {x.inode: x.sent for x in own if not first <= x.remote_port <= last}


class _Connection(NamedTuple):
    inode: int
    remote_port: int
    sent: int
    received: int


def _list_connections() -> Iterator[_Connection]:
    for family in socket.AF_INET, socket.AF_INET6:
        with contextlib.suppress(OSError, struct.error):  # as in some sandboxes
            for body in _query_kernel(family):
                port, inode = _CONNECTION.unpack_from(body)
                for kind, value in _split_records(body[_CONNECTION.size :], _ATTRIBUTE):
                    if kind == _INET_DIAG_INFO:
                        counts = _TCP_INFO.unpack_from(value)
                        yield _Connection(inode, int.from_bytes(port), *counts)


def _query_kernel(family: int) -> Iterator[bytes]:
    """Yields an `inet_diag_msg`, with its attributes, for each connection."""
    extensions = 1 << (_INET_DIAG_INFO - 1)
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, extensions, _ESTABLISHED)
    size = _HEADER.size + len(request)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as link:
        link.settimeout(_TIMEOUT_S)
        link.send(_HEADER.pack(size, _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST) + request)
        while True:
            for kind, body in _split_records(link.recv(2**16), _HEADER):
                if kind != _SOCK_DIAG_BY_FAMILY:  # the end, or an error
                    return
                yield body


def _split_records(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Yields the type and body of netlink's records, which are aligned to 4 bytes."""
    offset = 0
    while offset < len(data):
        size, kind, *_ = header.unpack_from(data, offset)
        yield kind, data[offset + header.size : offset + size]
        offset += max(size + -size % 4, header.size)
