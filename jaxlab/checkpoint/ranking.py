"""Gives an orbax manager the metrics by which it ranks a folder's steps.

The manager reads a file of each step, and passes its contents to the user's `best_fn`.
The folder does not record that function, its direction or how many steps it keeps. So
any step that it can rank may be one that it would keep.
"""

import json
from collections.abc import Sequence

from jaxlab.checkpoint import foreign, layout, records
from jaxlab.storage import AnyPath

_NO_DICT = ""
"""The tag that stands for metrics that are no dict, which `save` cannot supply."""


def find_tags(folders: Sequence[AnyPath]) -> list[str]:
    """Returns the tags of the last step that has any; not each step is evaluated."""
    tags = layout.map_threads(_read_tags, folders)
    return next(filter(None, reversed(tags)), [])


def _read_tags(folder: AnyPath) -> list[str]:
    """Returns the metrics that the manager had got by this step; none if corrupt."""
    try:
        if records.is_continuation(folder):  # this step may have had no metrics
            return records.read_record(folder).get("metric_tags", [])
        if not layout.is_listed(folder / layout.ORBAX_METRICS):
            return []
        metrics = json.loads((folder / layout.ORBAX_METRICS).read_bytes())
    except ValueError:
        return []
    return list(metrics) if isinstance(metrics, dict) else [_NO_DICT]


def encode_file(tags: Sequence[str], metrics: records.Metrics) -> dict[str, bytes]:
    """Returns the manager's file, by its path; none if `best_fn` might miss a tag."""
    if not (metrics and set(tags) <= metrics.keys()):
        return {}
    numbers = {tag: float(x) for tag, x in metrics.items()}
    return {layout.ORBAX_METRICS: json.dumps(numbers).encode()}


def update_file(folder: AnyPath) -> None:
    """Brings the manager's file of a step up to date with the metrics added later."""
    if not records.is_continuation(folder) or foreign.list_items(folder) == [""]:
        return  # no manager ranks this layout
    try:
        files = encode_file(_read_tags(folder), records.read_metrics(folder))
    except layout.CorruptionError:  # it is reported if it is restored
        return
    for name, data in files.items():
        layout.write_file(folder, name, data)
        layout.sync_folder((folder / name).parent)
        layout.sync_folder(folder)


def describe(folder: AnyPath, tags: Sequence[str], keeps_ranked: bool) -> str:
    """Returns a message on how a folder's manager will rank new steps."""
    if _NO_DICT in tags:
        return (
            f"orbax ranks the steps in {folder} by metrics that are no dict, which "
            "`save` cannot write, so its best_step() ignores new steps"
        )
    message = (
        f"orbax ranks the steps in {folder} by the metrics {', '.join(tags)}; a new "
        "step has the item metrics, and counts for best_step(), only if `save` gets "
        "all of them"
    )
    if keeps_ranked:
        message += (
            "; such steps never expire, as any may be the best, so delete those that "
            "you do not need, or pass keep_best=0"
        )
    return message
