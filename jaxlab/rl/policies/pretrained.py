"""Pins the Hub models of an RL run, so that all its processes load the same files."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

from jaxlab.config_json import get_stored_name
from jaxlab.data import hub
from jaxlab.rl.policies.vlm.config import VLMSizes


def pin_hub_models(run: Any) -> Any:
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
        recorded = _read_recorded(
            Path(run.out), section, get_stored_name(options, field)
        )
        name = recorded if recorded.startswith(f"{name}@") else name
        model_files = hub.CONFIG + hub.PROCESSOR + hub.WEIGHTS
        files = hub.TOKENIZER + (model_files if section == "policy" else ())
        options = replace(options, **{field: hub.resolve(name, files=files).spec})
        run = replace(run, **{section: options})
    return run


def _read_recorded(out: Path, section: str, field: str) -> str:
    try:
        return str(json.loads((out / "config.json").read_bytes())[section][field])
    except OSError, ValueError, LookupError, TypeError:
        return ""
