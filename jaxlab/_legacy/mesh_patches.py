"""Lets a step that was written for `jit` trace inside the replicas' `shard_map`.

That sets a mesh whose replica axis is manual. Flax reacts to any mesh, and JAX then
rejects the program's own mesh. Neither has an option for this, so their private
functions are replaced while the step is traced. If one is gone, their errors remain.

Only the released forms of `replicate_step` do this. Other threads get the original
behavior meanwhile, and JAX caches the traces under keys that no other call has.
"""

import contextlib
import functools
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

import jax
from jax.sharding import Mesh, NamedSharding

_LOCK = threading.RLock()
_MARKER_AXIS = "jaxlab.optim.patched"


def make_tracer(mesh: Mesh | None) -> Callable[..., Any]:
    """Returns a `make_jaxpr` that patches; call this outside the replicas' map."""
    has_mesh = not jax.sharding.get_abstract_mesh().empty
    return functools.partial(_make_patched_jaxpr, mesh, has_mesh)


def _make_patched_jaxpr(
    mesh: Mesh | None, has_mesh: bool, function: Callable[..., Any], **options: Any
) -> Callable[..., Any]:
    """Returns `jax.make_jaxpr(function)`, which traces with the replacements.

    Args:
        mesh: the replicas' mesh; None if they share one device.
        has_mesh: whether the program itself has set a mesh.
        function: one replica's step.
        **options: as for `jax.make_jaxpr`.
    """
    if mesh is None:
        return jax.make_jaxpr(function, **options)
    # The named axes are a part of the key of every tracing cache.
    make_jaxpr = jax.make_jaxpr(function, axis_env=[(_MARKER_AXIS, 1)], **options)

    def trace(*args: Any) -> Any:
        with _LOCK, contextlib.ExitStack() as stack:
            stack.enter_context(accept_own_mesh(mesh))
            if not has_mesh:
                stack.enter_context(hide_mesh_from_flax())
            return make_jaxpr(*args)

    return trace


@contextlib.contextmanager
def hide_mesh_from_flax() -> Iterator[None]:
    """Makes Flax ignore the current mesh, for a program that has set none.

    Under a mesh, Flax turns partitioning annotations into constraints. That fails for
    logical names and for `DenseGeneral`, which work without one.
    """
    hidden = jax.sharding.get_abstract_mesh()

    def get_global_mesh(original: Callable[[], Any]) -> Any:
        mesh = original()
        return None if mesh == hidden else mesh

    with _replace("flax.core.meta", "get_global_mesh", get_global_mesh):
        yield


@contextlib.contextmanager
def accept_own_mesh(mesh: Mesh) -> Iterator[None]:
    """Makes `shard_map` and `out_sharding` take `mesh` for the current mesh."""

    def is_own(candidate: Any) -> bool:
        current = jax.sharding.get_abstract_mesh()
        is_same = getattr(candidate, "abstract_mesh", None) == mesh.abstract_mesh
        # The current mesh may also have the axis of `loop.unit_axis`.
        has_axes = mesh.shape.items() <= current.shape.items()
        return is_same and has_axes and bool(current.manual_axes)

    def check_shard_map(original: Callable[..., Any], given: Any, *args: Any) -> Any:
        return original(None if is_own(given) else given, *args)

    def canonicalize(
        original: Callable[..., Any], sharding: Any, *args: Any, **kwargs: Any
    ) -> Any:
        if isinstance(sharding, NamedSharding) and is_own(sharding.mesh):
            sharding = sharding.spec
        return original(sharding, *args, **kwargs)

    with (
        _replace("jax._src.shard_map", "_shmap_checks", check_shard_map),
        _replace("jax._src.sharding_impls", "canonicalize_sharding", canonicalize),
    ):
        yield


@contextlib.contextmanager
def _replace(module: str, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Wraps a function wherever its package has imported it, if it exists."""
    original: Any = getattr(sys.modules.get(module), name, None)
    package = module.partition(".")[0]
    if original is None:
        yield
        return
    importers = [
        imported
        for path, imported in list(sys.modules.items())
        if path.startswith(f"{package}.")
        and getattr(imported, "__dict__", {}).get(name) is original
    ]

    thread = threading.get_ident()

    def replacement(*args: Any, **kwargs: Any) -> Any:
        if threading.get_ident() != thread:
            return original(*args, **kwargs)
        return wrapper(original, *args, **kwargs)

    for importer in importers:
        setattr(importer, name, replacement)
    try:
        yield
    finally:
        for importer in importers:
            setattr(importer, name, original)
