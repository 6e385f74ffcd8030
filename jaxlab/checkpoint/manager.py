"""Asynchronous, atomic checkpoints in a folder or a bucket, verified on restore.

`save` copies the state and returns; a thread then writes each process's shards in the
background, with checksums. `restore` verifies what it reads against those.

    <step>/state/                 the arrays, as an orbax checkpoint; see `orbax_io`
    <step>/description/metadata   JSON: the caller's description, metrics, the leaves
    <step>/metrics.json           metrics that were added later; see `records`
    <step>/manifest.json          written last; see `manifest` and `layout`

In a folder that orbax or Flax began, it has their layout instead; see `continuation`.
With `orbax_layout`, an empty folder gets orbax's default layout in the same way.

If a checkpoint's contents prove that jaxlab wrote it, it is moved to `damaged/` when
its bytes are wrong, and removed when it has expired. Any other is moved only by a
rollback; see `save`. A failed read raises an error and changes nothing, and so does a
restore from a folder whose checkpoints are all corrupt.

In a multi-process job, all processes call these functions in the same order, and get
the same results and errors. Only process 0 lists, commits, moves and removes.
"""

import contextlib
import dataclasses
import functools
import json
import operator
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any, NamedTuple, SupportsIndex

import jax

from jaxlab.checkpoint import (
    arrays,
    chunks,
    continuation,
    drift,
    foreign,
    layout,
    leaves,
    manifest,
    matching,
    nnx_objects,
    orbax_io,
    preflight,
    ranking,
    records,
    retention,
    series,
    shared_variables,
    writer,
)
from jaxlab.checkpoint.layout import CorruptionError
from jaxlab.checkpoint.records import BEST_METRIC, Origin
from jaxlab.checkpoint.retention import Remaining, RetentionPolicy
from jaxlab.errors import CheckpointError, ConfigError, UserError
from jaxlab.parallel.multihost import all_gather_text, broadcast_from_process_0
from jaxlab.storage import AnyPath, StorageError, as_path
from jaxlab.system.files import absolute_path
from jaxlab.system.logs import Sink, get_logger

logger = get_logger(__name__)


class AllCorruptError(CheckpointError):
    """Every checkpoint in a folder has proved to be corrupt."""


@dataclasses.dataclass
class Checkpoints:
    """An open checkpoint folder, as returned by `open_checkpoints`; a context manager.

    Attributes:
        folder: the path as the caller gave it, for messages.
        root: the absolute path or the URL.
        read_only: if true, nothing in the folder is written, moved or removed.
        keep: the retention policy.
        damaged: steps whose folders cannot be restored, and were not moved away.
        writing: step of the most recently started save, or -1.
        steps: steps of the complete checkpoints.
        pending: the save in progress, and the steps that remain if it succeeds.
        foreign: the folder's name for each step that orbax or Flax wrote.
        lineage: the steps that were saved or restored on the way to the current state.
        names: the folder's name for each step that was found or saved.
        ignored: the names in the folder that are none of its checkpoints.
        template: the layout of new checkpoints, if another program began the folder.
        orbax_layout: whether the first checkpoint gets orbax's default layout.
        initial: the state that `resume` got, and that a restart will pass again.
        warned: the topics of the warnings that are given only once.
    """

    folder: AnyPath
    root: AnyPath
    read_only: bool
    keep: RetentionPolicy
    damaged: set[int] = dataclasses.field(default_factory=set)
    writing: int = -1
    steps: set[int] = dataclasses.field(default_factory=set)
    pending: tuple[Future[Remaining], set[int]] | None = None
    foreign: dict[int, str] = dataclasses.field(default_factory=dict)
    lineage: set[int] = dataclasses.field(default_factory=set)
    names: dict[int, str] = dataclasses.field(default_factory=dict)
    ignored: list[str] = dataclasses.field(default_factory=list)
    template: continuation.Template | None = None
    orbax_layout: bool = False
    initial: matching.Target | None = dataclasses.field(default=None, repr=False)
    warned: set[str] = dataclasses.field(default_factory=set)

    def wait(self) -> None:
        """Blocks until the pending save is stored; raises UserError if it failed."""
        if self.pending is None:
            return
        future, _ = self.pending
        error = writer.finish_save(future)
        self.pending = None
        if error is None:
            _update_steps(self, future.result())
            return
        self.keep.set_loss(self.writing, None)
        self.lineage.discard(self.writing)
        if not isinstance(error, OSError):
            raise error
        disk_full = re.search("no space left|quota exceeded", str(error), re.IGNORECASE)
        raise UserError(
            f"checkpoint {self.writing} was not written to {self.folder}: "
            f"{'no space left; free some' if disk_full else error} (earlier "
            "checkpoints are intact)"
        ) from error

    def check(self) -> None:
        """Raises as `wait` does if the pending save has already failed."""
        if self.pending is not None:
            future, _ = self.pending
            if future.done() and future.exception() is not None:
                self.wait()

    def close(self) -> None:
        """Waits for the pending save, like `wait`."""
        self.wait()

    def __enter__(self) -> Checkpoints:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _list_own(manager: Checkpoints) -> set[int]:
    """Returns the steps to which the retention applies."""
    return manager.steps - manager.damaged - manager.foreign.keys()


