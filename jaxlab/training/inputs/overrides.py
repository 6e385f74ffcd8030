"""Combines a base model's architecture with the settings that a run overrides."""

import dataclasses
import functools
from collections.abc import Iterable, Iterator
from typing import Any

from jaxlab import config
from jaxlab.errors import ConfigError
from jaxlab.system import logs

logger = logs.get_logger(__name__)


def apply_overrides(run: config.Run, requested: object) -> config.Run:
    """Takes the fields of `run.model_overrides` from the `requested` model config.

    `run.model` is the base model. If `requested` sets an adjustable field that is not
    among the overrides, the base model's value is kept, with a warning.

    Raises:
        ConfigError: an override contradicts the weights.
    """
    base = run.model
    if not (isinstance(base, config.GPT) and isinstance(requested, config.GPT)):
        return run
    model = copy_fields(base, requested, run.model_overrides)
    for name in run.model_overrides:
        if not _fits_weights(name, model, base):
            raise ConfigError(
                f"model.{name} is {_get_field(model, name)}, but the weights of "
                f"{run.init.path} need {_get_field(base, name)}; remove that flag, or "
                "--init.path"
            )
    run = dataclasses.replace(run, model=model)
    for name in _list_ignored(run, requested):
        logger.warning(
            f"warning: the config's model.{name} is ignored, because the checkpoint "
            f"{run.init.path} sets it to {getattr(model, name)}; to keep it, pass "
            f"--model-overrides {name}"
        )
    return run


def list_overridden(run: config.Run) -> set[str]:
    """Returns the model's own fields that are overridden, entirely or in part."""
    return {name.partition(".")[0] for name in run.model_overrides}


def _list_ignored(run: config.Run, requested: config.GPT) -> Iterator[str]:
    """Yields the adjustable fields whose value in `requested` the run will not use.

    A field is not reported if it has its default or the base model's value, or if it is
    among the run's overrides.
    """
    assert isinstance(run.model, config.GPT)
    # A stored config has the resolved values.
    harmless = config.GPT(), run.model, run.model.resolved(vocab=0)
    for name in config.ADJUSTABLE_FIELDS:
        is_lost = all(getattr(requested, name) != getattr(x, name) for x in harmless)
        if is_lost and name not in list_overridden(run):
            yield name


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
