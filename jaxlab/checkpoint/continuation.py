"""Writes checkpoints in the layout of the program that began their folder.

That program's other scripts must still read the folder. So a new checkpoint has the
names, items and handlers of the last one in that layout. jaxlab's description and
manifest are files beside the items, which orbax and Flax ignore.
"""

import base64
import contextlib
import functools
import json
import posixpath
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxlab.checkpoint import (
    foreign,
    layout,
    leaves,
    manifest,
    orbax_io,
    ranking,
    records,
    series,
)
from jaxlab.checkpoint.leaves import FlatState
from jaxlab.errors import UserError
from jaxlab.storage import AnyPath

Files = dict[str, bytes]
"""Contents by relative path."""
_DEFAULT_ITEM = "default"
_SHARDINGS = "_sharding"


class Template(NamedTuple):
    """The layout of a checkpoint of orbax or Flax; it is sent as JSON."""

    prefix: str
    width: int
    """The number of digits to which the step is padded with zeros."""
    items: dict[str, list[str]]
    """The names of the leaves of each pytree; "" is the step's folder itself."""
    device_items: list[str]
    """The items whose arrays were saved with their shardings, and not from NumPy."""
    other_items: list[str]
    """The items that are no pytrees."""
    json_items: list[str]
    """Those of them that `JsonSave` wrote."""
    marker: dict[str, Any]
    """The entries of orbax's marker that are the same at each step."""
    has_custom_metadata: bool
    """Whether that marker has an entry of the user's."""
    metric_tags: list[str]
    """The metrics that the manager was given, which its `best_fn` may read."""

    def format_name(self, step: int) -> str:
        """Returns the name of a step's folder."""
        return self.prefix + str(step).zfill(self.width)


def make_default_template(state: FlatState) -> Template:
    """Returns the layout in which orbax's manager saves one pytree by default."""
    return Template(
        prefix="",
        width=0,
        items={_DEFAULT_ITEM: [leaf.name for leaf in state.leaves]},
        device_items=[_DEFAULT_ITEM],
        other_items=[],
        json_items=[],
        marker={},
        has_custom_metadata=False,
        metric_tags=[],
    )


def find_template(
    folders: Sequence[AnyPath], inspections: Sequence[records.Inspection]
) -> Template | None:
    """Finds the layout for new checkpoints, in a folder that another program began.

    The layout is read from the last usable checkpoint that orbax or Flax wrote, or that
    jaxlab wrote in their layout. The result is None if there is no such checkpoint.
    """
    pairs = list(zip(folders, inspections, strict=True))
    foreign_folders = [x for x, y in pairs if y.origin == records.Origin.ORBAX]
    for folder, inspection in reversed(pairs):
        is_foreign = inspection.origin == records.Origin.ORBAX
        if not (is_foreign or records.is_continuation(folder)):
            continue
        # A corrupt one is reported if it is restored. An earlier one has the layout.
        with contextlib.suppress(ValueError, KeyError):
            if layout.is_listed(folder / layout.MANIFEST):
                manifest.verify_files(folder)
            tags = ranking.find_tags([*foreign_folders, folder])
            template = _read_template(folder, tags)
            if template.items:
                return template
    return None


def _read_template(folder: AnyPath, tags: list[str]) -> Template:
    """Returns a checkpoint's layout; raises `CorruptionError` or OSError."""
    prefix, digits = series.split_name(folder.name)
    width = len(digits) if digits.startswith("0") else 0
    if folder.is_file():  # Flax's reader takes a file and a folder of orbax alike
        names = list(foreign.list_leaves(folder)[""])
        return Template(prefix, width, {"": names}, [], [], [], {}, False, [])
    items = {}
    device_items = []
    for item in foreign.list_items(folder):
        entries = foreign.read_entries(folder, item)
        items[item] = ["/".join(keys) for keys in entries]
        if "jax.Array" in entries.values():
            device_items.append(item)
    marker = foreign.read_marker(folder)
    return Template(
        prefix,
        width,
        items,
        device_items,
        foreign.list_other_items(folder),
        foreign.list_json_items(folder),
        {key: x for key, x in marker.items() if key == "item_handlers"},
        bool(marker.get("custom_metadata")),
        tags,
    )


def check_complete(
    template: Template,
    folder: AnyPath,
    json_items: Collection[str],
    custom_metadata: Mapping[str, Any] | None,
) -> None:
    """Raises UserError if a save lacks something that the folder's checkpoints have.

    Their readers need it, and an earlier step's value may be wrong for this one, as a
    data position is.
    """
    for item in template.other_items:
        if item not in template.json_items:
            raise UserError(
                f"the checkpoints in {folder} have the item {item}, which only orbax "
                "can write; save the restored state to another folder"
            )
        if item not in json_items:
            raise UserError(
                f"the checkpoints in {folder} have the JSON item {item}, which the "
                "state lacks; pass `save` a dict of all their items"
            )
    if template.has_custom_metadata and custom_metadata is None:
        raise UserError(
            f"the last checkpoint in {folder} has custom_metadata; pass this step's to "
            "`save`, or custom_metadata={} to store none"
        )


def encode_json_items(values: Mapping[str, Any]) -> Files:
    """Returns the files of JSON items; raises UserError if a value is no JSON."""
    files = {}
    for item, value in values.items():
        try:
            files[f"{item}/{foreign.JSON_FILE}"] = json.dumps(value).encode()
        except TypeError as error:
            raise UserError(
                f"state.{item} must be JSON, as orbax saved it that way: {error}"
            ) from error
    return files