def _update_steps(manager: Checkpoints, remaining: Remaining) -> None:
    steps = set(map(int, remaining))
    manager.steps = (manager.steps - _list_own(manager)) | steps
    manager.damaged -= steps
    manager.keep.losses = {int(k): x for k, x in remaining.items() if x is not None}


def open_checkpoints(
    folder: str | AnyPath,
    *,
    keep_last: int = 2,
    keep_best: int = 1,
    read_only: bool = False,
    keep_every: int = 0,
    orbax_layout: bool = False,
) -> Checkpoints:
    """Opens or creates a checkpoint folder; orbax or Flax may have begun it.

    Args:
        folder: a folder, or an s3:// or gs:// URL, used only for checkpoints.
        keep_last: number of most recent checkpoints to keep, at least 1.
        keep_best: number with the lowest finite `eval/loss` to keep as well.
        read_only: never move, remove or save anything; safe while a job writes here.
        keep_every: also keep each checkpoint whose step is a multiple of this; 0: none.
        orbax_layout: begin an empty folder in the default layout of orbax's
            `CheckpointManager`, whose `restore(step)` then returns the state. A folder
            that has checkpoints keeps their layout.

    Raises:
        ConfigError: `keep_last`, `keep_best` or `keep_every` is too small.
        UserError: the folder cannot be created or read, or cannot take a checkpoint.

    Examples:
        >>> from jaxlab import checkpoint
        >>> with checkpoint.open_checkpoints("checkpoints", keep_last=3) as manager:
        ...     checkpoint.list_steps(manager)
        []
    """
    if keep_last < 1 or keep_best < 0:
        raise ConfigError(
            f"keep_last is {keep_last} and keep_best is {keep_best}, "
            "but they must be at least 1 and 0"
        )
    if keep_every < 0:
        raise ConfigError(
            f"keep_every is {keep_every}, but must be a number of steps, or 0 (none)"
        )
    folder = as_path(folder)
    root = absolute_path(folder) if isinstance(folder, Path) else folder
    if not read_only:
        broadcast_from_process_0(
            functools.partial(preflight.prepare_folder, folder, root)
        )
    keep = RetentionPolicy(keep_last, keep_best, every=keep_every)
    manager = Checkpoints(folder, root, read_only, keep, orbax_layout=orbax_layout)
    _reload(manager)
    if orbax_layout and not read_only and list_steps(manager) and not manager.template:
        _warn(
            f"orbax_layout has no effect, as the checkpoints in {folder} have jaxlab's "
            "layout; choose an empty folder"
        )
    return manager


def _reload(manager: Checkpoints) -> None:
    """Reads the folder's steps; unless it is read-only, also what a save needs."""
    root = manager.root

    def scan() -> tuple[list[tuple[int, str]], list[str], list[Any], Any]:
        with layout.report_unreachable(manager.folder):
            names, ignored = series.find_series(root)
            pairs = sorted(names.items())
            folders = [] if manager.read_only else [root / name for _, name in pairs]
            inspections = layout.map_threads(records.inspect_folder, folders)
            template = continuation.find_template(folders, inspections)
        return pairs, ignored, inspections, template

    pairs, manager.ignored, inspections, template = broadcast_from_process_0(scan)
    manager.template = continuation.Template(*template) if template else None
    manager.names = dict(pairs)
    manager.steps = set(manager.names)
    manager.foreign = {}
    manager.keep.losses = {}
    for (step, name), inspection in zip(pairs, inspections, strict=False):
        origin, loss, _, is_ranked = inspection
        manager.keep.set_loss(step, loss)
        manager.keep.set_ranked(step, is_ranked)
        if origin == Origin.ORBAX:
            manager.foreign[step] = name
        elif origin == Origin.UNKNOWN:
            manager.damaged.add(step)
            _warn(_describe_unknown(manager.folder / name))


