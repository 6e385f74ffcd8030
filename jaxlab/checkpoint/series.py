"""Finds the checkpoints in a folder, whose names are a common prefix and the step.

jaxlab's own prefix is empty. An orbax manager may have a `step_prefix` or leading
zeros, and `flax.training.checkpoints` has "checkpoint_" unless it gets another.

If a folder has several prefixes, the one under which jaxlab has saved comes first, then
plain numbers, and then Flax's default. Any other choice is an error.
"""

import contextlib
import re
from collections import defaultdict
from typing import NamedTuple

from jaxlab.checkpoint import foreign, layout, records
from jaxlab.checkpoint.records import Origin
from jaxlab.errors import CheckpointError
from jaxlab.storage import AnyPath

_FLAX_PREFIX = "checkpoint_"
_FRACTION = re.compile(r"[0-9](\.|e[-+])[0-9]+$")
"""The end of a name whose step is a float, which Flax allows."""
_EXPECTED = re.compile(
    rf"{layout.QUARANTINE}|{layout.ROLLED_BACK}|snapshots|metadata|lock|\..*"
    rf"|events\.out\.tfevents\..*|.*{re.escape(layout.STAGING)}.*"
)
"""Names that are no checkpoints: jaxlab's, orbax's, hidden ones and TensorBoard's."""
Series = dict[int, str]
"""The name of each step's checkpoint."""


class _Member(NamedTuple):
    """A checkpoint whose name is not just its step."""

    name: str
    origin: Origin


def split_name(name: str) -> tuple[str, str]:
    """Returns a name's prefix and its final digits."""
    prefix = name.rstrip("0123456789")
    return prefix, name.removeprefix(prefix)


def find_series(root: AnyPath) -> tuple[Series, list[str]]:
    """Returns the checkpoints to resume from, and the names of all other contents.

    Raises:
        CheckpointError: there are several series, and nothing decides between them.
    """
    plain = {step: str(step) for step in layout.list_committed(root)}
    others = sorted(set(layout.list_names(root)) - set(plain.values()))
    others = [x for x in others if not _EXPECTED.fullmatch(x)]
    origins = layout.map_threads(_identify, [root / x for x in others])
    groups: dict[str, dict[int, _Member]] = defaultdict(dict)
    for name, origin in zip(others, origins, strict=True):
        if origin in (Origin.JAXLAB, Origin.ORBAX):
            prefix, digits = split_name(name)
            groups[prefix][int(digits)] = _Member(name, origin)
    plain = {step: x.name for step, x in groups.pop("", {}).items()} | plain
    chosen = _choose_group(root, plain, groups) if groups else {}
    series = {step: x.name for step, x in chosen.items()} | plain
    ignored = [
        name
        for name, origin in zip(others, origins, strict=True)
        if name not in series.values() and origin != Origin.ABSENT
    ]
    return series, ignored


def _identify(path: AnyPath) -> Origin:
    """Returns which program wrote the checkpoint at a path.

    The result is ABSENT for an unfinished save of jaxlab's, or a folder without files.
    It is UNKNOWN for anything that does not count as a checkpoint, such as a name that
    does not end in an integer step, or a renamed copy of one of jaxlab's checkpoints.
    """
    _, digits = split_name(path.name)
    if not digits or _FRACTION.search(path.name):
        return Origin.UNKNOWN
    origin = records.inspect_folder(path).origin
    if origin == Origin.JAXLAB and _is_backup(path):
        return Origin.UNKNOWN
    if origin == Origin.ABSENT and not _is_leftover(path):
        return Origin.UNKNOWN
    return origin


def _is_leftover(path: AnyPath) -> bool:
    """Returns whether a folder is an unfinished save of jaxlab's, or has no files."""
    if path.is_file():
        return False
    if layout.is_listed(path / layout.CLAIM):
        return True
    # Some object stores still list a folder after its files have been deleted.
    return not (layout.list_names(path) and layout.list_files(path))


def _is_backup(folder: AnyPath) -> bool:
    """Returns whether a checkpoint of jaxlab's was saved under another name."""
    with contextlib.suppress(layout.CorruptionError):
        return records.read_record(folder).get("name") != folder.name
    return not records.is_continuation(folder)


def _choose_group(
    root: AnyPath, plain: Series, groups: dict[str, dict[int, _Member]]
) -> dict[int, _Member]:
    """Returns the checkpoints with a prefix that belong to the folder's run, if any."""
    prefixes = [
        prefix
        for prefix, group in groups.items()
        if any(x.origin == Origin.JAXLAB for x in group.values())
    ]
    if not prefixes:
        origins = {records.inspect_folder(root / x).origin for x in plain.values()}
        if Origin.ORBAX in origins:
            return {}
        if Origin.JAXLAB in origins:
            earlier = [x for x in groups.values() if _precedes(root, x, max(plain))]
            return earlier[0] if len(earlier) == 1 else {}
        prefixes = list(groups)
    if _FLAX_PREFIX in prefixes:  # the one that `restore_checkpoint` reads by default
        return groups[_FLAX_PREFIX]
    if len(prefixes) > 1:
        names = " and ".join(f"{x}STEP" for x in sorted(prefixes))
        raise CheckpointError(
            f"{root} has checkpoints named {names}; choose a folder that has only "
            "those to resume from"
        )
    return groups[prefixes[0]]


def _precedes(root: AnyPath, group: dict[int, _Member], step: int) -> bool:
    """Returns whether checkpoints with a prefix are the earlier part of jaxlab's run.

    `group` holds the checkpoints of one prefix, and `step` is the latest step whose
    name is a plain number. The group must end before that step. It must also have
    Flax's default prefix, or have named items as the checkpoints of an orbax manager
    do. Flax's checkpoints with another prefix, such as "best_", are a series of their
    own.

    If such a group were not continued, the programs that read only its names would take
    an older step for the latest.
    """
    last = max(group)
    name = group[last].name
    if last >= step:
        return False
    return split_name(name)[0] == _FLAX_PREFIX or any(foreign.list_items(root / name))
