"""Marks the values of a config that jaxlab may choose, such as to suit the accelerator.

A marked value is an instance of a subclass of `int`, `float` or `str`. It equals the
plain value, and is copied with it, as by `dataclasses.replace`. A value that the user
sets is plain.
"""

import copy
from typing import Any


class _Auto:
    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        """Lets `dataclasses.asdict` return plain values, which YAML can write."""
        return unmark(self)


class _AutoInt(_Auto, int):
    pass


class _AutoFloat(_Auto, float):
    pass


class _AutoStr(_Auto, str):
    pass


class AutoFields:
    """The base class of the configs with marked values, which a deep copy keeps."""

    def __deepcopy__(self, memo: dict[int, Any]) -> AutoFields:
        duplicate = copy.copy(self)
        for name, value in vars(self).items():
            if not isinstance(value, _Auto):
                vars(duplicate)[name] = copy.deepcopy(value, memo)
        return duplicate


def auto(value: int | float | str) -> Any:
    """Marks `seq_len`, `grad_accum_steps`, `model.remat` or `model.dtype` as open.

    A fine-tune takes its length from its conversations. On an accelerator, the trainer
    replaces the others if the device lacks the dtype, or if the step does not fit into
    its memory. There it tries `remat="none"` first, so a marked `remat` is the policy
    for a CPU and for islands. The defaults of these fields are marked. A marked
    learning rate is divided by ten for preference pairs, a marked `batch_size`
    is fitted to the rows, and a marked `data.eval_fraction` grows if they are few.

    Examples:
        >>> from jaxlab import config
        >>> config.Run(grad_accum_steps=config.auto(4)).grad_accum_steps
        4
    """
    if isinstance(value, str):
        return _AutoStr(value)
    return _AutoFloat(value) if isinstance(value, float) else _AutoInt(value)


def is_auto(config: object, name: str) -> bool:
    """Returns whether jaxlab may choose a field's value."""
    return isinstance(getattr(config, name), _Auto)


def unmark(value: object) -> Any:
    """Returns the plain value of one from `auto`, and any other unchanged."""
    if isinstance(value, _AutoInt):
        return int(value)
    if isinstance(value, _AutoFloat):
        return float(value)
    return str(value) if isinstance(value, _AutoStr) else value
