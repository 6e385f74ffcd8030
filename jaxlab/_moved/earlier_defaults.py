"""Lets a run of `gpt_tiny` resume with the defaults of the release that began it."""

from dataclasses import replace
from typing import Any

CONFIG_FILE = "gpt_tiny.py"
_MODEL_CHANGES = {"layers": (4, 3), "width": (192, 128)}
_RUN_CHANGES = {"steps": (800, 1000)}
"""Each field's default up to jaxlab 0.4, and its default since."""


def adapt_to_flags(run: Any, previous: Any, on_cpu: bool) -> Any:
    """Returns `run` with the earlier defaults of `previous`; see `config.parse`."""
    if previous is None or not hasattr(run, "model"):
        return run
    model = _keep_earlier(run.model, previous.model, _MODEL_CHANGES)
    if model is not run.model:
        run = replace(run, model=model)
    return _keep_earlier(run, previous, _RUN_CHANGES)


def _keep_earlier(config: Any, stored: Any, changes: dict[str, tuple[int, int]]) -> Any:
    kept = {
        name: earlier
        for name, (earlier, current) in changes.items()
        if getattr(stored, name, None) == earlier
        and getattr(config, name, None) == current
    }
    return replace(config, **kept) if kept else config
