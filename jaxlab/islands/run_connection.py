"""Collects the settings that a training run compares with its peers."""

import json
from typing import Any

from jaxlab.config_json import get_stored_name, to_json
from jaxlab.core.state import parameter_count
from jaxlab.errors import ConfigError
from jaxlab.islands import bootstrap, data_offset
from jaxlab.islands.membership import profiles
from jaxlab.storage import require_local
from jaxlab.strategies.base import ProgramSpec


def fingerprint_program(program: ProgramSpec, description: dict[str, Any]) -> str:
    """Summarizes what must be equal for two runs to average."""
    weights = parameter_count(program.weight_shapes)
    return bootstrap.fingerprint_run(description["model"], weights, program.run.seed)


def build_profile(
    settings: Any, program: ProgramSpec, description: dict[str, Any]
) -> profiles.Profile:
    """Collects the hyperparameters that the fingerprint does not cover."""
    run = program.run
    values = {}
    for name in ("optimizer", "z_loss", "ema", "lora", "trainable"):
        values |= _flatten_config(name, to_json(getattr(run, name)))
    values["init"] = description.get("frozen", {}).get("fingerprint", "")[:12]
    patterns = tuple(get_stored_name(run, name) for name in settings.may_differ)
    for pattern in patterns:
        if not any(profiles.covers(pattern, name) for name in ("steps", *values)):
            raise ConfigError(
                f"island.may_differ has {pattern}, which islands do not compare; "
                f"choose from steps, {', '.join(values)}"
            )
    is_strict = data_offset.is_strict(require_local(run.out, "--out of an island"))
    may_differ = patterns if is_strict else (profiles.ANYTHING,)
    values = json.loads(json.dumps(values, default=str))  # as peers will read them
    return profiles.Profile(run.steps, run.batch_size * run.seq_len, values, may_differ)


def _flatten_config(name: str, value: Any) -> dict[str, Any]:
    """Returns the fields of a config's JSON by dotted name, without file names."""
    # Unlike `system.flatten`, this keeps a field that is a plain dict as
    # one value. The names of stored final models depend on these names.
    if not (isinstance(value, dict) and "type" in value):
        return {name: value}
    fields = [
        _flatten_config(f"{name}.{k}", x) for k, x in value.items() if k != "file"
    ]
    return {k: x for field in fields for k, x in field.items()}
