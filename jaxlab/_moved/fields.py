"""Renamed fields, flags and public keywords.

Code, help and messages use the standard names. A config that is stored in files has
its released names as its stored ones, so `jaxlab.config_json` lists those.
"""

_RENDER_DIR = {"pictures": "render_dir"}
_LOG_FN = {"say": "log_fn"}

FIELDS: dict[str, dict[str, dict[str, str]]] = {
    "jaxlab.commands.data": {"Arguments": {"length": "seq_len"}},
    "jaxlab.commands.env": {"Options": _RENDER_DIR},
    "jaxlab.commands.eval": {"AgentEvaluation": _RENDER_DIR},
    "jaxlab.commands.research": {"CommonOptions": {"answer": "max_new_tokens"}},
    "jaxlab.commands.supervise": {
        "Limits": {"steer": "recovery"},
        "Options": {"gather": "connect_timeout", "least": "min_processes"},
    },
    "jaxlab.core.model": {
        "Model": {"apply_by_hand": "apply_manual", "names": "logical_axes"}
    },
    "jaxlab.health.types": {
        "DetectConfig": {"stall_unreported": "uninstrumented_timeout"}
    },
    "jaxlab.optim.adamw": {"learning_rate": {"decay_share": "decay_fraction"}},
    "jaxlab.research.study": dict.fromkeys(("replay", "resume", "run"), _LOG_FN),
    "jaxlab.rl.evaluation.evaluate": {"evaluate_run": _LOG_FN | _RENDER_DIR},
    "jaxlab.rl.launch": {"train": _LOG_FN},
    "jaxlab.rl.policies.api": {
        "Policy": {
            "part": "micro_batch_size",
            "screens": "history_length",
            "shared": "responses_per_prompt",
        }
    },
    "jaxlab.train": {"train": _LOG_FN},
}
"""Released to standard name, by module and class or function; subclasses inherit."""
STORED_MODULES = (
    "jaxlab.config",
    "jaxlab.islands.config",
    "jaxlab.optimizers",
    "jaxlab.research.llm.client",
    "jaxlab.rl.config",
    "jaxlab.rl.policies.pointer.config",
    "jaxlab.rl.policies.vlm.config",
)
"""The modules whose entries are in `config_json.STORED_NAMES`."""
ORIGINALS = "_original_values"
"""The added field that describes the values of an instance's renamed fields."""


def find_tables(module: str) -> dict[str, dict[str, str]]:
    """Returns the renames of each of a module's classes and functions."""
    if module not in STORED_MODULES:
        return FIELDS.get(module, {})
    from jaxlab.config_json import STORED_NAMES  # too slow for every `import jaxlab`

    return STORED_NAMES[module]


def find_renames(cls: type) -> dict[str, str]:
    """Returns the standard name of each of a class's renamed fields, by released name."""
    tables = (find_tables(x.__module__).get(x.__name__, {}) for x in cls.__mro__)
    return {old: new for table in tables for old, new in table.items()}
