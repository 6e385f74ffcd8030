"""Combines a base model's architecture with the settings that a run overrides."""

import dataclasses
import functools
from collections.abc import Iterable
from typing import Any

from jaxlab import config
from jaxlab.errors import ConfigError
from jaxlab.system import releases


def apply_overrides(run: config.Run, requested: object) -> config.Run:
    """Takes the fields of `run.model_overrides` from the `requested` model config.

    `run.model` is the base model. The fields that `requested` changes of it become
    overrides too, as if they were flags.

    Raises:
        ConfigError: an override contradicts the weights, or it is unclear if a field
            is one.
    """
    base = run.model
    if not (isinstance(base, config.GPT) and isinstance(requested, config.GPT)):
        return run
    if not releases.is_before(run.data.release, "0.10"):
        names = sorted([*run.model_overrides, *_list_changes(run, requested)])
        run = dataclasses.replace(run, model_overrides=tuple(names))
    model = copy_fields(base, requested, run.model_overrides)
    for name in run.model_overrides:
        if not _fits_weights(name, model, base):
            raise ConfigError(
                f"model.{name} is {_get_field(model, name)}, but the weights of "
                f"{run.init.path} need {_get_field(base, name)}; remove that flag, or "
                "--init.path"
            )
    return dataclasses.replace(run, model=model)


def list_overridden(run: config.Run) -> set[str]:
    """Returns the model's own fields that are overridden, entirely or in part."""
    return {name.partition(".")[0] for name in run.model_overrides}


def _list_changes(run: config.Run, requested: config.GPT) -> list[str]:
    """Returns the adjustable fields that a config sets to change the base model.

    Such a config sets no sizes. One that does describes a model of its own, such as
    that of a pretraining, and the base model replaces it if their sizes differ.
    """
    base = run.model
    assert isinstance(base, config.GPT)
    exempt = list_overridden(run).union(config.EXECUTION_FIELDS)
    defaults = vars(config.GPT())
    given = {name for name, x in defaults.items() if getattr(requested, name) != x}
    sizes = given.difference(exempt, config.ADJUSTABLE_FIELDS)
    # A stored config has the resolved values.
    forms = base, base.resolved(vocab=0)
    changes = [
        name
        for name in sorted(given - exempt)
        if all(getattr(requested, name) != getattr(x, name) for x in forms)
    ]
    if sizes.intersection(changes):
        return []
    if sizes and changes:
        name = changes[0]
        raise ConfigError(
            f"model.{name} is {getattr(requested, name)} in the config, and "
            f"{getattr(base, name)} in {run.init.path}; pass --model-overrides {name} "
            f"for the former, or set model.{name} to the latter"
        )
    return changes


def copy_fields(target: Any, source: Any, names: Iterable[str]) -> Any:
    """Returns the config `target` with these dotted fields of `source`."""
    for name in names:
        field, _, rest = name.partition(".")
        value = _get_field(source, field)
        if rest and getattr(target, field) is not None:
            value = copy_fields(getattr(target, field), value, [rest])
        target = dataclasses.replace(target, **{field: value})
    return target


def _fits_weights(name: str, model: config.GPT, base: config.GPT) -> bool:
    value = _get_field(model, name)
    stored = _get_field(base, name)
    if value == stored:
        return True
    if name == "vocab":  # added rows start at the mean
        return value is not None and value > stored
    if name == "activation":  # the gated ones have a third matrix
        return "gelu" not in (value, stored)
    free = config.ADJUSTABLE_FIELDS + config.EXECUTION_FIELDS
    return name.partition(".")[0] in free


def _get_field(model: Any, name: str) -> Any:
    try:
        return functools.reduce(getattr, name.split("."), model)
    except AttributeError:
        raise ConfigError(
            f"model_overrides has {name}, which is no field of the model; remove it"
        ) from None
