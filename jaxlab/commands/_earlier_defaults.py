"""Lets a run of a shipped config resume with the defaults that it began with."""

import os
from typing import Any

from jaxlab.system.package import shipped_configs

_ABSENT = object()
_FIRST_WARMUP = {"optimizer.warmup_from_zero": True}
_OWN_SEEDS = {"curation.own_seeds": True}
_DYNAMIC_TASKS = {"curation.dynamic_tasks": True}
_GPT_TINY_0_2 = {
    "model.tied": True,
    "model.qk_norm": False,
    "model.rope_theta": 10000.0,
    "optimizer.b1": 0.9,
    "optimizer.b2": 0.95,
    "optimizer.schedule": "cosine",
    "optimizer.warmup": 40,
    "optimizer.decay_fraction": 0.2,
    "optimizer.end_factor": 0.05,
}
_GPT_TINY_0_1 = _GPT_TINY_0_2 | {
    "steps": 600,
    "batch_size": 16,
    "seq_len": 256,
    "model.heads": 6,
    "model.kv_heads": 2,
    "data.tokenizer": "bytes",
    "optimizer.lr": 0.003,
    "optimizer.warmup": 50,
    "optimizer.end_factor": 0.1,
    "evaluate.batches": 16,
}
EARLIER_DEFAULTS: dict[str, list[dict[str, Any]]] = {
    "finetune_hf": [_FIRST_WARMUP],
    "gpt_124m": [_FIRST_WARMUP],
    "gpt_1b": [_FIRST_WARMUP],
    "gpt_diloco": [_FIRST_WARMUP],
    "gpt_dp": [_FIRST_WARMUP],
    "gpt_gossip": [{"optimizer.momentum": 0.8, "optimizer.direct": 0.25}],
    "gpt_noloco": [_FIRST_WARMUP, {"optimizer.b1": 0.9}],
    "gpt_tiny": [
        _FIRST_WARMUP,
        _GPT_TINY_0_1,
        _GPT_TINY_0_2,
        {"model.layers": 4},
        {"model.width": 192},
        {"steps": 800},
    ],
    "gui_miniwob": [_FIRST_WARMUP],
    "gui_miniwob_explore": [_OWN_SEEDS],
    "gui_pix": [_FIRST_WARMUP],
    "gui_pix_explore": [_OWN_SEEDS, _DYNAMIC_TASKS],
    "gui_vlm_tiny": [_OWN_SEEDS, _DYNAMIC_TASKS],
    "gui_web": [
        {
            "curation.own_seeds": False,
            "objective.replay": 0,
            "optimizer.weight_decay": 0.0,
        }
    ],
}
"""The values that a config's fields had in earlier releases, in groups.

A group applies to a stored run that has at least half of its values. The user's flags
may have changed the others, and fewer would be a coincidence.
"""


def has_changed(config_name: str) -> bool:
    """Returns whether a config, given by name or path, once had other defaults."""
    return _to_shipped_name(config_name) in EARLIER_DEFAULTS


def list_flags(config_name: str, run: Any, previous: Any) -> list[str]:
    """Returns the flags that give `run` the earlier defaults that `previous` has."""
    from jaxlab import config

    shipped_name = _to_shipped_name(config_name)
    shipped = config.load(shipped_configs()[shipped_name])
    earlier = {}
    for group in EARLIER_DEFAULTS[shipped_name]:
        stored = {k: v for k, v in group.items() if _get_field(previous, k) == v}
        if 2 * len(stored) >= len(group):
            earlier |= stored
    if getattr(run, "epochs", None) is not None:
        earlier.pop("steps", None)
    # A flag, or a local file with the config's name, may have set a field.
    unset = [x for x in earlier if _get_field(run, x) == _get_field(shipped, x)]
    return [word for name in unset for word in (f"--{name}", str(earlier[name]))]


def _to_shipped_name(config_name: str) -> str:
    stem = os.path.basename(config_name).removesuffix(".py")
    return stem


def _get_field(config: Any, name: str) -> Any:
    """Returns the field that a flag sets; `_ABSENT` if the config has no such field."""
    for part in name.split("."):
        if not hasattr(config, part):  # an optimizer of replicas passes the flag on
            config = getattr(config, "inner", None)
        config = getattr(config, part, _ABSENT)
    return config
