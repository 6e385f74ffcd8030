"""Marks the config values that jaxlab may choose, such as to suit the accelerator.

A marked value equals the plain one, and is printed, hashed and saved like it. Flags and
saved configs give plain values, so they are never replaced.
"""

from typing import Any


class _AutoInt(int):
    pass


class _AutoFloat(float):
    pass


class _AutoStr(str):
    pass


def auto(value: int | float | str) -> Any:
    """Marks `grad_accum_steps`, `model.remat` or `model.dtype` as a preference.

    On an accelerator, the trainer replaces it if the device lacks the dtype, or if the
    step does not fit into its memory. The defaults of these fields are marked.

    Examples:
        >>> from jaxlab import config
        >>> config.Run(grad_accum_steps=config.auto(4)).grad_accum_steps
        4
    """
    if isinstance(value, str):
        return _AutoStr(value)
    return _AutoFloat(value) if isinstance(value, float) else _AutoInt(value)


def is_auto(value: object) -> bool:
    """Returns whether a value comes from `auto`."""
    return isinstance(value, _AutoInt | _AutoFloat | _AutoStr)


def unmark(value: object) -> Any:
    """Returns the plain value of one from `auto`, and any other unchanged."""
    if isinstance(value, _AutoInt):
        return int(value)
    if isinstance(value, _AutoFloat):
        return float(value)
    return str(value) if isinstance(value, _AutoStr) else value