def _warn(message: str) -> None:
    if jax.process_index() == 0:
        logger.warning(message)


def _warn_once(manager: Checkpoints, topic: str, message: str | None) -> None:
    if message is not None and topic not in manager.warned:
        manager.warned.add(topic)
        _warn(message)


def _describe_unknown(path: AnyPath) -> str:
    return (
        f"{path} is not recognized as a checkpoint of jaxlab or orbax, and is left as "
        "it is; move it away before that step is saved"
    )


def list_steps(manager: Checkpoints) -> list[int]:
    """Returns the steps that have a checkpoint, ascending, including a pending save."""
    steps = manager.steps if manager.pending is None else manager.pending[1]
    return sorted(steps - manager.damaged)


def latest_description(manager: Checkpoints, step: int | None = None) -> dict[str, Any]:
    """Returns the description of the latest readable checkpoint, or {} if none.

    With `step`, only that checkpoint is considered.
    """
    steps = [x for x in list_steps(manager) if step in (None, x)]
    folders = list(_locate_all(manager, steps).values())
    return broadcast_from_process_0(lambda: read_latest(folders, "description"))


def latest_leaves(manager: Checkpoints) -> dict[str, str]:
    """Returns the `leaf_types` of the latest readable checkpoint, or {} if none."""
    folders = list(_locate_all(manager, list_steps(manager)).values())
    return broadcast_from_process_0(lambda: read_latest(folders, "leaves"))


def read_latest(folders: Sequence[AnyPath], key: str) -> dict[str, Any]:
    """Returns an entry of the last readable description file, or {}; no collective."""
    for folder in reversed(folders):
        with (
            layout.report_unreachable(folder.parent),
            contextlib.suppress(CorruptionError),
        ):
            return records.read_record(folder)[key]
    return {}


def save(
    manager: Checkpoints,
    step: SupportsIndex,
    state: Any,
    description: dict[str, Any] | None = None,
    metrics: Mapping[str, Any] | None = None,
    force: bool = False,
    before_commit: Callable[[], object] | None = None,
    custom_metadata: Mapping[str, Any] | None = None,
) -> bool:
    """Starts an asynchronous save; the state may be donated once this returns.

    First waits for any pending save. If that one failed, this one is started all the
    same, and then the error is raised. A save that is pending when the program exits is
    finished.

    Args:
        manager: from `open_checkpoints`.
        step: number of optimizer steps taken.
        state: pytree of arrays with any sharding, numbers and strings. It may hold NNX
            objects and Equinox modules. Functions in it are not stored. Values on the
            host must be equal in all processes.
        description: JSON metadata; `restore` checks that its "model" matches.
        metrics: stored too; `eval/loss` ranks the checkpoints for `keep_best`. If
            `manager` has saved or restored this step, they are added to its checkpoint.
        force: roll back to this step, so that a restart resumes from it. The
            checkpoints of later steps are moved to `rolled_back/`, and so is one of
            this step that `manager` has neither saved nor restored.
        before_commit: called in process 0's background thread before the checkpoint
            counts, to store what must not be older than it, such as metrics.
        custom_metadata: JSON for orbax's `metadata(step)`, as in its own `save`. In a
            folder of orbax it is required if the last checkpoint has some.

    Returns:
        False if skipped, because this step has a checkpoint.

    Raises:
        ConfigError: only a later step has a checkpoint, and `force` is not set.
        UserError: this or the previous save failed. Earlier checkpoints are intact.

    Examples:
        >>> import jax.numpy as jnp
        >>> from jaxlab import checkpoint
        >>> with checkpoint.open_checkpoints("saved") as manager:
        ...     checkpoint.save(manager, 1, {"w": jnp.ones(2)}, {}, {"eval/loss": 0.5})
        True
    """
    _check_writable(manager)
    arguments = state, description, metrics, force, before_commit, custom_metadata
    start = functools.partial(_start_save, manager, check_step(step), *arguments)
    try:
        manager.wait()
    except UserError:
        start()
        raise
    return start()


