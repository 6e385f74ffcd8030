"""The config fields that were added after a release had stored their class.

Studies hash a config's JSON, and RL runs store its fields in checkpoints and cache
keys. Both omit such fields at their defaults, so that stored runs keep their ids and
resume. All names here are the stored ones.
"""

from typing import Any

from jaxlab._moved.fields import get_stored_type

OLD_DEFAULTS: dict[str, dict[str, Any]] = {
    "AdamW": {"warmup_from_zero": True},
    "ElementPolicy": {"version": 1},
    "Envs": {"features_version": 1, "require_finish": False},
    "Island": {"exchange": "rounds"},
}
"""Values of fields that older saved configs lack, if they differ from the default."""
ORIGINAL_FIELDS = {
    "GPT": "vocab layers width heads kv_heads head_dim mlp activation tied qk_norm"
    " rope_theta rope_scaling norm_eps scan remat dtype",
    "RopeScaling": "factor low_freq_factor high_freq_factor original_length",
}
"""The fields that these classes had when checkpoints first recorded their model."""
LATER_DEFAULTS = {
    "Run": {"epochs": None, "deterministic": False, "trainable_tokens": None},
    "Init": {"revision": None, "adapter": None},
    "Optax": {"muon_per_layer": True},
    "Evaluate": {"holdout_fraction": 0.0},
    "Health": {"monitor": True},
    "Island": {"may_differ": (), "exchange": "streaming", "max_mbit": 0.0},
    "Data": {"columns": (), "overlong": "truncate", "mix": (), "allow_change": False},
    "Envs": {
        "labels": False,
        "elements": False,
        "screenshots": "plain",
        "max_actions": 128,
        "page_format": None,
        "span_words": 0,
        "features_version": None,
        "offscreen": False,
        "require_finish": None,
    },
    "Cloning": {"recordings": None},
    "Objective": {
        "replay": 0,
        "replay_mib": 512.0,
        "replay_rewordings": 0,
        "policy_gradient": True,
    },
    "ElementPolicy": {"version": None},
    "Rollout": {"dtype": "float32"},
    "WritingPolicy": dict(scan=False, cache_features=False, shared=1, image_adapter=0),
    "RLRun": {
        "mesh": dict(type="MeshShape", replica=1, data=-1, fsdp=1, tensor=1, stage=1),
        "trainers": 1,
        "frozen_dtype": "auto",
        "monitor": True,
        "max_env_steps": None,
    },
}
"""The fields added after 0.2.0, with their defaults."""


def find_later_defaults(section: Any) -> dict[str, Any]:
    """Returns the later fields of a config dataclass that have their defaults."""
    return {
        name: getattr(section, name)
        for kind in type(section).__mro__
        if kind.__module__.startswith("jaxlab.")
        for name in LATER_DEFAULTS.get(get_stored_type(kind), {})
        if _is_later_default(get_stored_type(kind), name, getattr(section, name))
    }


def omit_later_defaults(tree: Any) -> Any:
    """Returns a config's JSON without the later fields that have their defaults."""
    if not isinstance(tree, dict) or "file" in tree:  # a class of the user's
        return tree
    return {
        name: omit_later_defaults(value)
        for name, value in tree.items()
        if not _is_later_default(tree.get("type", ""), name, value)
    }


def _is_later_default(kind: str, name: str, value: Any) -> bool:
    """Returns whether a later field has its default, or its value in older configs."""
    defaults = LATER_DEFAULTS.get(kind, {})
    if name not in defaults:
        return False
    old = OLD_DEFAULTS.get(kind, {}).get(name, defaults[name])
    return (tuple(value) if isinstance(value, list) else value) in (defaults[name], old)
