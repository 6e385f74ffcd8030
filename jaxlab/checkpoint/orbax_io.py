"""Lets orbax write the metadata of a state, through a type handler.

orbax is slow to import, so its subclass is defined inside a function.

orbax saves into a temporary local folder that holds only metadata, while `chunks`
writes the arrays to their final place.

orbax cannot run without touching `logging`; see `_mute_orbax`. So it runs only while
the caller waits, and never in the background of the caller's program. Later saves of
the same tree reuse its metadata.
"""

import contextlib
import dataclasses
import functools
import json
import logging
import posixpath
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax

from jaxlab.checkpoint import layout
from jaxlab.checkpoint.leaves import FlatState, describe_key, join_keys
from jaxlab.errors import UserError
from jaxlab.storage import AnyPath

_KEYS_FILE = f"{layout.STATE}/array_metadatas/process_0"


@dataclasses.dataclass(frozen=True)
class _ArrayPath:
    """Stands for an array that `chunks` writes under this path."""

    path: str
    key: tuple[str, tuple[int, ...]] | None = None
    """For a PRNG key, its implementation and the shape of its data."""


def outline_state(state: FlatState) -> Any:
    """Returns the tree for `make_metadata`: the strings, and stand-ins for arrays."""
    paths = set()
    for leaf in state.leaves:
        if leaf.path in paths:
            raise UserError(
                f"two leaves of the state would be stored as {leaf.path}; rename the "
                "key that contains a dot"
            )
        paths.add(leaf.path)
    values = [
        x if isinstance(x, str) else _ArrayPath(path, describe_key(x))
        for _, path, x in state.leaves
    ]
    return state.unflatten(values, keep_static=False)


def _make_save_handler() -> Any:
    """Returns a type handler that leaves the arrays to `chunks`."""
    from orbax.checkpoint import type_handlers

    # With this base, a restore without a target returns NumPy arrays on any machine.
    class SaveHandler(type_handlers.NumpyHandler):
        async def serialize(self, values: Any, infos: Any, args: Any = None) -> Any:
            for value, info in zip(values, infos, strict=True):
                if info.name != value.path:
                    raise OSError(f"orbax would look for {value.path} in {info.name}")
            return []

        def memory_size(self, values: Any) -> list[tuple[int, int]]:
            # The bytes written and read, which only orbax's log shows. The base class
            # would compute them from arrays, which these values are not.
            return [(0, 0)] * len(values)

    return SaveHandler()


def make_metadata(
    outline: Any, record: bytes, custom_metadata: Mapping[str, Any]
) -> dict[str, bytes]:
    """Returns all files of a checkpoint but the arrays' databases, by relative path.

    Only process 0 gets any. orbax numbers its saves with a global counter, so all
    processes must call this, in the thread that makes the program's own orbax saves.

    Args:
        outline: from `outline_state`.
        record: the description file.
        custom_metadata: the step's entry of that name in orbax's marker.
    """
    values, structure = jax.tree.flatten(to_containers(outline))
    # Strings may change in some processes only, but all must count the same saves.
    has_strings = any(isinstance(value, str) for value in values)
    describe = _describe_tree if has_strings else _describe_tree_once
    files = describe(structure, tuple(values))
    if jax.process_index() > 0:
        return {}
    marker = json.loads(files[layout.ORBAX_MARKER])
    marker |= {key: time.time_ns() for key in marker if key.endswith("timestamp_nsecs")}
    marker["custom_metadata"] = dict(custom_metadata)
    return files | {
        layout.DESCRIPTION: record,
        layout.ORBAX_MARKER: json.dumps(marker).encode(),
    }


def _describe_tree(structure: Any, values: tuple[Any, ...]) -> dict[str, bytes]:
    """Returns the files that orbax writes for a tree, with an empty description."""
    with tempfile.TemporaryDirectory(prefix="jaxlab-") as scratch:
        folder = Path(scratch, "checkpoint")
        with _mute_orbax():
            _save_tree(folder, jax.tree.unflatten(structure, values))
        paths = layout.list_files(folder) if jax.process_index() == 0 else []
        files = {str(path.relative_to(folder)): path.read_bytes() for path in paths}
    return files | _describe_keys(values)


def _describe_keys(values: Sequence[Any]) -> dict[str, bytes]:
    """Returns the file, if one is needed, from which orbax rebuilds PRNG keys."""
    entries = [
        {
            "param_name": x.path,
            "write_shape": x.key[1],
            "chunk_shape": x.key[1],
            "ext_metadata": {"random_key_impl": x.key[0]},
        }
        for x in values
        if isinstance(x, _ArrayPath) and x.key
    ]
    text = json.dumps({"array_metadatas": [{"array_metadata": x} for x in entries]})
    return {_KEYS_FILE: text.encode()} if entries else {}