def _start_save(
    manager: Checkpoints,
    step: int,
    state: Any,
    description: dict[str, Any] | None,
    metrics: Mapping[str, Any] | None,
    force: bool,
    before_commit: Callable[[], object] | None,
    custom_metadata: Mapping[str, Any] | None,
) -> bool:
    """Implements `save`, once no other save is pending."""
    encoded = records.encode_metrics(metrics)
    abandoned = _list_abandoned(manager, step) if force else []
    existing = [x for x in list_steps(manager) if x not in abandoned]
    if existing and step < existing[-1] and step not in existing:
        raise ConfigError(
            f"cannot save step {step}, as {manager.folder} is at step {existing[-1]}; "
            "resume from that, choose another folder, or roll back with force=True"
        )
    if step in existing:
        _roll_back(manager, abandoned)
        # Any other checkpoint of this step holds another state than the one measured.
        if encoded and step in manager.lineage & _list_own(manager):
            record_metrics(manager, step, encoded)
        elif encoded:
            _warn(
                f"step {step} and its metrics were not saved, as {manager.folder} has "
                "a checkpoint of that step"
            )
        return False
    _check_metadata(custom_metadata)
    state, json_items = _split_json_items(manager, state, custom_metadata)
    flat, record = _make_record(manager, state, description, encoded)
    json_files = continuation.encode_json_items(json_items)
    texts = [leaves.Leaf(item, item, json.dumps(x)) for item, x in json_items.items()]
    arrays.check_host_values([*flat.leaves, *texts])
    if manager.orbax_layout and not existing and manager.template is None:
        manager.template = continuation.make_default_template(flat)
    name, items, make_metadata = _plan_files(
        manager, step, flat, json_files, record, custom_metadata or {}
    )
    shards = {item: arrays.copy_to_host(x.leaves) for item, x in items.items()}
    _roll_back(manager, abandoned)  # only now, when nothing rejects the save
    if manager.template is not None:
        has_some = bool(custom_metadata)
        manager.template = manager.template._replace(has_custom_metadata=has_some)
    committed = [x.name for x in _locate_all(manager, existing).values()]
    manager.writing = step
    manager.names[step] = name
    manager.lineage.add(step)
    manager.keep.set_loss(step, records.find_loss(encoded))
    _note_ranking(manager, step, encoded, records.has_tags(encoded, list_tags(manager)))
    own = _list_own(manager) | {step}
    expire = functools.partial(
        retention.remove_expired, _locate_all(manager, own), manager.keep, step
    )
    request = writer.SaveRequest(
        manager.root, name, make_metadata, shards, committed, expire, before_commit
    )
    kept = manager.keep.select(own, step) | manager.foreign.keys()
    manager.pending = writer.start_save(request), kept
    return True


def _list_abandoned(manager: Checkpoints, step: int) -> list[int]:
    """Returns the checkpoints' steps that do not lead to a run's state at `step`."""
    first = step + 1 if step in manager.lineage else step
    return [x for x in list_steps(manager) if x >= first]


def _roll_back(manager: Checkpoints, abandoned: Sequence[int]) -> None:
    for step in abandoned:
        path = _move_aside(manager, step, layout.ROLLED_BACK)
        _warn(f"checkpoint {step} is rolled back, and has been moved to {path}")


def _move_aside(manager: Checkpoints, step: int, subfolder: str) -> AnyPath:
    """Takes a checkpoint out of use, and returns its new path, for messages."""

    def move() -> str:
        with layout.report_unreachable(manager.folder):
            return layout.move_aside(_locate(manager, step)[0], subfolder)

    name = broadcast_from_process_0(move)
    manager.steps.discard(step)
    manager.lineage.discard(step)
    manager.foreign.pop(step, None)
    manager.keep.set_loss(step, None)
    return manager.folder / subfolder / name


def _check_metadata(custom_metadata: Mapping[str, Any] | None) -> None:
    try:
        json.dumps(dict(custom_metadata or {}))
    except (TypeError, ValueError) as error:
        raise UserError(f"custom_metadata must be a dict of JSON: {error}") from error


def _split_json_items(
    manager: Checkpoints, state: Any, custom_metadata: Mapping[str, Any] | None
) -> tuple[Any, dict[str, Any]]:
    """Returns a state without orbax's JSON items, and those; none may be missing."""
    template = manager.template
    if template is None:
        return state, {}
    state, json_items = foreign.split_json_items(state, template.json_items)
    continuation.check_complete(template, manager.folder, json_items, custom_metadata)
    return state, json_items


def list_tags(manager: Checkpoints) -> list[str]:
    """Returns the metrics by which an orbax manager ranks the folder, if one does."""
    return [] if manager.template is None else manager.template.metric_tags


