"""Stores the winner of `tune` by its step alone, where mode "auto" looks it up."""

import dataclasses
from typing import Any, NamedTuple

import jax

from jaxlab.overlap._compat import split_compiler_options
from jaxlab.overlap.policy import Policy
from jaxlab.overlap.tuning import store

_SUFFIX = ".choice"


class Choice(NamedTuple):
    """The fastest measured policy and XLA options of a step."""

    policy: Policy
    options: dict[str, Any]
    """All of its XLA options."""
    date: str


def describe_step(step: Any, *args: Any, **kwargs: Any) -> dict[str, str]:
    """Returns the key of the choice for a call of a jitted step."""
    options = sorted(split_compiler_options(step)[1].items())
    text = f"{step.lower(*args, **kwargs).as_text()} {options}"
    return store.describe_setup(f"choice for {store.hash_text(text)}", jax.devices())


def save(setup: dict[str, str], choice: Choice) -> None:
    """Writes a choice. A failure is logged."""
    fields = choice._asdict() | {"policy": dataclasses.asdict(choice.policy)}
    store.write_json(store.locate(setup).with_suffix(_SUFFIX), fields)


def load(setup: dict[str, str]) -> Choice | None:
    """Returns the newest choice of any process; all processes must call it."""
    choices = store.gather_json(store.locate(setup).with_suffix(_SUFFIX), _parse)
    return max(choices, key=lambda choice: choice.date, default=None)


def _parse(fields: Any) -> Choice:
    axes = fields["policy"]["axes"]
    policy = Policy(**fields["policy"] | {"axes": axes and tuple(axes)})
    return Choice(policy, dict(fields["options"]), str(fields["date"]))
