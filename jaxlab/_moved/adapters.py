"""Types and functions that a redesign replaced, and their ways to `jaxlab._legacy`."""

import functools
import importlib
from collections.abc import Callable
from typing import Any

ADAPTERS: dict[str, dict[str, str]] = {
    "jaxlab.strategies.base": {"DataParallel": "jaxlab._legacy.strategies:to_copies"},
}
"""Classes by module, each with its legacy converter. An attribute that an instance
lacks is read from the converted instance."""


def load(path: str) -> Any:
    """Imports `module:name`."""
    module, _, name = path.partition(":")
    return getattr(importlib.import_module(module), name)


def _accept_stacked(replicate_step: Callable[..., Any]) -> Callable[..., Any]:
    """Gives `replicate_step` its released forms, which are imported when used."""
    import inspect  # too slow for every `import jaxlab`

    @functools.wraps(replicate_step)
    def wrapper(*args: Any, stacked: bool = True, **kwargs: Any) -> Any:
        step = replicate_step(*args, **kwargs)
        if not stacked:
            return load("jaxlab._legacy.unstacked:unstack_step")(step)
        mesh = step.layout.mesh
        tracer = "jaxlab._legacy.mesh_patches:make_tracer"
        step.make_stacked_tracer = lambda: load(tracer)(mesh)
        return step

    signature = inspect.signature(replicate_step)
    stacked = inspect.Parameter("stacked", inspect.Parameter.KEYWORD_ONLY, default=True)
    parameters = [*signature.parameters.values(), stacked]
    vars(wrapper)["__signature__"] = signature.replace(parameters=parameters)
    return wrapper


def _accept_first_policy(build: Callable[..., Any]) -> Callable[..., Any]:
    """Lets the element policy's `build` take version 1."""

    @functools.wraps(build)
    def wrapper(hidden_size: int, version: int = 2) -> Any:
        if version == 1:
            return load("jaxlab._legacy.element_v1.policy:build")(hidden_size)
        return build(hidden_size, version)

    return wrapper


def _accept_first_features(wrap: Callable[..., Any]) -> Callable[..., Any]:
    """Lets `wrap_with_tokenizer` encode pages for version 1 of the element policy."""

    @functools.wraps(wrap)
    def wrapper(env: Any, envs: Any) -> Any:
        if envs.page_format == "features" and envs.features_version == 1:
            features = load("jaxlab._legacy.element_v1.features:PageFeatures")
            return features(env, envs.tokenizer, envs.max_actions)
        return wrap(env, envs)

    return wrapper


DECORATORS: dict[str, dict[str, Callable[..., Any]]] = {
    "jaxlab.optim.loop.step": {"replicate_step": _accept_stacked},
    "jaxlab.rl.env_cluster.factory": {"wrap_with_tokenizer": _accept_first_features},
    "jaxlab.rl.policies.element.policy": {"build": _accept_first_policy},
}
"""Functions by module, each with the decorator that adds its released behavior."""
