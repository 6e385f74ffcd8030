"""Keeps the released settings of the config `gpt_islands` for old commands."""

import dataclasses
from collections.abc import Collection
from typing import Any

ISLAND = {"inner_steps": 20, "delay": 2, "momentum": 0.6, "nesterov": True}
OPTIMIZER = {"lr": 3e-3, "b1": 0.9}


def restore_shipped_rounds(run: Any, file_name: str, named: Collection[str]) -> Any:
    """Gives `gpt_islands` its released settings, if flags name fields of the rounds."""
    island = getattr(run, "island", None)
    if not (named and file_name == "gpt_islands.py" and island and island.is_streaming):
        return run
    return dataclasses.replace(
        run,
        island=dataclasses.replace(island, **ISLAND),
        optimizer=dataclasses.replace(run.optimizer, **OPTIMIZER),
    )
