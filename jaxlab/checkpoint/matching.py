"""Decides whether a stored state can be restored into a target.

A save runs the same check against the state that `resume` got, so it knows what a
restart will reject.
"""

import json
from typing import Any, NamedTuple

from jaxlab.checkpoint import drift, leaves, replicas, shared_variables
from jaxlab.checkpoint.leaves import FlatState
from jaxlab.errors import UserError
from jaxlab.storage import AnyPath
from jaxlab.system.logs import Sink

STATE_REMEDY = "pass a state like the saved one, or choose another folder"
_RUN_REMEDY = "resume with that run's config.json, or choose another run folder (--out)"


class Target(NamedTuple):
    """A state to restore into."""

    flat: FlatState
    aliases: set[str]
    """The further names of its shared NNX variables, which `flat` omits."""


class _Difference(NamedTuple):
    """A field in which two JSON values differ."""

    field: str
    saved: object
    expected: object


def make_target(state: Any) -> Target:
    """Returns a state as a target; raises UserError if a leaf cannot be stored."""
    flat = leaves.flatten(state)
    return Target(flat, shared_variables.list_omitted(state, flat))


def make_abstract_target(state: Any) -> Target:
    """Returns a target that keeps none of a state's arrays alive."""
    flat, aliases = make_target(state)
    abstract = [x._replace(value=leaves.to_abstract(x.value)) for x in flat.leaves]
    return Target(flat._replace(leaves=abstract), aliases)


def follow_drift(target: Target, record: dict[str, Any], log: Sink) -> Target:
    """Gives a target the saved types, if it is the initial state of that checkpoint."""
    if "drift" not in record:
        return target
    flat = drift.follow(target.flat, drift.Drift(**record["drift"]), record["leaves"])
    if flat is not target.flat:
        names = list(record["drift"]["initial"])
        more = f" and {len(names) - 1} more" if len(names) > 1 else ""
        log(f"state.{names[0]}{more} changed in training; restoring the saved types")
    return target._replace(flat=flat)


def adapt(
    target: Target,
    stored: dict[str, str],
    aliases: dict[str, list[str]],
    read: leaves.Read,
    log: Sink,
) -> tuple[FlatState, dict[str, str], leaves.Read]:
    """Reconciles a target with stored aliases and replicas; see `replicas.adapt`."""
    stored, read = shared_variables.add_aliases(stored, aliases, read)
    stored = shared_variables.drop_aliases(stored, target.aliases)
    return replicas.adapt(target.flat, stored, read, log)


def predict_rejection(initial: Target, record: dict[str, Any]) -> str | None:
    """Returns a warning if a checkpoint with this record will not restore there."""

    def ignore(_: Any) -> list[Any]:
        return []

    target = follow_drift(initial, record, log=ignore)
    aliases = record.get("aliases", {})
    flat, stored, _ = adapt(target, record["leaves"], aliases, read=ignore, log=ignore)
    difference = _compare_types(stored, flat, partial=False)
    if difference is None:
        return None
    field, saved, expected = difference
    return (
        f"{field} is {saved} in the saved state but {expected} in the one that "
        "`resume` got, so a restart will reject this checkpoint; pass `resume` a state "
        "like the saved one, or with pmap, save flax.jax_utils.unreplicate(state)"
    )


def check_target(
    stored_description: dict[str, Any],
    stored_types: dict[str, str],
    description: dict[str, Any] | None,
    target: FlatState,
    partial: bool,
    path: AnyPath,
    remedy: str | None = None,
) -> None:
    """Raises a UserError unless a stored state can be restored into the target.

    The error names the first field in which a description has another "model" than the
    stored one, or else the first leaf that does not fit. `remedy` replaces the usual
    one for such a leaf.
    """
    if description is not None:
        model = json.loads(json.dumps(description)).get("model")
        difference = _compare(stored_description.get("model"), model, "model")
        _reject(difference, path, _RUN_REMEDY)
    usual = STATE_REMEDY if description is None else _RUN_REMEDY
    _reject(_compare_types(stored_types, target, partial), path, remedy or usual)


def _compare_types(
    stored_types: dict[str, str], target: FlatState, partial: bool
) -> _Difference | None:
    expected = leaves.expect_types(target, stored_types)
    wanted = {k: v for k, v in stored_types.items() if k in expected or not partial}
    return _compare(wanted, expected, "state")


def _compare(saved: object, expected: object, field: str) -> _Difference | None:
    if not (isinstance(saved, dict) and isinstance(expected, dict)):
        return None if saved == expected else _Difference(field, saved, expected)
    for key in [*expected, *(key for key in saved if key not in expected)]:
        old = saved.get(key, "absent")
        new = expected.get(key, "absent")
        if difference := _compare(old, new, f"{field}.{key}"):
            return difference
    return None


def _reject(difference: _Difference | None, path: AnyPath, remedy: str) -> None:
    if difference is not None:
        field, saved, expected = difference
        raise UserError(
            f"{field} is {expected} here but {saved} in the checkpoint {path}; {remedy}"
        )
