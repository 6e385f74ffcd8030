"""The parts of JAX's internals that tuning needs (jax 0.10.2 to 0.12.1)."""

from typing import Any


def get_compiler_options(lowered: Any) -> dict[str, Any]:
    """Returns the `compiler_options` of the `jax.jit` that was lowered."""
    return dict(lowered._lowering._compiler_options_kvs)