_describe_tree_once = functools.lru_cache(maxsize=8)(_describe_tree)


def _save_tree(folder: Path, tree: Any) -> None:
    import orbax.checkpoint as ocp

    types = ocp.type_handlers.create_type_handler_registry(
        (_ArrayPath, _make_save_handler()),
        (str, ocp.type_handlers.StringHandler()),
        (jax.Array, ocp.type_handlers.ArrayHandler()),  # orbax warns without it
    )
    state = ocp.PyTreeCheckpointHandler(use_zarr3=True, type_handler_registry=types)
    handlers = ocp.DefaultCheckpointHandlerRegistry()
    handlers.add("description", ocp.args.JsonSave, ocp.JsonCheckpointHandler())
    handlers.add(layout.STATE, ocp.args.PyTreeSave, state)
    items: dict[str, Any] = {"description": ocp.args.JsonSave({})}
    if jax.tree.leaves(tree):  # orbax rejects an empty tree
        items[layout.STATE] = ocp.args.PyTreeSave(tree)
    # No shared barriers, since they only time out if another process has failed.
    index = jax.process_index()
    alone = ocp.options.MultiprocessingOptions(
        active_processes={index}, barrier_sync_key_prefix=f"jaxlab_{index}"
    )
    common: dict[str, Any] = {
        "multiprocessing_options": alone,
        "async_options": ocp.AsyncOptions(create_directories_asynchronously=False),
        # As a copy in a bucket needs, whose completion markers are files.
        "temporary_path_class": ocp.path.atomicity.CommitFileTemporaryPath,
    }
    composite = ocp.CompositeCheckpointHandler(
        composite_options=ocp.CompositeOptions(**common), handler_registry=handlers
    )
    with ocp.AsyncCheckpointer(composite, **common) as checkpointer:
        checkpointer.save(folder, args=ocp.args.Composite(**items))
        checkpointer.wait_until_finished()


def to_containers(tree: Any) -> Any:
    """Rebuilds a tree from dicts and lists, as orbax cannot map every custom node."""
    if jax.tree_util.all_leaves([tree]):
        return tree
    children = jax.tree.leaves_with_path(tree, is_leaf=lambda x: x is not tree)
    if not children:
        if isinstance(tree, Mapping):
            return {}
        return tree if type(tree) in (list, tuple) else None
    items = {join_keys(path): to_containers(x) for path, x in children}
    is_sequence = isinstance(children[0][0][0], jax.tree_util.SequenceKey)
    return list(items.values()) if is_sequence else items


def read_tree_metadata(folder: AnyPath, item: str) -> bytes:
    """Returns the JSON file that lists an item's leaves; raises `CorruptionError`."""
    name = posixpath.join(item, layout.TREE_METADATA)
    with layout.detect_missing(folder, name):
        data = (folder / name).read_bytes()
    with contextlib.suppress(ValueError, TypeError):
        if "tree_metadata" in json.loads(data):
            return data
    raise layout.CorruptionError(f"{name} is unreadable")


class _LastResort(logging.Handler):
    """A root handler that does what `logging` does without one."""

    def emit(self, record: logging.LogRecord) -> None:
        handler = logging.lastResort
        if handler is not None and record.levelno >= handler.level:
            handler.handle(record)


@contextlib.contextmanager
def _mute_orbax() -> Iterator[None]:
    """Drops orbax's progress lines, and the tracebacks of errors that it also raises.

    Under `absl.app`, a save would log 30 lines, which name the temporary folder. And
    each line, shown or not, makes absl configure a root logger that has no handler.
    """

    def is_shown(record: logging.LogRecord) -> bool:
        is_noise = (
            bool(record.exc_info)
            or record.levelno == logging.INFO
            or "Skipping merge" in str(record.msg)  # `chunks` merges the databases
        )
        return not (is_noise and "orbax" in record.pathname)

    logger = logging.getLogger("absl")
    with contextlib.ExitStack() as stack:
        logger.addFilter(is_shown)
        stack.callback(logger.removeFilter, is_shown)
        # Another thread's `_LastResort` may go before this block ends.
        if all(isinstance(x, _LastResort) for x in logging.root.handlers):
            handler = _LastResort()
            logging.root.addHandler(handler)
            stack.callback(logging.root.removeHandler, handler)
        yield
