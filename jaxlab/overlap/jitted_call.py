"""Takes the place of a jit that is called on concrete arrays.

Only there are the arguments' automatic shardings visible, and only there can the
results be given the shardings that XLA's own program would give them.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.core import Tracer
from jax.sharding import Mesh, NamedSharding

from jaxlab.overlap import _compat, inlining, interpreter, structure
from jaxlab.overlap._compat import Atom, Jaxpr, JaxprEqn, Literal, Var
from jaxlab.overlap.spmd import partitioner, propagation

UNOPTIMIZED = {"xla_backend_optimization_level": 0}
"""Options for a CPU program that is only read. They leave its HLO and its buffers as
they are, and save the time that LLVM takes to optimize its kernels."""


class JittedCall(NamedTuple):
    """A traced function whose matmuls are all in one jit."""

    jaxpr: Jaxpr
    """It takes the Python numbers that the jit traces as further inputs."""
    inputs: list[Any]
    eqn: JaxprEqn
    """The jit's equation."""
    key: Hashable
    """Equal for calls that compute the same function of their inputs."""


def select_inputs(fn: Callable[..., Any]) -> Callable[[object], bool]:
    """Returns a test for the leaves of `fn`'s arguments that are traced."""
    if not _compat.is_jitted(fn):
        return interpreter.is_array
    # The jit may take a NumPy scalar as static, so it gets those like Python numbers.
    return lambda x: interpreter.is_array(x) and not isinstance(x, np.generic)


def find_jitted_call(jaxpr: Jaxpr, inputs: Sequence[Any]) -> JittedCall | None:
    """Describes a call; returns None under a transformation, or without a jit."""
    if any(isinstance(x, Tracer | jax.Ref) for x in inputs):
        return None
    calls = jaxpr.eqns
    if len(calls) > 1:
        calls = [eqn for eqn in calls if _compat.has_primitive([eqn], ["dot_general"])]
    if len(calls) != 1 or "donated_invars" not in calls[0].params:
        return None

    # The jit has already set its static arguments apart, so it traces these literals.
    scalars: dict[Var, Any] = {}

    def hoist(atom: Atom) -> Var:
        if not isinstance(atom, Literal):
            return atom
        variable = Var(atom.aval)
        scalars[variable] = atom.val
        return variable

    eqn = calls[0].replace(invars=list(map(hoist, calls[0].invars)))
    eqns = [eqn if e is calls[0] else e for e in jaxpr.eqns]
    outvars = list(map(hoist, jaxpr.outvars))  # arguments that it returns unchanged
    jaxpr = jaxpr.replace(invars=[*jaxpr.invars, *scalars], eqns=eqns, outvars=outvars)

    description, numbers = structure.describe_eqns(eqns, jaxpr.invars)
    key = description, *map(numbers.get, outvars)
    try:
        hash(key)
    except TypeError:
        return None
    return JittedCall(jaxpr, [*inputs, *scalars.values()], eqn, key)


class Program(NamedTuple):
    """A jitted call, with its rings if it has any."""

    run: Callable[..., list[Any]]
    """A function of the call's inputs."""
    text: str
    """The compiled HLO if it has rings; else empty."""


def compile_call(
    call: JittedCall, rewrite: Callable[..., list[Any]], options: dict[str, Any]
) -> Program:
    """Jits the rewritten call, or the original call if the rewrite adds no ring.

    Args:
        call: the call.
        rewrite: evaluates its jaxpr with rings, given the list of the results'
            shardings and then the inputs.
        options: the jit's compiler options.
    """
    specified = find_out_shardings(call)
    # JAX lets XLA reuse donated arguments freely only while a result is unspecified.
    spare = [None] if None in specified else []

    def jit(jaxpr: Jaxpr, consts: list[Any], out_shardings: list[Any]) -> Any:
        def function(*inputs: Any) -> tuple[list[Any], list[bool]]:
            return _compat.evaluate(jaxpr, *consts, *inputs), [False] * len(spare)

        function.__name__ = call.eqn.params["name"]  # as profiles and logs show it
        return jax.jit(
            function,
            donate_argnums=_find_donated(call),
            out_shardings=(out_shardings, spare),
            compiler_options=options,
        )

    # Shardings propagate differently into a nested jit, unless it specifies them.
    given = call.eqn.params["in_shardings"]
    original = call.jaxpr
    if not any(isinstance(x, jax.sharding.Sharding) for x in given):
        original = inlining.inline_calls(
            original, lambda e: e.params is call.eqn.params
        )
    shardings = _find_result_shardings(call, jit(original, [], specified), specified)
    rewritten, consts = _compat.trace(lambda *xs: rewrite(shardings, *xs), call.inputs)
    # Left to itself, XLA would derive the results' shardings from the rings.
    pinned = [own or xlas for own, xlas in zip(specified, shardings, strict=True)]
    text = ""
    if any(inlining.find_rings(rewritten)):
        program = jit(rewritten, consts, pinned)
        text = program.lower(*call.inputs).compile().as_text()  # the call reuses it
    else:
        program = jit(call.jaxpr, [], pinned)
    return Program(lambda *inputs: program(*inputs)[0], text)