def _note_ranking(
    manager: Checkpoints, step: int, metrics: records.Metrics, is_ranked: bool
) -> None:
    """Records whether an orbax manager ranks a step; warns if `metrics` fall short."""
    manager.keep.set_ranked(step, is_ranked)
    tags = list_tags(manager)
    if tags and metrics and not is_ranked:
        rule = ranking.describe(manager.folder, tags, keeps_ranked=False)
        _warn_once(manager, "ranking", f"step {step} is not ranked yet: {rule}")
    # orbax's `best_step()` reads any metric, and cannot know of a step that expired.
    may_lose_best = manager.orbax_layout and manager.keep.best and not tags
    if may_lose_best and metrics and BEST_METRIC not in metrics:
        message = (
            f"keep_best ranks by {BEST_METRIC}, but step {step} has only the metrics "
            f"{', '.join(metrics)}; add that one, or your best step may expire"
        )
        _warn_once(manager, "ranking", message)


def _make_record(
    manager: Checkpoints,
    state: Any,
    description: dict[str, Any] | None,
    metrics: records.Metrics,
) -> tuple[leaves.FlatState, dict[str, Any]]:
    """Returns the leaves to write, and the contents of the description file."""
    flat = leaves.flatten(state)
    record: dict[str, Any] = {
        "description": description or {},
        "metrics": metrics,
        "leaves": leaves.describe_types(flat),
    }
    if weak := leaves.list_weak(flat):
        record["weak"] = weak
    if aliases := shared_variables.list_aliases(state, flat):
        record["aliases"] = {alias: [x.name, x.path] for alias, x in aliases.items()}
    initial = manager.initial
    if initial is not None and (changed := drift.list_changed(initial.flat, flat)):
        if changes := drift.describe(initial.flat, flat, changed):
            record["drift"] = changes._asdict()
        _warn_once(manager, "drift", matching.predict_rejection(initial, record))
    return flat, record


def _plan_files(
    manager: Checkpoints,
    step: int,
    state: leaves.FlatState,
    json_files: continuation.Files,
    record: dict[str, Any],
    custom_metadata: Mapping[str, Any],
) -> tuple[str, dict[str, leaves.FlatState], Callable[[], dict[str, bytes]]]:
    """Decides how a checkpoint is laid out: in jaxlab's way, or by the template.

    `json_files` are those of orbax's JSON items, and `record` is the contents of the
    checkpoint's description file.

    Returns:
        The name of the step's folder; the part of the state that goes into each item,
        by the item's name; and a function that returns the metadata files.
    """
    template = manager.template
    if template is None:
        outline = orbax_io.outline_state(state)
        text = json.dumps(record).encode()
        make_metadata = functools.partial(
            orbax_io.make_metadata, outline, text, custom_metadata
        )
        return str(step), {layout.STATE: state}, make_metadata
    name = template.format_name(step)
    items = continuation.split_state(template, state)
    if items is None:
        _warn(
            f"the state is no dict of {', '.join(template.items)}, the items in "
            f"{manager.folder}; orbax finds it in {name} as the item {layout.STATE}"
        )
        template = template._replace(marker={})
        items = {layout.STATE: state}
        json_files = {}
    record = record | {"name": name, "metric_tags": template.metric_tags}
    text = json.dumps(record).encode()
    make_metadata = functools.partial(
        continuation.make_metadata,
        template,
        items,
        json_files,
        record["metrics"],
        text,
        custom_metadata,
    )
    return name, items, make_metadata


def set_initial_state(manager: Checkpoints, state: Any) -> None:
    """Lets later saves record how their states differ from this one; see `drift`."""
    if manager.template is not None:
        state, _ = foreign.split_json_items(state, manager.template.json_items)
    manager.initial = matching.make_abstract_target(state)


def _check_writable(manager: Checkpoints) -> None:
    if manager.read_only:
        raise UserError(f"cannot save to {manager.folder}: it was opened read-only")


def record_metrics(
    manager: Checkpoints, step: SupportsIndex, metrics: Mapping[str, Any]
) -> None:
    """Adds metrics to a step's checkpoint, as if `save` had received them.

    It waits for a pending save, and returns once the metrics are stored and the
    checkpoints that they outrank are removed. `records.read_metrics` reads them.

    Raises:
        UserError: the pending save or this write failed, or the step has no checkpoint.
    """
    _check_writable(manager)
    step = check_step(step)
    manager.wait()
    encoded = records.encode_metrics(metrics)
    folder, _ = _locate(manager, step)

    def store() -> tuple[Remaining, bool]:
        with layout.report_unreachable(manager.folder):
            if records.inspect_folder(folder).origin != Origin.JAXLAB:
                raise CheckpointError(
                    f"cannot store the metrics of step {step}, as {manager.folder} has "
                    "no checkpoint of it that jaxlab wrote"
                )
            if encoded:
                records.add_metrics(folder, encoded)
                ranking.update_file(folder)
            inspection = records.inspect_folder(folder)
        manager.keep.set_loss(step, inspection.loss)
        own = _locate_all(manager, _list_own(manager) | {step})
        return retention.remove_expired(own, manager.keep, step), inspection.is_ranked

    remaining, is_ranked = broadcast_from_process_0(store)
    _update_steps(manager, remaining)
    _note_ranking(manager, step, encoded, is_ranked)


