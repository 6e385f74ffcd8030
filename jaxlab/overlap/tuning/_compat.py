"""The parts of JAX's internals that tuning needs (jax 0.10.2 to 0.12.1).

A lowered step's `_lowering` has its compiler options. Without it, the candidates lack
those options, and `tune` warns.
"""

import warnings
from typing import Any

import jax


def get_compiler_options(lowered: Any) -> dict[str, Any]:
    """Returns the `compiler_options` of the `jax.jit` that was lowered."""
    try:
        return dict(lowered._lowering._compiler_options_kvs)
    except AttributeError:
        warnings.warn(
            f"tune cannot read a step's compiler_options in jax {jax.__version__}, so "
            "its candidates lack them; set them in XLA_FLAGS instead",
            stacklevel=2,
        )
        return {}
