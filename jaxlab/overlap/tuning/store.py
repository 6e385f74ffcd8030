"""Stores tuning results as JSON, one file for each program, devices and versions.

Every process writes its own copy, since hosts may not share the folder. The newest
result that any process finds holds for all.
"""

import collections
import contextlib
import hashlib
import json
import os
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any

from jaxlab.overlap.tuning import consensus
from jaxlab.overlap.tuning.result import Row, Speedup, Tuning
from jaxlab.overlap.tuning.xla_options import read_flags
from jaxlab.system import files, logs
from jaxlab.system.package import installed_versions

logger = logs.get_logger(__name__)

FORMAT = 1
_IRRELEVANT_FLAGS = ("--xla_dump", "--xla_force_host_platform_device_count")


def hash_text(text: str) -> str:
    """Returns a short fingerprint."""
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def describe_setup(program: str, devices: Sequence[Any]) -> dict[str, str]:
    """Returns everything that a result depends on; `program` identifies the step."""
    kinds = collections.Counter(device.device_kind for device in devices)
    counts = " and ".join(f"{n} x {kind}" for kind, n in sorted(kinds.items()))
    processes = len({device.process_index for device in devices})
    slices = len({getattr(device, "slice_index", 0) for device in devices})
    packages = installed_versions(("jaxlab", "jax", "jaxlib", "libtpu"))
    versions = [f"{name} {version}" for name, version in packages.items()]
    if devices[0].platform != "cpu":
        versions.append(" ".join(devices[0].client.platform_version.split()))
    relevant = [x for x in read_flags() if not x.startswith(_IRRELEVANT_FLAGS)]
    return {
        "program": program,
        "devices": f"{counts}, {processes} process(es), {slices} slice(s)",
        "versions": ", ".join(versions),
        "flags": " ".join(sorted(relevant)),
    }


def locate(setup: dict[str, str]) -> Path:
    """Returns the file of a setup's result, in `$JAXLAB_CACHE/overlap`."""
    home = os.environ.get("JAXLAB_CACHE") or "~/.cache/jaxlab"
    folder = files.require_local(home, "JAXLAB_CACHE") / "overlap"
    return folder / f"{hash_text(json.dumps(setup, sort_keys=True))}.json"


def to_json(tuning: Tuning) -> dict[str, Any]:
    """Returns a result as it is stored."""
    rows = [row._asdict() | {"speedup": row.speedup._asdict()} for row in tuning.rows]
    fields = tuning._asdict() | {"rows": rows, "notes": list(tuning.notes)}
    del fields["step"]
    return {"format": FORMAT, **fields}


def from_json(stored: Any) -> Tuning:
    """Inverts `to_json`; raises ValueError for anything else."""
    try:
        if stored["format"] != FORMAT:
            raise ValueError(f"it has format {stored['format']!r:.20}, not {FORMAT}")
        rows = [Row(**x | {"speedup": Speedup(**x["speedup"])}) for x in stored["rows"]]
        setup = stored["setup"]
        date = stored["date"]
        notes = tuple(stored["notes"])
        tuning = Tuning(stored["winner"], tuple(rows), setup, date, notes)
        timed = [row.name for row in rows if not row.rejected]
        if tuning.winner not in timed or not isinstance(date, str):
            raise ValueError("its winner or date is invalid")
        str(tuning)  # fails for a field of the wrong type
    except (AttributeError, LookupError, OverflowError, TypeError) as error:
        raise ValueError(f"a field is missing or invalid: {error!r:.80}") from error
    return tuning


def save(tuning: Tuning) -> bool:
    """Writes a result; returns whether any process could. A failure is logged."""
    path = locate(tuning.setup)
    saved = write_json(path, to_json(tuning))
    with contextlib.suppress(OSError):
        _locate_blocking(tuning.setup).unlink()
    return any(consensus.all_gather(saved))


def load(setup: dict[str, str], names: Collection[str]) -> Tuning | None:
    """Returns the newest result of any process whose winner is among `names`."""

    def parse(stored: Any) -> Tuning:
        tuning = from_json(stored)
        if tuning.setup != setup or tuning.winner not in list(names):
            raise ValueError("it is for another program")
        return tuning

    results = gather_json(locate(setup), parse)
    return max(results, key=lambda tuning: tuning.date, default=None)


def gather_json[T](path: Path, parse: Callable[[Any], T]) -> list[T]:
    """Returns each process's copy of a file, if it has one that `parse` accepts."""
    local = None
    try:
        stored = json.loads(path.read_bytes())
        parse(stored)
        local = stored
    except FileNotFoundError, NotADirectoryError:
        pass
    except (LookupError, OSError, RecursionError, TypeError, ValueError) as error:
        logger.warning(f"ignoring the tuning result {path}: {error}; tune again")
    return [parse(x) for x in consensus.all_gather(local) if x is not None]


def save_blocking(setup: dict[str, str], reasons: dict[str, str]) -> None:
    """Records the candidates that blocked the devices, until a result is saved."""
    write_json(_locate_blocking(setup), reasons)


def load_blocking(setup: dict[str, str]) -> dict[str, str]:
    """Returns what any process has recorded with `save_blocking`."""
    local = {}
    with contextlib.suppress(OSError, RecursionError, TypeError, ValueError):
        local = dict(json.loads(_locate_blocking(setup).read_bytes()))
    return {k: str(v) for x in consensus.all_gather(local) for k, v in x.items()}


def _locate_blocking(setup: dict[str, str]) -> Path:
    return locate(setup).with_suffix(".blocking")


def write_json(path: Path, value: dict[str, Any]) -> bool:
    """Writes a file of the store; returns whether it could. A failure is logged."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        files.write_text(path, json.dumps(value, indent=1) + "\n")
    except OSError as error:
        logger.warning(
            f"cannot write {path}: {error.strerror}; set JAXLAB_CACHE to a writable "
            "folder"
        )
        return False
    return True
