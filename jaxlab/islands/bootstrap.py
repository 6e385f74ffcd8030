"""Identifies a group's configuration, and finds the final model that it stored."""

import hashlib
import json
import math
from collections.abc import Container
from pathlib import Path
from typing import Any

from jaxlab.checkpoint import shards
from jaxlab.islands import clock
from jaxlab.islands.clock import Progress
from jaxlab.islands.membership.profiles import Profile
from jaxlab.islands.membership.rendezvous import is_redis
from jaxlab.system.files import require_local

_HASHED_CONSTANTS = (
    50,
    1,
    {
        "outer_lr": 0.7,
        "momentum": 0.5,
        "gamma": None,
        "nesterov": False,
        "wire_dtype": "int8",
        "error_feedback": True,
        "exchange_inner": (),
    },
)
"""They configure nothing, but the names of stored final models depend on them."""


def fingerprint_run(model: dict[str, Any], weights: int, seed: int) -> str:
    """Summarizes what must be equal for two of the trainer's islands to average."""
    summary = f"{model.get('type', 'a model')} of {weights:,} weights with seed {seed}"
    return _format_fingerprint(summary, [model, [seed, *_HASHED_CONSTANTS]])


def fingerprint_loop(shapes: list[tuple[str, tuple[int, ...]]]) -> str:
    """Summarizes the dtypes and shapes of the arrays that a user's loop exchanges."""
    weights = sum(math.prod(shape) for _, shape in shapes)
    summary = f"a loop with {weights:,} weights"
    return _format_fingerprint(summary, [shapes, *_HASHED_CONSTANTS])


def _format_fingerprint(summary: str, values: list[Any]) -> str:
    # `locate_final` hashes this text, so rewording it would lose stored final models.
    digest = hashlib.sha256(json.dumps(values).encode()).hexdigest()[:8]
    return f"{summary}, by streaming gossip ({digest})"


def locate_final(where: str, fingerprint: str, profile: Profile) -> Path | None:
    """Returns the file for the group's final state; None if the store is Redis."""
    if is_redis(where):
        return None
    key = json.dumps([fingerprint, profile.steps, profile.settings], sort_keys=True)
    name = f"final-{hashlib.sha256(key.encode()).hexdigest()[:8]}.snapshot"
    return require_local(where, "--island.rendezvous, unless it is redis://,") / name


def find_final_of_rounds(folder: Path, own: Progress) -> Path | None:
    """Returns the final state that this island's group stored by exchanges in rounds.

    The file's name depends on the settings of those rounds, which no config has any
    more. So it is recognized by its lineage and the length of its run.
    """
    for path in sorted(folder.glob("final-*.snapshot")):
        try:
            header, _ = shards.read_header(path)
        except OSError, ValueError:
            continue
        final = clock.decode_progress(header.description.get("progress"))
        if final is None or not is_state_of_rounds(header.leaves):
            continue
        is_related = clock.list_islands(own) & clock.list_islands(final)
        if is_related and final.steps == own.steps:
            return path
    return None


def is_state_of_rounds(leaves: Container[str]) -> bool:
    """Returns whether a file's leaves are a whole train state, with an outer state."""
    return "opt_state/replica_std" in leaves
