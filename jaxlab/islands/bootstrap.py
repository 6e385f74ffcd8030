"""Passes a whole train state to an island that joins, or that takes the final one."""

import hashlib
import json
import tempfile
from pathlib import Path
from typing import Any

import chex
import jax
import numpy as np

from jaxlab.checkpoint import shards
from jaxlab.checkpoint.leaves import leaf_types
from jaxlab.islands import clock
from jaxlab.islands.clock import Progress
from jaxlab.islands.membership.profiles import Profile
from jaxlab.islands.membership.rendezvous import is_redis
from jaxlab.system.files import require_local


def read_progress(description: dict[str, Any], steps: int) -> Progress:
    """Returns the clock of a serialized state; version 0.2 recorded only the step."""
    progress = clock.decode_progress(description.get("progress"))
    return progress or Progress("", min(int(description["step"]), steps), steps, {})


def locate_final(where: str, fingerprint: str, profile: Profile) -> Path | None:
    """Returns the file for the group's final state; None if the store is Redis."""
    if is_redis(where):
        return None
    key = json.dumps([fingerprint, profile.steps, profile.settings], sort_keys=True)
    name = f"final-{hashlib.sha256(key.encode()).hexdigest()[:8]}.snapshot"
    return require_local(where, "--island.rendezvous, unless it is redis://,") / name


def serialize_state(state: chex.ArrayTree, description: dict[str, Any]) -> bytes:
    """Serializes a train state in the file format of `checkpoint.snapshot`."""
    pieces = [
        (leaf, tuple((0, n) for n in x.shape), np.asarray(x))
        for leaf, x in enumerate(jax.tree.leaves(state))
    ]
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "state"
        header = shards.Header(description, leaf_types(state), ())
        shards.write_file(path, header, pieces)
        return path.read_bytes()


def install_snapshot(data: bytes, folder: Path) -> tuple[Path, dict[str, Any]]:
    """Writes the output of `serialize_state` to `folder` as the newest snapshot.

    Returns the snapshot's path and its description, which must include `step`.
    """
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / "of-another-island.part"
    path.write_bytes(data)
    description = shards.read_header(path)[0].description
    snapshot = folder / f"{int(description['step'])}-0of1.snapshot"
    return path.rename(snapshot), description
