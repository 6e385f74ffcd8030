"""Identifies the experiment to which an island's model belongs.

The identity is the model's lineage: a checksum of the initial weights, and the random
IDs of the islands that have trained them. It is stored beside the checkpoints.

An island belongs to a group in these cases:

- It starts at step 0, from weights with the group's initial checksum.
- It resumes with its lineage, and one island has trained both models. If no island of
  the group has ever resumed, equal initial weights are enough.
- It resumes without a lineage, and the group started from the same checkpoint.
"""

import hashlib
import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from jaxlab.errors import ConfigError
from jaxlab.islands import clock, lineage
from jaxlab.islands.clock import Progress
from jaxlab.islands.streaming import standing
from jaxlab.islands.streaming.standing import Standing

MIN_ROUND_STEPS = 50
"""The least length of a round, by which `clock` decides what is unrelated."""


class History(NamedTuple):
    """The lineage of a model, and the work in it."""

    progress: Progress
    standing: Standing


def name_root(checksum: int, step: int) -> str:
    """Returns the ancestor of weights of which nothing else is known."""
    root = f"{clock.ROOT}{checksum:x}"
    return f"{root}@{step}" if step else root


def start_history(start: Progress, root: str, record: Mapping[str, Any]) -> History:
    """Returns the history of the weights with which an island starts.

    Args:
        start: the island's ID and clock.
        root: the ID of the weights; see `name_root`.
        record: what `standing.encode_record` returned in an earlier start, or {}.
    """
    progress = start._replace(ancestors={root: start.step})
    unknown = History(progress, standing.start_standing(progress))
    stored = clock.decode_progress(record)
    if stored is None:
        return unknown
    latest = standing.decode_standing(record, stored)
    has_new_root = start.step == 0 and root not in stored.ancestors
    if has_new_root or start.step < latest.valid_from:
        return unknown
    progress = start._replace(ancestors=lineage.rewind_ancestors(stored, start.step))
    if start.step == 0:
        return History(progress, unknown.standing)
    rewound = standing.rewind(latest, stored, start.step)
    return History(progress, rewound._replace(is_resumed=True))


def forget_checksum(own: History) -> History:
    """Returns the history of weights that may have been loaded after their checksum."""
    root_step = max(own.progress.ancestors.values(), default=0)
    # New weights that start near zero also move far in their first steps.
    if own.standing.is_resumed or root_step == 0:
        return own
    ancestors = {clock.ROOT + own.progress.island: root_step}
    return own._replace(progress=own.progress._replace(ancestors=ancestors))


def adopt_history(own: History, source: History) -> History:
    """Returns an island's history after it has taken the model of `source`."""
    progress = clock.adopt_progress(own.progress, source.progress)
    # Under its old ID, former partners would take the new model for a relative.
    suffix = hashlib.sha256(progress.island.encode()).hexdigest()[:8]
    progress = progress._replace(
        island=f"{clock.island_name(progress.island)}/{suffix}"
    )
    valid_from = own.standing.valid_from
    if is_unrelated(own, source):
        valid_from = own.progress.step
    return History(progress, source.standing._replace(valid_from=valid_from))


def is_foreign(own: History, other: History) -> bool:
    """Returns whether nothing shows that two models belong to one experiment."""
    if own.standing.is_resumed and other.standing.is_resumed:
        # Experiments often share their initial weights, but never an island.
        islands = clock.list_islands(own.progress)
        return islands.isdisjoint(clock.list_islands(other.progress))
    return clock.find_common_step(own.progress, other.progress) is None


def is_unrelated(own: History, other: History, round_steps: int = 0) -> bool:
    """Returns whether two models are foreign, or have trained apart for too long."""
    round_steps = max(round_steps, MIN_ROUND_STEPS)
    has_parted = clock.is_unrelated(own.progress, other.progress, round_steps)
    return has_parted or is_foreign(own, other)


def parse_lineage(text: str) -> dict[str, Any]:
    """Returns the record in a result of `IslandLoop.lineage`, or raises ConfigError."""
    if text == "":
        return {}
    try:
        record = json.loads(text)
    except TypeError, ValueError:
        record = {}
    if clock.decode_progress(record) is None:
        raise ConfigError(
            f"lineage is {text!r:.40}, but must be a string that island.lineage() has "
            "returned: pass the one stored with the checkpoint, or remove it"
        )
    return record
