"""Lets a run resume with the settings and the Hub commits that it began with."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

from jaxlab.config_json import get_recorded, get_stored_name
from jaxlab.data import hub
from jaxlab.rl.config import RLRun
from jaxlab.rl.policies.vlm.config import VLMSizes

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
    for section, kind, name in _FIELDS:
        options = getattr(run, section)
        recorded = _read_section(run, section)
        if recorded.get("type") == kind and getattr(options, name, "") is None:
            value = get_recorded(recorded, name)
            if name == "page_version" and recorded.get("elements"):
                value = value or 3  # releases 0.6 and 0.7 recorded None for it
            run = replace(run, **{section: replace(options, **{name: value})})
    return run


def pin_hub_models(run: RLRun) -> RLRun:
    """Rewrites an `RLRun`'s Hub names as `OWNER/NAME@COMMIT`, and downloads the models.

    A name without a revision gets the commit that the run folder has recorded, if any.

    Raises:
        UserError: a model is not available.
    """
    # In a user's own policy, a field called `model` need not be a Hub name.
    model = "model" if isinstance(run.policy, VLMSizes) else "text_encoder"
    for section, field in ("policy", model), ("envs", "tokenizer"):
        options = getattr(run, section)
        name = getattr(options, field, None)
        if not isinstance(name, str) or not hub.is_hub_name(name):
            continue
        recorded = str(_read_section(run, section).get(get_stored_name(options, field)))
        name = recorded if recorded.startswith(f"{name}@") else name
        model_files = hub.CONFIG + hub.PROCESSOR + hub.WEIGHTS
        files = hub.TOKENIZER + (model_files if section == "policy" else ())
        options = replace(options, **{field: hub.resolve(name, files=files).spec})
        run = replace(run, **{section: options})
    return run


def _read_section(run: RLRun, section: str) -> dict[str, Any]:
    """Returns a section of the run's `config.json`; empty if there is none."""
    try:
        return dict(json.loads(Path(run.out, "config.json").read_bytes())[section])
    except OSError, ValueError, LookupError, TypeError:
        return {}
