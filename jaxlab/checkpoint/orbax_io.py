"""Saves and restores a state with orbax, through two type handlers.

orbax is slow to import, so its subclasses are defined inside functions.

For a checkpoint in a bucket, orbax works in a temporary local folder that holds only
metadata, and the handlers pass the arrays' chunks to and from the bucket.
"""

import asyncio
import contextlib
import dataclasses
import json
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import chex
import jax
import numpy as np

from jaxlab.checkpoint import arrays, chunks, layout
from jaxlab.storage import AnyPath

_DATA_FILE_BYTES = 2**26
StartWriting = Callable[[dict[str, dict[str, Any]], Any], Future[Any]]
"""Takes orbax's TensorStore spec of each leaf, and their context."""


@dataclasses.dataclass(frozen=True)
class _HostArray:
    """Stands for a leaf whose shards have been copied to the hosts."""

    name: str


def _make_save_handler(
    blocks: Sequence[chunks.Block], start_writing: StartWriting
) -> Any:
    """Returns a type handler that writes this process's shards, with checksums."""
    from orbax.checkpoint import type_handlers

    # With this base, a restore without a target returns NumPy arrays on any machine.
    class SaveHandler(type_handlers.NumpyHandler):
        async def serialize(self, values: Any, infos: Any, args: Any = None) -> Any:
            by_leaf = {x.name: info for x, info in zip(values, infos, strict=True)}
            specs = {
                leaf: type_handlers.get_json_tspec_write(
                    by_leaf[leaf],
                    use_ocdbt=True,
                    global_shape=block.shape,
                    local_shape=block.values.shape,
                    dtype=block.values.dtype,
                    process_index=jax.process_index(),
                )
                for leaf, block in {x.leaf: x for x in blocks}.items()
            }
            return [start_writing(specs, infos[0].ts_context)]

    return SaveHandler()


def save(
    folder: Path,
    names: Any,
    blocks: Sequence[chunks.Block],
    record: dict[str, Any],
    start_writing: StartWriting,
) -> None:
    """Saves this process's part of a checkpoint, and waits until it is written.

    orbax's barriers are off, since they only time out if another process has failed.

    Args:
        folder: process 0 creates it before it calls `start_writing`; only then may
            the other processes call this function.
        names: the state, with each leaf replaced by its name.
        blocks: the shards that this process writes.
        record: JSON for the description file.
        start_writing: starts writing the shards. In process 0, orbax merges the
            databases of all processes as soon as that future is done.
    """
    import orbax.checkpoint as ocp

    class Checkpointer(ocp.AsyncCheckpointer):
        def synchronize_next_awaitable_signal_operation_id(self) -> None:
            """Leaves orbax's global counter to saves in the program's main thread."""

    options = ocp.options.MultiprocessingOptions(active_processes={jax.process_index()})
    common: dict[str, Any] = {
        "multiprocessing_options": options,
        "async_options": ocp.AsyncOptions(
            timeout_secs=86_400, create_directories_asynchronously=False
        ),
        # In place: the folder is renamed once it has its manifest.
        "temporary_path_class": ocp.path.atomicity.CommitFileTemporaryPath,
    }
    types = ocp.type_handlers.create_type_handler_registry(
        (_HostArray, _make_save_handler(blocks, start_writing)),
        (jax.Array, ocp.type_handlers.ArrayHandler()),  # orbax warns without it
    )
    handler = ocp.CompositeCheckpointHandler(
        composite_options=ocp.CompositeOptions(**common),
        description=ocp.JsonCheckpointHandler(),
        state=ocp.PyTreeCheckpointHandler(use_zarr3=True, type_handler_registry=types),
    )
    items: dict[str, Any] = {"description": ocp.args.JsonSave(record)}
    if jax.tree.leaves(names):  # orbax rejects an empty tree
        items[layout.STATE] = ocp.args.PyTreeSave(
            _to_containers(names),
            ocdbt_target_data_file_size=_DATA_FILE_BYTES,
        )
    else:
        start_writing({}, None).result()
    with _mute_tracebacks(), Checkpointer(handler, **common) as checkpointer:
        # Without `force`, the other processes would reject the folder of process 0.
        checkpointer.save(folder, args=ocp.args.Composite(**items), force=True)


