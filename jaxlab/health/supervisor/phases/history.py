"""The lengths of a job's phases, which survive restarts, also of the supervisor."""

import contextlib
import hashlib
import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TypedDict

from jaxlab.health.measurement.pause_file import NUM_LENGTHS

HISTORY_FILE = "phases.json"
"""The file in the health folder."""

Lengths = dict[str, list[float]]
"""The seconds of each phase's latest occurrences, oldest first."""


class StoredHistory(TypedDict):
    """The contents of the file."""

    command: str
    """A hash, since another program may use the same folder."""
    lengths: Lengths


def append_lengths(earlier: Lengths, later: Mapping[str, Sequence[float]]) -> Lengths:
    """Returns the latest lengths of two consecutive periods."""
    merged = dict(earlier)
    for name, lengths in later.items():
        merged[name] = [*earlier.get(name, ()), *lengths][-NUM_LENGTHS:]
    return merged


def select_slowest(by_rank: Sequence[Lengths]) -> Lengths:
    """Returns each pause's lengths on the rank that spent most time in it."""
    slowest: Lengths = {}
    for pauses in by_rank:
        for name, lengths in pauses.items():
            slowest[name] = max(lengths, slowest.get(name, []), key=sum)
    return slowest


def to_json(lengths: Lengths, command: Sequence[str]) -> StoredHistory:
    """Returns the contents of the file."""
    return StoredHistory(command=_hash_command(command), lengths=lengths)


def load_lengths(folder: Path, command: Sequence[str]) -> Lengths:
    """Reads a command's lengths; without a valid file, all its phases are new."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
        stored: StoredHistory = json.loads((folder / HISTORY_FILE).read_bytes())
        if stored["command"] == _hash_command(command):
            return {
                name: [float(x) for x in lengths if 0 <= x < math.inf]
                for name, lengths in stored["lengths"].items()
            }
    return {}


def _hash_command(command: Sequence[str]) -> str:
    return hashlib.sha256(json.dumps(list(command)).encode()).hexdigest()
