"""Lets a run resume with the settings that it began with, where its config has None."""

import json
from dataclasses import replace
from pathlib import Path

from jaxlab.config_json import get_recorded
from jaxlab.rl.config import RLRun

_FIELDS = (
    ("policy", "ElementPolicy", "version"),
    ("envs", "Envs", "require_finish"),
    ("envs", "Envs", "page_version"),
    ("envs", "Envs", "decline"),
    ("envs", "Envs", "penalize_harm"),
)
"""The section, class and name of each field whose None means: as in the stored run."""


def adopt_stored_settings(run: RLRun) -> RLRun:
    """Fills the `_FIELDS` that are None from the run's `config.json`, if it exists."""
    try:
        stored = json.loads(Path(run.out, "config.json").read_bytes())
    except OSError, ValueError:
        return run
    for section, kind, name in _FIELDS:
        options = getattr(run, section)
        recorded = stored.get(section, {})
        if recorded.get("type") == kind and getattr(options, name, "") is None:
            value = get_recorded(recorded, name)
            if name == "page_version" and recorded.get("elements"):
                value = value or 3  # releases 0.6 and 0.7 recorded None for it
            run = replace(run, **{section: replace(options, **{name: value})})
    return run