def _find_result_shardings(
    call: JittedCall, original: Any, specified: list[Any]
) -> list[Any]:
    """Returns the shardings that the jit `original` gives its results.

    They are None where the types determine them, or no mesh is in use.
    """
    inputs = list(map(partitioner.concrete_sharding, call.inputs))
    meshes = partitioner.find_meshes(call.jaxpr, inputs)
    is_automatic = any(m.shape[axis] > 1 for m in meshes for axis in m.auto_axes)
    if None not in specified or not is_automatic:
        return [getattr(x, "sharding", x) for x in specified]  # without any layout
    lowered = original.lower(*call.inputs)
    mesh = meshes[0] if isinstance(meshes[0], Mesh) else jax.sharding.get_mesh()
    results = [v.aval for v in call.jaxpr.outvars]
    is_on_device = all(x.memory_space == jax.memory.Space.Device for x in results)
    propagated = None
    if len(meshes) == 1 and mesh.shape == meshes[0].shape and is_on_device:
        propagated = _compat.propagate_to_results(lowered)

    def compile_shardings() -> list[Any]:
        options = UNOPTIMIZED if jax.default_backend() == "cpu" else None
        return lowered.compile(options).output_shardings[0]

    if propagated is None:
        return compile_shardings()
    arguments = {
        (x.shape, structure.normalize_sharding(sharding, x.ndim)): sharding
        for x, sharding in zip(call.inputs, inputs, strict=True)
        if sharding is not None
    }
    eqns = partitioner.iter_global_eqns(call.jaxpr)
    has_loop = any(eqn.primitive.name in ("scan", "while") for eqn in eqns)
    shardings = []
    for i, result in enumerate(results):
        dims = propagated[f"result[0][{i}]"][: result.ndim]  # a key has one more
        while dims and not dims[-1]:
            dims.pop()
        sharding = NamedSharding(mesh, propagation.to_spec(tuple(dims)))
        like = result.shape, structure.normalize_sharding(sharding, result.ndim)
        # XLA simplifies loops before it propagates, which can decide a conflict in
        # another way. A state that returns as it came shows no sign of a conflict.
        if has_loop and result.ndim and not specified[i] and like not in arguments:
            return compile_shardings()
        shardings.append(arguments.get(like, sharding))  # spelled as a jit would
    return shardings


def find_out_shardings(call: JittedCall) -> list[Any]:
    """Returns the jit's `out_shardings` for each result; None where it has none.

    Only the outermost jit applies their memory kinds and layouts.
    """
    params = call.eqn.params
    results = zip(
        call.eqn.outvars, params["out_shardings"], params["out_layouts"], strict=True
    )
    specified: dict[Atom, Any] = {
        v: _compat.with_layout(sharding, layout)
        for v, sharding, layout in results
        if isinstance(sharding, jax.sharding.Sharding)
    }
    return list(map(specified.get, call.jaxpr.outvars))


def _find_donated(call: JittedCall) -> tuple[int, ...]:
    """Returns the indices of the inputs that the jit donates."""
    indices = {id(v): i for i, v in enumerate(call.jaxpr.invars)}
    for eqn in call.jaxpr.eqns:  # NNX variables pass through their annotations
        if eqn.primitive.name == "sharding_constraint" and id(eqn.invars[0]) in indices:
            indices[id(eqn.outvars[0])] = indices[id(eqn.invars[0])]
    pairs = zip(call.eqn.invars, call.eqn.params["donated_invars"], strict=True)
    donated = {indices[id(v)] for v, flag in pairs if flag and id(v) in indices}
    return tuple(sorted(donated))
