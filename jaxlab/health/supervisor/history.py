"""The lengths of a job's phases, which survive restarts, also of the supervisor."""

import contextlib
import hashlib
import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TypedDict

HISTORY_FILE = "phases.json"
"""The file in the health folder."""

Lengths = dict[str, list[float]]
"""The seconds of some occurrences of each phase, including its longest."""


class StoredHistory(TypedDict):
    """The contents of the file."""

    command: str
    """A hash, since another program may use the same folder."""
    lengths: Lengths


def to_json(longest: Mapping[str, float], command: Sequence[str]) -> StoredHistory:
    """Returns the contents of the file, given each phase's longest occurrence."""
    lengths = {name: [seconds] for name, seconds in longest.items()}
    return StoredHistory(command=_hash_command(command), lengths=lengths)


def load_longest(folder: Path, command: Sequence[str]) -> dict[str, float]:
    """Reads the seconds of each phase's longest occurrence."""
    return {name: max(x) for name, x in load_lengths(folder, command).items() if x}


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