def _to_containers(names: Any) -> Any:
    """Rebuilds a tree from dicts and lists, as orbax cannot map every custom node."""
    if isinstance(names, str):
        return _HostArray(names)
    children = jax.tree.leaves_with_path(names, is_leaf=lambda x: x is not names)
    if not children:
        return names if type(names) in (dict, list, tuple) else None
    items = {arrays.name_leaf(path): _to_containers(x) for path, x in children}
    is_sequence = isinstance(children[0][0][0], jax.tree_util.SequenceKey)
    return list(items.values()) if is_sequence else items


def _make_restore_handler(
    stored_type: str,
    targets: Mapping[str, jax.ShapeDtypeStruct],
    reader: chunks.Reader | None,
) -> Any:
    """Returns a type handler that restores the leaves in `targets`, in batches."""
    import orbax.checkpoint as ocp

    class RestoreHandler(ocp.type_handlers.ArrayHandler):
        def typestr(self) -> str:
            return stored_type

        async def deserialize(self, infos: Any, args: Any = None) -> Any:
            by_leaf = {arrays.name_leaf(info.keypath): info for info in infos}
            wanted = [name for name in by_leaf if name in targets]
            sizes = {name: arrays.count_local_bytes(targets[name]) for name in wanted}
            restored = {}
            for batch in chunks.batch_leaves(sizes):
                values = await self._read(
                    [by_leaf[x] for x in batch], [targets[x] for x in batch]
                )
                restored.update(zip(batch, values, strict=True))
            return [restored.get(name) for name in by_leaf]

        async def _read(self, infos: list[Any], leaves: list[Any]) -> Any:
            if reader is not None:
                return arrays.load_arrays([x.name for x in infos], leaves, reader.fill)
            args = [
                ocp.ArrayRestoreArgs(sharding=x.sharding, global_shape=x.shape)
                for x in leaves
            ]
            earlier = asyncio.all_tasks()
            try:
                return await super().deserialize(infos, args)
            except Exception:
                # orbax would close its event loop under the reads that still run.
                while reads := asyncio.all_tasks() - earlier:
                    await asyncio.gather(*reads, return_exceptions=True)
                raise

    return RestoreHandler()


def restore(folder: AnyPath, target: chex.ArrayTree) -> Any:
    """Restores the leaves that `target` has, matched by name, with their shardings.

    Raises:
        CorruptionError: a file is missing, or is not as it was written.
    """
    import orbax.checkpoint as ocp
    from etils import epath

    targets = {
        arrays.name_leaf(path): arrays.describe_stored(x)
        for path, x in jax.tree.leaves_with_path(target)
    }
    if not targets:
        return target
    with layout.local_workspace(folder) as local, chunks.translate_errors(reading=True):
        metadata = _read_tree_metadata(folder)
        reader = None
        if local != folder:
            layout.write_file(local, layout.TREE_METADATA, metadata)
            reader = chunks.Reader(folder)
        kinds = {np.ndarray: "np.ndarray", jax.Array: "jax.Array", np.number: "scalar"}
        types = ocp.type_handlers.create_type_handler_registry(
            *(
                (x, _make_restore_handler(name, targets, reader))
                for x, name in kinds.items()
            )
        )
        handler = ocp.PyTreeCheckpointHandler(type_handler_registry=types)
        tree = handler.restore(epath.Path(local / layout.STATE))
    stored = {arrays.name_leaf(path): x for path, x in jax.tree.leaves_with_path(tree)}
    if missing := targets.keys() - stored.keys():
        raise layout.CorruptionError(f"{layout.TREE_METADATA} lacks {min(missing)}")
    state = jax.tree.unflatten(jax.tree.structure(target), map(stored.get, targets))
    return jax.tree.map(arrays.wrap_like, state, target)


def _read_tree_metadata(folder: AnyPath) -> bytes:
    with layout.detect_unreadable(layout.TREE_METADATA):
        data = (folder / layout.TREE_METADATA).read_bytes()
    with contextlib.suppress(ValueError, TypeError):
        if "tree_metadata" in json.loads(data):
            return data
    raise layout.CorruptionError(f"{layout.TREE_METADATA} is unreadable")


@contextlib.contextmanager
def _mute_tracebacks() -> Iterator[None]:
    """Keeps orbax's threads from logging the errors that it also raises."""

    def is_shown(record: logging.LogRecord) -> bool:
        return not (record.exc_info and "orbax" in record.pathname)

    logger = logging.getLogger("absl")
    logger.addFilter(is_shown)
    try:
        yield
    finally:
        logger.removeFilter(is_shown)
