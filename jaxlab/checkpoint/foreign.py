"""Reads checkpoints in the layouts of orbax and Flax, and never changes them.

orbax's `CheckpointManager` stores each item of a step in a folder of its own. If one
item is a pytree, it is the state. If several are, the state is a dict of them. Flax
stores one pytree, in the step's folder itself or in a msgpack file.
"""

import contextlib
import functools
import json
import re
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from jaxlab.checkpoint import arrays, chunks, flax_msgpack, layout, leaves, orbax_io
from jaxlab.checkpoint.leaves import FlatState, Leaf
from jaxlab.checkpoint.shards import STRING
from jaxlab.storage import AnyPath

METRICS_ITEM = "metrics"
"""The manager's own item."""
JSON_FILE = "metadata"


class StoredLeaf(NamedTuple):
    """A leaf of one of a checkpoint's items."""

    item: str
    path: str
    """In that item's database."""
    type: str


def list_items(folder: AnyPath) -> list[str]:
    """Returns the items that are pytrees; "" if the folder itself is one."""
    names = layout.list_names(folder)
    if layout.TREE_METADATA in names:
        return [""]
    return [x for x in names if layout.is_listed(folder / x / layout.TREE_METADATA)]


def list_other_items(folder: AnyPath) -> list[str]:
    """Returns the user's items that are no pytrees, such as JSON."""
    items = list_items(folder)
    names = [] if items == [""] else layout.list_names(folder)
    others = [x for x in names if x not in (*items, METRICS_ITEM)]
    return [x for x in others if layout.list_names(folder / x)]


def is_checkpoint(folder: AnyPath) -> bool:
    """Returns whether orbax has finished writing a pytree to a step's folder."""
    names = layout.list_names(folder)
    if layout.ORBAX_MARKER in names and layout.ORBAX_COMMIT not in names:
        # Where orbax cannot rename, it writes in place, and this marker comes first.
        marker = (folder / layout.ORBAX_MARKER).read_bytes()
        if re.search(rb'"commit_timestamp_nsecs": *null', marker):
            return False
    return bool(list_items(folder))


def read_marker(folder: AnyPath) -> dict[str, Any]:
    """Returns orbax's metadata of a step; {} if it has none that can be parsed."""
    if layout.is_listed(folder / layout.ORBAX_MARKER):
        with contextlib.suppress(ValueError, TypeError):
            return dict(json.loads((folder / layout.ORBAX_MARKER).read_bytes()))
    return {}


def list_json_items(folder: AnyPath) -> list[str]:
    """Returns the items that were saved with `JsonSave`."""
    handlers = read_marker(folder).get("item_handlers")
    if not isinstance(handlers, dict):
        return []
    return [
        item
        for item in list_other_items(folder)
        if str(handlers.get(item)).endswith(".JsonCheckpointHandler")
        and layout.is_listed(folder / item / JSON_FILE)
    ]


def split_json_items(state: Any, items: Collection[str]) -> tuple[Any, dict[str, Any]]:
    """Returns a state without its entries for these JSON items, and those entries."""
    if not isinstance(state, dict) or state.keys().isdisjoint(items):
        return state, {}
    rest = {key: x for key, x in state.items() if key not in items}
    return rest, {key: x for key, x in state.items() if key in items}


def read_json_item(folder: AnyPath, item: str) -> Any:
    """Returns the value of a JSON item."""
    return json.loads((folder / item / JSON_FILE).read_bytes())


def is_keyed_by_item(state: FlatState, items: Mapping[str, Collection[str]]) -> bool:
    """Returns whether a state is a dict of the items, given their leaves' names."""
    if len(items) != 1:
        return True
    ((item, stored),) = items.items()
    names = [leaf.name for leaf in state.leaves]
    return all(x.startswith(f"{item}/") and x not in stored for x in names)


def open_state(
    folder: AnyPath, target: FlatState
) -> tuple[dict[str, str], leaves.Read]:
    """Returns the stored types, by the names of the target, and their reader."""
    items = list_leaves(folder)
    if is_keyed_by_item(target, items):
        stored = {f"{item}/{k}": x for item in items for k, x in items[item].items()}
    else:
        (stored,) = items.values()
    for leaf in target.leaves:
        # `nnx.to_pure_dict` puts a variable's value in the place of the variable.
        pure = leaf.name.removesuffix("/value")
        if leaf.name not in stored and pure in stored:
            stored[leaf.name] = stored.pop(pure)
    types = {name: x.type for name, x in stored.items()}
    read = functools.partial(_read, folder, stored)
    return leaves.wrap_key_types(target, types), read


def list_leaves(folder: AnyPath) -> dict[str, dict[str, StoredLeaf]]:
    """Returns the leaves of each item that is a pytree, by their names."""
    if folder.is_file():
        types = flax_msgpack.read_types(folder)
        return {"": {name: StoredLeaf("", name, x) for name, x in types.items()}}
    return {item: _list_item(folder, item) for item in list_items(folder)}


def read_entries(folder: AnyPath, item: str) -> dict[tuple[str, ...], str]:
    """Returns orbax's `value_type` of each of an item's leaves, by its keys."""
    metadata = json.loads(orbax_io.read_tree_metadata(folder, item))
    entries = {}
    for entry in metadata["tree_metadata"].values():
        if entry["value_metadata"]["skip_deserialize"]:  # None, or an empty container
            continue
        parts = tuple(str(x["key"]) for x in entry["key_metadata"])
        entries[parts] = entry["value_metadata"]["value_type"]
    return entries


def _list_item(folder: AnyPath, item: str) -> dict[str, StoredLeaf]:
    keys = {}
    paths = set()
    for parts, value_type in read_entries(folder, item).items():
        keys[leaves.choose_name("/".join(parts), keys)] = ".".join(parts)
        if value_type != "string":
            paths.add(".".join(parts))
    with chunks.translate_errors():
        opened = chunks.open_arrays(folder, item, paths)
    types = {k: leaves.format_type(x.dtype.name, x.shape) for k, x in opened.items()}
    return {k: StoredLeaf(item, x, types.get(x, STRING)) for k, x in keys.items()}


def _read(
    folder: AnyPath, stored: Mapping[str, StoredLeaf], requests: list[Leaf]
) -> list[object]:
    values = {}
    for item in sorted({stored[x.name].item for x in requests}):
        chosen = [x for x in requests if stored[x.name].item == item]
        chosen = [x._replace(path=stored[x.name].path) for x in chosen]
        if folder.is_file():
            read = flax_msgpack.read(folder, chosen)
        else:
            read = arrays.read_leaves(folder, chosen, item)
        values.update(zip((x.name for x in chosen), read, strict=True))
    return [values[x.name] for x in requests]
