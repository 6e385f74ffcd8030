"""Reads the JSON files that an island keeps in its run folder."""

import json
from pathlib import Path
from typing import Any


def read_record(path: Path) -> dict[str, Any]:
    """Returns the object in a file; {} if it is missing or corrupt."""
    try:
        value = json.loads(path.read_text())
    except FileNotFoundError, ValueError:
        return {}
    return value if isinstance(value, dict) else {}
