"""Stores the ancestors of an island's weights, for its next start."""

import json
from pathlib import Path
from typing import Any

from jaxlab.islands.clock import Progress
from jaxlab.system.files import write_bytes

LINEAGE_FILE = "lineage.json"


def save_lineage(out: Path, progress: Progress, **more: Any) -> None:
    """Stores the weights' ancestors and any JSON values, for the next start."""
    record = progress._asdict() | more
    write_bytes(out / LINEAGE_FILE, json.dumps(record).encode(), sync=False)


def load_lineage(out: Path) -> dict[str, Any]:
    """Returns what `save_lineage` has stored; {} if it is missing or corrupt."""
    return read_record(out / LINEAGE_FILE)


def rewind_ancestors(stored: Progress, step: int) -> dict[str, int]:
    """Returns the ancestors of the checkpoint that an island has saved at `step`."""
    ancestors = {k: min(n, step) for k, n in stored.ancestors.items()}
    return ancestors | {stored.island: step}


def read_record(path: Path) -> dict[str, Any]:
    """Returns the object in a file; {} if it is missing or corrupt."""
    try:
        value = json.loads(path.read_text())
    except FileNotFoundError, ValueError:
        return {}
    return value if isinstance(value, dict) else {}
