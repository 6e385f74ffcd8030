"""Renamed config fields, flags and public keywords, and how stored data spells them.

Code, help and messages use the standard names. Files, hashes and the messages between
islands keep the released ones, which checkpoints, study ids and caches compare.
"""

from collections.abc import Container
from typing import Any

_SCHEDULE = {"decay_share": "decay_fraction"}
_RENDER_DIR = {"pictures": "render_dir"}
_LOG_FN = {"say": "log_fn"}
_POLICY = {
    "part": "micro_batch_size",
    "screens": "history_length",
    "shared": "responses_per_prompt",
}
_POINTER = {"tower": "text_encoder", "train_tower": "train_text_encoder"}
_VLM = _POLICY | {
    "answer": "max_new_tokens",
    "eye_heads": "vision_heads",
    "eye_layers": "vision_layers",
    "eye_width": "vision_width",
    "folder": "model",
    "grammar": "action_format",
}

FIELDS: dict[str, dict[str, dict[str, str]]] = {
    "jaxlab.commands.data": {"Arguments": {"length": "seq_len"}},
    "jaxlab.commands.env": {"Options": _RENDER_DIR},
    "jaxlab.commands.eval": {"AgentEvaluation": _RENDER_DIR},
    "jaxlab.commands.research": {"CommonOptions": {"answer": "max_new_tokens"}},
    "jaxlab.commands.supervise": {
        "Limits": {"steer": "recovery"},
        "Options": {"gather": "connect_timeout", "least": "min_processes"},
    },
    "jaxlab.config": {
        "Health": {"compare_every": "sdc_check_every"},
        "LoRA": {"matrices": "target_modules"},
        "Run": {
            "accumulate": "grad_accum_steps",
            "batch": "batch_size",
            "length": "seq_len",
        },
    },
    "jaxlab.core.model": {
        "Model": {"apply_by_hand": "apply_manual", "names": "logical_axes"}
    },
    "jaxlab.health.types": {
        "DetectConfig": {"stall_unreported": "uninstrumented_timeout"}
    },
    "jaxlab.islands.config": {"Island": {"where": "rendezvous", "wire": "comm_dtype"}},
    "jaxlab.optim.adamw": {"learning_rate": _SCHEDULE},
    "jaxlab.optimizers": {
        "AdamW": _SCHEDULE,
        "NoLoCo": {"wire": "comm_dtype"},
        "Optax": _SCHEDULE,
    },
    "jaxlab.research.llm.client": {"ModelOptions": {"answer": "max_new_tokens"}},
    "jaxlab.research.study": dict.fromkeys(("replay", "resume", "run"), _LOG_FN),
    "jaxlab.rl.config": {
        "Cloning": {"again": "oversample_tasks", "batch": "batch_size"},
        "RLRun": {"page": "dashboard_port"},
    },
    "jaxlab.rl.evaluation.evaluate": {"evaluate_run": _LOG_FN | _RENDER_DIR},
    "jaxlab.rl.launch": {"train": _LOG_FN},
    "jaxlab.rl.policies.api": {"Policy": _POLICY},
    "jaxlab.rl.policies.pointer.config": {"PointerSizes": _POINTER},
    "jaxlab.rl.policies.vlm.config": {"VLMSizes": _VLM},
    "jaxlab.train": {"train": _LOG_FN},
}
"""Released to standard name, by module and class or function; subclasses inherit."""
CLASSES = {"GuiPolicy": "PointerPolicy", "WritingPolicy": "VLMPolicy"}
"""Released to standard name, for the config classes that stored files name."""
CONFIGS = {"gui_teach": "gui_pix_explore", "gui_teach_web": "gui_miniwob_explore"}
"""Released to standard name, for the shipped configs."""
ALIAS = "jaxlab_alias"
"""The metadata key of the fields that `dataclass_aliases` adds to a dataclass."""
ORIGINALS = "_original_values"
"""The added field that describes the values of an instance's renamed fields."""