def check_step(step: Any) -> int:
    """Returns a step, which may be a scalar array, as a Python int."""
    with contextlib.suppress(TypeError):
        if (number := operator.index(step)) >= 0:
            return number
    raise ConfigError(f"step is {step!r}, but must be one integer of at least 0")


def restore(
    manager: Checkpoints,
    abstract_state: Any,
    *,
    description: dict[str, Any] | None = None,
    log: Sink = print,
    step: int | None = None,
    partial: bool = False,
    in_place: bool = False,
    donate: bool = False,
) -> tuple[Any, int] | None:
    """Restores the latest valid checkpoint exactly, sharded like `abstract_state`.

    It may be one that orbax or Flax wrote, which has no description and no checksums.

    Args:
        manager: from `open_checkpoints`.
        abstract_state: a state like the saved one, whose arrays may be
            `jax.ShapeDtypeStruct`. It gives the kind of each leaf (JAX, NumPy or
            Python) and the shardings, on any mesh. An array without one is uncommitted.
        description: if given, its "model" must equal the checkpoint's.
        log: called on process 0 for each corrupt or unverified checkpoint.
        step: restore this step, and never fall back to another.
        partial: `abstract_state` may omit leaves (or have None for them), which are
            then not read.
        in_place: update the NNX objects in `abstract_state`, rather than clones.
        donate: delete the JAX arrays in `abstract_state` once a checkpoint matches
            them and before it is read, so that the devices hold only one state.

    Returns:
        The state and its step, or None if the folder never had a checkpoint.

    Raises:
        UserError: the checkpoint's model, or its array names, shapes or dtypes, differ.
        CheckpointError: a read failed, all checkpoints are corrupt, or `step` is
            corrupt or absent.

    Examples:
        >>> import jax.numpy as jnp
        >>> from jaxlab import checkpoint
        >>> with checkpoint.open_checkpoints("restored") as manager:
        ...     _ = checkpoint.save(manager, 7, {"w": jnp.ones(2)}, {})
        ...     checkpoint.restore(manager, {"w": jnp.zeros(2)}, description={})
        ({'w': Array([1., 1.], dtype=float32)}, 7)
    """
    manager.wait()
    steps = list_steps(manager)
    if step is not None and step not in steps:
        raise CheckpointError(
            f"{manager.folder} has no checkpoint of step {step}; it has "
            f"{', '.join(map(str, steps[-10:])) or 'none'}"
        )
    log = log if jax.process_index() == 0 else lambda line: None
    leaves.flatten(abstract_state)  # rejects a leaf even if there is no checkpoint
    request = _RestoreRequest(abstract_state, description, partial, log, donate)
    while candidates := [x for x in list_steps(manager) if step in (None, x)]:
        candidate = candidates[-1]
        try:
            state, json_items = _restore_step(manager, candidate, request)
        except (CorruptionError, CheckpointError) as error:
            _skip_step(manager, candidate, error, is_required=step is not None, log=log)
            continue
        manager.lineage = {x for x in manager.lineage if x < candidate} | {candidate}
        target, _ = foreign.split_json_items(abstract_state, json_items)
        state = nnx_objects.merge(target, state, in_place)
        return (state | json_items if json_items else state), candidate
    if manager.damaged or broadcast_from_process_0(lambda: _has_quarantined(manager)):
        raise _explain_unrestorable(manager)
    return None


class _RestoreRequest(NamedTuple):
    """The arguments of `restore`."""

    abstract_state: Any
    description: dict[str, Any] | None
    partial: bool
    log: Sink
    donate: bool


_Restored = tuple[Any, dict[str, Any]]
"""A state without orbax's JSON items, and those of them that the caller's state has."""


def _locate(manager: Checkpoints, step: int) -> tuple[AnyPath, AnyPath]:
    """Returns a step's folder, and its spelling for messages."""
    name = manager.names.get(step, str(step))
    return manager.root / name, manager.folder / name


def _locate_all(manager: Checkpoints, steps: Iterable[int]) -> dict[int, AnyPath]:
    """Returns the folder of each step, ascending."""
    return {step: _locate(manager, step)[0] for step in sorted(steps)}


