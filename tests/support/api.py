"""The modules whose `__all__` is jaxlab's public API."""

import importlib

PUBLIC_MODULES = [
    f"jaxlab.{name}"
    for name in """config errors train data checkpoint core parallel training inference
    models models.hf models.vlm optim islands overlap health rl rl.config
    rl.envs rl.policies research research.verbs""".split()
]


def public_names(module: str) -> list[str]:
    """Returns the names that a module declares."""
    return list(vars(importlib.import_module(module)).get("__all__", ()))