def find_renames(cls: type) -> dict[str, str]:
    """Returns the standard name of each of a class's renamed fields, by released name."""
    tables = (FIELDS.get(x.__module__, {}).get(x.__name__, {}) for x in cls.__mro__)
    return {old: new for table in tables for old, new in table.items()}


def _invert(renames: dict[str, str]) -> dict[str, str]:
    return {new: old for old, new in renames.items()}


def get_stored_type(cls: Any) -> str:
    """Returns the name under which a class or function is stored."""
    names = _invert(CLASSES) if cls.__module__.startswith("jaxlab.") else {}
    name: str = cls.__name__
    return names.get(name, name)


def get_stored_name(section: object, path: str) -> str:
    """Returns the stored spelling of a config's field, which may be a dotted path."""
    name, dot, rest = path.partition(".")
    rest = get_stored_name(getattr(section, name, None), rest) if dot else ""
    return _invert(find_renames(type(section))).get(name, name) + dot + rest


def match_spelling(path: str, known: Container[str]) -> str:
    """Returns the spelling of a dotted field that is in `known`, or else `path`."""
    section, dot, leaf = path.rpartition(".")
    pairs = (p for x in FIELDS.values() for table in x.values() for p in table.items())
    others = (section + dot + name for pair in pairs if leaf in pair for name in pair)
    return next((name for name in (path, *others) if name in known), path)


def get_policy_field(policy: object, name: str, default: object = None) -> Any:
    """Reads a field of the built-in policy configs from any policy config.

    In a user's own class only the released name has that meaning: its `model`, say,
    need not be a Hub name.
    """
    return getattr(policy, _invert(_VLM | _POINTER)[name], default)


def list_fields(config: Any) -> list[Any]:
    """Returns `dataclasses.fields(config)` without the aliases of renamed fields."""
    import dataclasses  # too slow for every `import jaxlab`

    return [x for x in dataclasses.fields(config) if ALIAS not in x.metadata]


def to_stored_dict(section: Any) -> dict[str, Any]:
    """Returns `dataclasses.asdict(section)` with only the released names."""
    import dataclasses  # too slow for every `import jaxlab`
    import json

    def drop_aliases(items: list[tuple[str, Any]]) -> dict[str, Any]:
        values = dict(items)
        for released_name in json.loads(values.pop(ORIGINALS, "{}")):
            del values[released_name]
        return values

    stored = {}
    for name, value in dataclasses.asdict(section, dict_factory=drop_aliases).items():
        if dataclasses.is_dataclass(type(getattr(section, name))):
            value = to_stored_dict(getattr(section, name))
        stored[get_stored_name(section, name)] = value
    return stored


def to_stored_repr(section: Any) -> str:
    """Returns `repr(section)` with the released names."""
    cls = type(section)
    text = repr(section)
    for name, field in getattr(cls, "__dataclass_fields__", {}).items():
        if ALIAS in field.metadata:
            continue
        value = getattr(section, name, None)
        stored = get_stored_name(section, name)
        for before in "( ":
            shown = f"{before}{name}={value!r}"
            text = text.replace(shown, f"{before}{stored}={to_stored_repr(value)}")
    return text.replace(cls.__name__, get_stored_type(cls), 1)


def rename_flag(argument: str, options: Any) -> str:
    """Rewrites a released flag of a dataclass or instance to its standard spelling."""
    flag, equals, value = argument.partition("=")
    if not flag.startswith("--"):
        return argument
    parts = []
    for part in flag[2:].split("."):
        cls = options if isinstance(options, type) else type(options)
        name = part.replace("-", "_")
        renames = find_renames(cls)
        renames |= {f"no_{old}": f"no_{new}" for old, new in renames.items()}
        parts.append(renames[name].replace("_", "-") if name in renames else part)
        name = renames.get(name, name)
        field = getattr(cls, "__dataclass_fields__", {}).get(name)
        options = field and getattr(options, name, field.default_factory)
    return f"--{'.'.join(parts)}{equals}{value}"