def split_state(template: Template, state: FlatState) -> dict[str, FlatState] | None:
    """Splits a state into the template's items; returns None if they do not match."""
    values = [x.value for x in state.leaves]
    tree = orbax_io.to_containers(state.unflatten(values, keep_static=False))
    if not foreign.is_keyed_by_item(state, template.items):
        tree = dict.fromkeys(template.items, tree)
    if not isinstance(tree, dict) or tree.keys() != template.items.keys():
        return None
    return {
        item: leaves.flatten(_unwrap_variables(tree[item], set(names), ()))
        for item, names in template.items.items()
    }


def _unwrap_variables(tree: Any, names: Collection[str], keys: tuple[str, ...]) -> Any:
    """Replaces each NNX variable by its value, where the template stores bare values.

    In `tree`, a variable is a dict `{"value": x}`. Such a dict becomes `x` if its own
    path is the name of a stored leaf, as it is after the other program has saved a pure
    dict.

    Args:
        tree: a part of the state, made of dicts and lists.
        names: the names of the template's leaves, such as "params/kernel".
        keys: the path of `tree` within its item; () at the top.
    """
    if isinstance(tree, list):
        pairs = enumerate(tree)
        return [_unwrap_variables(x, names, (*keys, str(i))) for i, x in pairs]
    if not isinstance(tree, dict):
        return tree
    if tree.keys() == {"value"} and "/".join(keys) in names:
        return tree["value"]
    return {k: _unwrap_variables(x, names, (*keys, k)) for k, x in tree.items()}


def make_metadata(
    template: Template,
    items: Mapping[str, FlatState],
    others: Files,
    metrics: records.Metrics,
    record: bytes,
    custom_metadata: Mapping[str, Any],
) -> Files:
    """Returns all files but the arrays' databases, like `orbax_io.make_metadata`.

    Args:
        template: the layout.
        items: from `split_state`.
        others: the files of the items that are no pytrees.
        metrics: the step's metrics.
        record: the description file.
        custom_metadata: the step's entry of that name in orbax's marker.
    """
    described = {
        item: orbax_io.make_metadata(
            orbax_io.outline_state(state), record, custom_metadata
        )
        for item, state in items.items()
    }
    if jax.process_index() > 0:
        return {}
    files = others | {layout.CONTINUATION: record, layout.ORBAX_COMMIT: b""}
    for item, state in items.items():
        own = _select_state(described[item])
        if own:
            own |= _describe_kinds(own, state, item in template.device_items)
        files |= {posixpath.join(item, name): data for name, data in own.items()}
    marker = json.loads(next(iter(described.values()))[layout.ORBAX_MARKER])
    handler = marker["item_handlers"].get(layout.STATE)
    marker["item_handlers"] = handler if "" in items else dict.fromkeys(items, handler)
    marker |= template.marker
    if "" not in items:  # or else no manager reads it
        files |= ranking.encode_file(template.metric_tags, metrics)
    return files | {layout.ORBAX_MARKER: json.dumps(marker).encode()}


def _select_state(files: Files) -> Files:
    prefix = f"{layout.STATE}/"
    return {k.removeprefix(prefix): x for k, x in files.items() if k.startswith(prefix)}


def _describe_kinds(files: Files, state: FlatState, with_shardings: bool) -> Files:
    """Returns the metadata files that record which kind of value each leaf is.

    With these files, orbax restores a leaf as a JAX array or as a Python number,
    instead of as a NumPy array.

    Args:
        files: the metadata files of one item, by relative path. The result replaces
            some of these files, or adds to them.
        state: the leaves of that item.
        with_shardings: whether to mark JAX arrays as such, and to record their
            shardings. Numbers are marked in any case.
    """
    values = {x.path: x.value for x in state.leaves}
    metadata = json.loads(files[layout.TREE_METADATA])
    shardings = {}
    for entry in metadata["tree_metadata"].values():
        path = ".".join(str(x["key"]) for x in entry["key_metadata"])
        value = values.get(path)
        if isinstance(value, int | float | np.number):
            entry["value_metadata"]["value_type"] = "scalar"
        elif with_shardings and isinstance(value, jax.Array):
            if text := _serialize_sharding(value.sharding):
                entry["value_metadata"]["value_type"] = "jax.Array"
                shardings[base64.urlsafe_b64encode(path.encode()).decode()] = text
    changed = {layout.TREE_METADATA: json.dumps(metadata).encode()}
    if shardings:
        changed[_SHARDINGS] = json.dumps(shardings).encode()
    return changed


@functools.lru_cache(maxsize=256)
def _serialize_sharding(sharding: Any) -> str | None:
    """Returns a sharding as orbax stores it; None for a kind that it cannot store."""
    import orbax.checkpoint as ocp

    if isinstance(sharding, jax.NamedSharding):
        stored = ocp.metadata.NamedShardingMetadata.from_jax_sharding(sharding)
    elif isinstance(sharding, jax.sharding.SingleDeviceSharding):
        stored = ocp.metadata.SingleDeviceShardingMetadata.from_jax_sharding(sharding)
    else:
        return None
    return stored.to_serialized_string()