def _read_origin(manager: Checkpoints, step: int) -> Origin:
    folder, path = _locate(manager, step)

    def read() -> Origin:
        try:
            return records.inspect_folder(folder).origin
        except (OSError, StorageError) as error:
            message = _describe_failure(f"checkpoint {path}", error)
            raise CheckpointError(message) from error

    return Origin(broadcast_from_process_0(read))


def _restore_step(
    manager: Checkpoints, step: int, request: _RestoreRequest
) -> _Restored:
    """Restores one checkpoint; raises the same error on all processes or on none."""
    folder, path = _locate(manager, step)
    subject = f"checkpoint {path}"

    def verify() -> bool:
        if not layout.is_listed(folder / layout.MANIFEST):
            return False
        manifest.verify_files(folder, jax.process_index(), jax.process_count())
        return True

    def load() -> _Restored:
        record = records.read_record(folder)
        if not verified:
            request.log(
                f"checkpoint {path} has no manifest.json; restoring it unverified"
            )
        if records.is_continuation(folder):
            return _load_items(folder, path, request, record)
        try:
            return _load_own(folder, path, request, record), {}
        except FileNotFoundError:
            # TensorStore reports some failed reads in this way too, so seek the proof.
            if not verified:
                with chunks.translate_errors(reading=True):
                    chunks.Reader(folder).verify()
            raise

    if _read_origin(manager, step) == Origin.ORBAX:
        return run_on_all_processes(lambda: _load_items(folder, path, request), subject)
    verified = run_on_all_processes(verify, subject)
    return run_on_all_processes(load, subject)


def _load_own(
    folder: AnyPath, path: AnyPath, request: _RestoreRequest, record: dict[str, Any]
) -> Any:
    state, description, partial, log, donate = request
    given = matching.make_target(state)
    followed = given if partial else matching.follow_drift(given, record, log)
    read = functools.partial(arrays.read_leaves, folder)
    aliases = record.get("aliases", {})
    target, stored, read = matching.adapt(
        followed, record["leaves"], aliases, read, log
    )
    matching.check_target(
        record["description"], stored, description, target, partial, path
    )
    if donate:
        leaves.delete_arrays(given.flat)
    if stored:  # orbax must be able to read the checkpoint too
        orbax_io.read_tree_metadata(folder, layout.STATE)
    return leaves.load(target, stored, set(record.get("weak", ())), read)


def _load_items(
    folder: AnyPath,
    path: AnyPath,
    request: _RestoreRequest,
    record: dict[str, Any] | None = None,
) -> _Restored:
    """Loads a checkpoint in the layout of orbax or Flax; jaxlab's has a record."""
    state, description, partial, log, donate = request
    json_items = foreign.list_json_items(folder)
    state, wanted = foreign.split_json_items(state, json_items)
    given = matching.make_target(state)
    followed = given if partial else matching.follow_drift(given, record or {}, log)
    stored, read = foreign.open_state(folder, followed.flat)
    names = {leaf.name for leaf in followed.flat.leaves}
    aliases = record.get("aliases", {}) if record else {}
    aliases = {k: x for k, x in aliases.items() if k in names and x[0] in stored}
    target, stored, read = matching.adapt(followed, stored, aliases, read, log)
    if record is None:  # orbax records no model or weak types, so the target decides
        record = {"description": {}, "weak": stored}
        description = None
    remedy = _choose_remedy(state, foreign.list_items(folder))
    matching.check_target(
        record["description"], stored, description, target, partial, path, remedy
    )
    for item in foreign.list_other_items(folder):
        if item not in wanted:
            log(f"checkpoint {path} also has the item {item}, which is not restored")
    values = {item: foreign.read_json_item(folder, item) for item in wanted}
    if donate:
        leaves.delete_arrays(given.flat)
    return leaves.load(target, stored, set(record.get("weak", ())), read), values


def _choose_remedy(state: Any, items: Sequence[str]) -> str:
    """Returns the remedy for a state that does not fit these pytree items of orbax."""
    keys = set(state) if isinstance(state, dict) else set()
    if keys == {*items, foreign.METRICS_ITEM} != set(items):
        return (
            f"orbax's item {foreign.METRICS_ITEM} holds the step's metrics, so omit it "
            "from the state, and pass its values to `save` as metrics="
        )
    if len(items) > 1 and keys != set(items):
        return f"pass a dict of orbax's items {', '.join(items)} as the state"
    return matching.STATE_REMEDY


