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


DECORATORS: dict[str, dict[str, Callable[..., Any]]] = {
    "jaxlab.optim.loop.step": {"replicate_step": _accept_stacked},
}
"""Functions by module, each with the decorator that adds its released behavior."""
