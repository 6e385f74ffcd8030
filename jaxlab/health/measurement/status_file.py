"""A rank's status file: a small memory-mapped record of its progress.

Other processes on the host may read it at any time. It is little-endian, with a header,
two state slots and a ring buffer of recent samples. Each new state overwrites the older
slot, with a sequence number and a checksum, and a reader takes the newest valid slot.
So readers never block, and a writer that is killed mid-write leaves its previous state.
"""

import mmap
import os
import struct
import time
import zlib
from pathlib import Path
from typing import NamedTuple

from jaxlab.errors import UserError
from jaxlab.health.types import Phase, RankSample
from jaxlab.system.files import write_bytes
from jaxlab.system.process import read_state

MAGIC = b"JLBOARD\n"
VERSION = 3
_HEADER = struct.Struct("<8sIIIIQ")  # magic, version, rank, pid, ring size, start time
_SLOT = struct.Struct("<QddQQqqQ")  # sequence, then the fields of `State`
_ENTRY = struct.Struct("<Qqdddidd")  # index, then the fields of `RankSample`
_CRC = struct.Struct("<I")
_SAVED = struct.Struct("<d")  # time of the last checkpoint, or zeros
_SAVED_OFFSET = 48  # between the header and the first slot
_SLOT_OFFSETS = (64, 192)  # 128 bytes each
_RING_OFFSET = 320  # of the ring buffer
_STRIDE = 64  # bytes per entry of the ring buffer
MAX_RING_SIZE = 2**20  # entries; a header with a larger ring size is considered corrupt
_READ_ATTEMPTS = 50  # attempts to read a file that is being written concurrently


class State(NamedTuple):
    """The fields of a slot; see `RankState`."""

    heartbeat: float
    progress: float
    enter_seq: int
    exit_seq: int
    step: int
    phase: int
    count: int


class RankState(NamedTuple):
    """The contents of one rank's status file.

    `heartbeat` is the time of the last heartbeat, and `progress` the last time the rank
    entered or left a collective or changed phase, both in seconds on the host's
    monotonic clock. `enter_seq` and `exit_seq` count the collectives entered and left.
    `count` is the number of samples so far; `samples` has the latest ones, oldest
    first. `started` is the process's start time in clock ticks since boot (0 if
    unknown), which detects reuse of `pid`. `saved` is when the rank last began a
    checkpoint; None if it has declared none.
    """

    rank: int
    pid: int
    started: int
    heartbeat: float
    progress: float
    enter_seq: int
    exit_seq: int
    step: int
    phase: int
    count: int
    samples: list[RankSample]
    saved: float | None


def _pack_with_crc(layout: struct.Struct, *values: object) -> bytes:
    data = layout.pack(*values)
    return data + _CRC.pack(zlib.crc32(data))


def _write_with_crc(
    mapped: mmap.mmap, offset: int, layout: struct.Struct, *values: object
) -> None:
    """Writes the values with their checksum, so that a torn write is invalid."""
    data = _pack_with_crc(layout, *values)
    mapped[offset : offset + len(data)] = data


def _unpack_with_crc(layout: struct.Struct, data: bytes) -> tuple | None:
    body = data[: layout.size]
    checksum = data[layout.size : layout.size + _CRC.size]
    if len(checksum) < _CRC.size or _CRC.unpack(checksum)[0] != zlib.crc32(body):
        return None
    return layout.unpack(body)


def write_state(mapped: mmap.mmap, sequence: int, state: State) -> None:
    """Writes a state to the older slot; sequence numbers start at 1."""
    _write_with_crc(mapped, _SLOT_OFFSETS[sequence % 2], _SLOT, sequence, *state)
    if state.phase == Phase.CHECKPOINT:  # which may be too short for a reader to see
        _write_with_crc(mapped, _SAVED_OFFSET, _SAVED, state.progress)


def write_sample(mapped: mmap.mmap, index: int, ring: int, sample: RankSample) -> None:
    """Overwrites the oldest sample in the ring buffer; indices start at 0."""
    offset = _RING_OFFSET + index % ring * _STRIDE
    _write_with_crc(mapped, offset, _ENTRY, index, *sample)


def create_status_file(path: Path, rank: int, ring: int) -> mmap.mmap:
    """Atomically creates this process's status file, and maps it into memory."""
    if path.exists():
        _parse_header(path, path.read_bytes()[:_RING_OFFSET])
    pid = os.getpid()
    started = read_state(os.getpid())[1]
    header = _pack_with_crc(_HEADER, MAGIC, VERSION, rank, pid, ring, started)
    blank = header.ljust(_RING_OFFSET + ring * _STRIDE, b"\0")
    try:
        # Not sparse: on a full disk, a later write to a hole would raise SIGBUS.
        write_bytes(path, blank, sync=False)
        with open(path, "r+b") as file:
            return mmap.mmap(file.fileno(), len(blank))
    except OSError as error:
        raise UserError(
            f"cannot write the status file {path}: {error.strerror}; "
            "choose another folder"
        ) from error


def _parse_header(path: Path, head: bytes) -> tuple[int, int, int, int]:
    if head[: len(MAGIC)] != MAGIC:
        raise UserError(f"{path} is not a jaxlab status file; choose another path")
    values = _unpack_with_crc(_HEADER, head)
    if values is None:
        raise UserError(f"the status file {path} has a corrupt header; delete it")
    _, version, rank, pid, ring, started = values
    if version != VERSION:
        raise UserError(
            f"the status file {path} has version {version}, not {VERSION}: writer and "
            "reader need the same jaxlab version"
        )
    size = path.stat().st_size
    if not 0 < ring <= MAX_RING_SIZE or size != _RING_OFFSET + ring * _STRIDE:
        raise UserError(f"the status file {path} is truncated ({size} B); delete it")
    return rank, pid, ring, started


def read_status_file(path: str | Path, since: int | None = None) -> RankState:
    """Reads a status file, which its process may be writing concurrently.

    `since` is the index of the first sample to return (None: no samples); pass the
    previous read's `count` to get only new ones. Samples that were overwritten in the
    ring buffer are omitted; the rest are contiguous.

    Raises:
        FileNotFoundError: the file does not exist (yet).
        UserError: the file is not a status file, or is corrupt.
    """
    path = Path(path)
    with open(path, "rb") as file:
        fd = file.fileno()
        rank, pid, ring, started = _parse_header(path, os.pread(fd, _RING_OFFSET, 0))
        for _ in range(_READ_ATTEMPTS):
            head = os.pread(fd, _RING_OFFSET, 0)
            slots = [_unpack_with_crc(_SLOT, head[offset:]) for offset in _SLOT_OFFSETS]
            valid = [slot for slot in slots if slot is not None]
            if valid:
                break
            time.sleep(0.001)
        else:
            raise UserError(f"the status file {path} has no valid state; delete it")
        state = State(*max(valid)[1:])
        samples = []
        if since is not None:
            for index in range(max(since, state.count - ring, 0), state.count):
                offset = _RING_OFFSET + index % ring * _STRIDE
                entry = _unpack_with_crc(_ENTRY, os.pread(fd, _STRIDE, offset))
                if entry is not None and entry[0] == index:
                    samples.append(RankSample(*entry[1:]))
                else:  # the writer has wrapped around; older samples would leave a gap
                    samples.clear()
    (saved,) = _unpack_with_crc(_SAVED, head[_SAVED_OFFSET:]) or (None,)
    return RankState(rank, pid, started, *state, samples, saved)