def _skip_step(
    manager: Checkpoints, step: int, error: Exception, is_required: bool, log: Sink
) -> None:
    """Takes a step that failed to restore out of `list_steps`, or raises an error."""
    _, path = _locate(manager, step)
    origin = _read_origin(manager, step)
    if origin == Origin.ABSENT:
        _reload(manager)
        # A running job removes a checkpoint only after it has written a later one.
        if is_required or max(list_steps(manager), default=-1) <= step:
            raise CheckpointError(f"checkpoint {path} has disappeared; start again")
    elif not isinstance(error, CorruptionError):
        raise error
    elif origin == Origin.ORBAX:
        raise CheckpointError(_describe_failure(f"checkpoint {path}", error)) from error
    elif is_required:
        raise CheckpointError(
            f"checkpoint {path} is corrupt: {error}; choose another step"
        )
    elif origin == Origin.UNKNOWN:
        manager.damaged.add(step)
        log(_describe_unknown(path))
    else:
        log(f"checkpoint {path} is corrupt: {error}; {_quarantine(manager, step)}")


def _explain_unrestorable(manager: Checkpoints) -> CheckpointError:
    remedy = "put a valid copy back, or choose another folder to start from scratch"
    steps = sorted(manager.damaged)
    if unknown := [x for x in steps if _read_origin(manager, x) != Origin.JAXLAB]:
        return CheckpointError(
            f"{manager.folder} has no checkpoint that can be restored, and its folder "
            f"{unknown[-1]} is not recognized as one; move that away, {remedy}"
        )
    return AllCorruptError(
        f"all checkpoints in {manager.folder} are corrupt (see "
        f"{manager.folder / layout.QUARANTINE}): {remedy}"
    )


def _describe_failure(subject: str, error: Exception) -> str:
    cause = f"{type(error).__name__}: {str(error).strip()}".partition("\n")[0]
    return (
        f"{subject} could not be restored: {cause:.300}; it is unchanged, "
        "so start again, or move it away to resume from an older one"
    )


def run_on_all_processes(work: Callable[[], Any], subject: str) -> Any:
    """Returns `work()`, or raises the same error everywhere if it fails anywhere.

    Args:
        work: reads the checkpoint or snapshot that `subject` names.
        subject: begins the message of an unexpected error, a `CheckpointError`.
    """
    kinds = [CheckpointError, UserError, CorruptionError]  # the most severe first
    result = None
    failure = None
    report = ""
    try:
        result = work()
    except Exception as error:
        failure = error
        kind = next((i for i, x in enumerate(kinds) if isinstance(error, x)), None)
        kind = None if isinstance(error, StorageError) else kind
        # Any other error, such as an outage, would hit an older checkpoint too.
        other = _describe_failure(subject, error)
        report = json.dumps([0, other] if kind is None else [kind, str(error)])
    if reports := [json.loads(text) for text in all_gather_text(report) if text]:
        kind, message = min(reports)
        raise kinds[kind](message) from failure
    return result


def _quarantine(manager: Checkpoints, step: int) -> str:
    """Takes a corrupt checkpoint out of use, and returns how, for the log."""
    if manager.read_only:
        manager.damaged.add(step)
        return "skipped"
    return f"moved to {_move_aside(manager, step, layout.QUARANTINE)}"


def _has_quarantined(manager: Checkpoints) -> bool:
    with layout.report_unreachable(manager.folder):
        folder = manager.root / layout.QUARANTINE
        return bool(layout.list_names(folder) and layout.list_files(folder))


def check_free_space(manager: Checkpoints, state: Any) -> None:
    """Raises UserError if the disk has no room for one checkpoint of a state.

    The state's arrays may be abstract. A bucket has no limit. Only the folder's writer
    may call this: like a save, it first removes what interrupted saves left.
    """
    stored = [x for x in jax.tree.leaves(state) if hasattr(x, "dtype")]
    needed = sum(x.size * x.dtype.itemsize for x in stored)

    def check() -> None:
        if not isinstance(manager.root, Path):
            return
        with layout.report_unreachable(manager.folder):
            layout.remove_incomplete(manager.root)
            disk = os.statvfs(manager.root)
        # Root may also use the reserved blocks.
        free = disk.f_frsize * (disk.f_bavail if os.geteuid() else disk.f_bfree)
        if disk.f_blocks and free < needed:  # some network file systems report no size
            raise UserError(
                f"a checkpoint takes {needed / 1e6:,.1f} MB, but {manager.folder} has "
                f"{free / 1e6:,.1f} MB free; free some space, or choose another --out"
            )

    broadcast_from_process_0(check)
