"""Reads who wrote a step's folder, its description and its metrics.

The description never changes, as the manifest has its hash, and other runs identify
their initial weights by the manifest. So later metrics have a file of their own, which
is replaced atomically and holds its own checksum.
"""

import contextlib
import enum
import hashlib
import json
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from jaxlab import storage
from jaxlab.checkpoint import flax_msgpack, foreign, layout, manifest
from jaxlab.checkpoint.layout import CorruptionError
from jaxlab.storage import AnyPath

BEST_METRIC = "eval/loss"
"""The metric that ranks checkpoints for `keep_best`; lower is better."""
Metrics = dict[str, float | str]
"""Metrics as they are stored. JSON has no NaN, so a non-finite value is a string."""


class Origin(enum.StrEnum):
    """The writer of a step's folder."""

    JAXLAB = enum.auto()
    """Only such a folder is ever moved, removed or added to."""
    ORBAX = enum.auto()
    """orbax, or Flax with or without it."""
    UNKNOWN = enum.auto()
    ABSENT = enum.auto()
    """The folder is missing or incomplete, as while another process removes it."""


class Inspection(NamedTuple):
    """The result of `inspect_folder`."""

    origin: Origin
    loss: float | None = None
    """Its `eval/loss`, if that is known and finite."""
    has_lost_metrics: bool = False
    """The added metrics are corrupt, so this may be the best checkpoint."""
    is_ranked: bool = False
    """It has all the metrics by which an orbax manager ranks its folder."""


def inspect_folder(folder: AnyPath) -> Inspection:
    """Identifies a step's folder by its contents; raises OSError if a read fails.

    Either a description or a manifest proves it to be jaxlab's, so that one may be
    corrupt.
    """
    digest = manifest.read_digest(folder, layout.DESCRIPTION, layout.CONTINUATION)
    if digest is None and not layout.is_committed(folder):
        is_flax = flax_msgpack.is_checkpoint(folder)
        return Inspection(Origin.ORBAX if is_flax else Origin.ABSENT)
    try:
        text = _read_description(folder)
        record = _parse_record(text)
    except CorruptionError:
        if digest is not None:
            return Inspection(Origin.JAXLAB)
        is_orbax = foreign.is_checkpoint(folder)
        return Inspection(Origin.ORBAX if is_orbax else Origin.UNKNOWN)
    if digest not in (None, hashlib.sha256(text).hexdigest()):
        return Inspection(Origin.JAXLAB)  # a corrupt one must not outrank a valid one
    try:
        metrics = record["metrics"] | _read_added(folder)
    except CorruptionError:
        return Inspection(Origin.JAXLAB, has_lost_metrics=True)
    is_ranked = has_tags(metrics, record.get("metric_tags", ()))
    return Inspection(Origin.JAXLAB, find_loss(metrics), is_ranked=is_ranked)


def has_tags(metrics: Metrics, tags: Sequence[str]) -> bool:
    """Returns whether there are any tags, and the metrics have them all."""
    return bool(tags) and set(tags) <= metrics.keys()


def find_loss(metrics: Metrics) -> float | None:
    """Returns `eval/loss`, if the metrics have it and it is finite."""
    loss = metrics.get(BEST_METRIC)
    return loss if isinstance(loss, float) else None


def encode_metrics(metrics: Mapping[str, Any] | None) -> Metrics:
    """Returns numbers or scalar arrays as they are stored."""
    numbers = {tag: float(value) for tag, value in (metrics or {}).items()}
    return {tag: x if math.isfinite(x) else str(x) for tag, x in numbers.items()}


def read_record(folder: AnyPath) -> dict[str, Any]:
    """Returns a checkpoint's description file; raises `CorruptionError`."""
    return _parse_record(_read_description(folder))


def is_continuation(folder: AnyPath) -> bool:
    """Returns whether jaxlab wrote a checkpoint in the layout of another program."""
    return layout.is_listed(folder / layout.CONTINUATION)


def _read_description(folder: AnyPath) -> bytes:
    name = layout.CONTINUATION if is_continuation(folder) else layout.DESCRIPTION
    with layout.detect_missing(folder, name):
        return (folder / name).read_bytes()


def _parse_record(text: bytes) -> dict[str, Any]:
    try:
        record = json.loads(text)
        for key in ("description", "metrics", "leaves"):
            if not isinstance(record, dict) or not isinstance(record.get(key), dict):
                raise ValueError(f"the key {key} is missing")
    except ValueError as error:
        raise CorruptionError(f"description is unreadable ({error})") from None
    return record


def read_metrics(folder: AnyPath) -> Metrics:
    """Returns all of a checkpoint's metrics; raises `CorruptionError` or OSError."""
    return read_record(folder)["metrics"] | _read_added(folder)


def add_metrics(folder: AnyPath, metrics: Metrics) -> None:
    """Adds metrics to a checkpoint durably; they replace those of the same tags."""
    try:
        added = _read_added(folder) | metrics
    except CorruptionError:  # nothing can be read from the file that this replaces
        added = metrics
    text = json.dumps({"metrics": added, "sha256": _hash_metrics(added)})
    storage.write_text(folder / layout.METRICS, text)
    layout.sync_folder(folder)


def _read_added(folder: AnyPath) -> Metrics:
    if not layout.is_listed(folder / layout.METRICS):
        return {}
    text = (folder / layout.METRICS).read_bytes()
    with contextlib.suppress(ValueError, KeyError, TypeError):
        stored = json.loads(text)
        if stored["sha256"] == _hash_metrics(stored["metrics"]):
            return stored["metrics"]
    raise CorruptionError(f"{layout.METRICS} has a checksum mismatch (sha256)")


def _hash_metrics(metrics: Metrics) -> str:
    return hashlib.sha256(json.dumps(metrics).encode()).hexdigest()
