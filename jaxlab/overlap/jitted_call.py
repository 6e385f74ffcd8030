"""Takes the place of a jit that is called on concrete arrays.

Only there are the arguments' automatic shardings visible, and only there can XLA's own
program be compiled. That program gives the results their shardings, and is the measure
of what the rings may send and hold.
"""

from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.core import Tracer

from jaxlab.overlap import _compat, inlining, interpreter, structure
from jaxlab.overlap._compat import Atom, Jaxpr, JaxprEqn, Literal, Var
from jaxlab.overlap.analysis.schedule import schedule_report

TOLERANCE = 0.02
"""The fraction by which a program may exceed XLA's, as by one more scalar sum."""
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
        calls = [eqn for eqn in calls if _has_matmul(eqn)]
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


def _has_matmul(eqn: JaxprEqn) -> bool:
    is_matmul = eqn.primitive.name == "dot_general"
    return is_matmul or any(map(_compat.has_matmul, _compat.subjaxprs(eqn)))


class Program(NamedTuple):
    """A jitted call, with its rings if it has any."""

    run: Callable[..., list[Any]]
    """A function of the call's inputs."""
    compiled: jax.stages.Compiled
    excess: str
    """The warning if it sends more bytes or needs more memory than XLA's; or empty."""


def compile_call(
    call: JittedCall,
    rewrite: Callable[..., list[Any]],
    options: dict[str, Any],
    reference_options: dict[str, Any] | None,
) -> Program:
    """Jits the rewritten call, or the original call if the rewrite adds no ring.

    Args:
        call: the call.
        rewrite: evaluates its jaxpr with rings, given the list of the results'
            shardings and then the inputs.
        options: the jit's compiler options.
        reference_options: further options for XLA's own program while it is only
            read. If it has to run after all, it is compiled again without them.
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

    program = jit(call.jaxpr, [], specified)
    reference = program.lower(*call.inputs).compile(reference_options)
    shardings = reference.output_shardings[0]
    rewritten, consts = _compat.trace(lambda *xs: rewrite(shardings, *xs), call.inputs)
    compiled = reference
    excess = ""
    if rings := list(_find_rings(rewritten)):
        # Left to itself, XLA would derive the results' shardings from the rings.
        pairs = zip(specified, shardings, strict=True)
        program = jit(rewritten, consts, [own or xlas for own, xlas in pairs])
        compiled = program.lower(*call.inputs).compile()  # the call reuses it
        excess = _describe_excess(compiled, reference, rings)
    return Program(lambda *inputs: program(*inputs)[0], compiled, excess)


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


def _find_rings(jaxpr: Jaxpr) -> Iterator[JaxprEqn]:
    for eqn in jaxpr.eqns:
        if inlining.is_ring(eqn):
            yield eqn
            continue
        for body in _compat.subjaxprs(eqn):
            yield from _find_rings(body)


def _describe_excess(
    compiled: jax.stages.Compiled, reference: jax.stages.Compiled, rings: list[JaxprEqn]
) -> str:
    """Returns what a program sends or holds beyond XLA's `reference`, or ""."""
    ours = schedule_report(compiled)
    xlas = schedule_report(reference)
    # A ring copies blocks out of its operands, and assembles its results in buffers.
    arrays = [atom.aval for ring in rings for atom in (*ring.invars, *ring.outvars)]
    buffer_bytes = sum(aval.size * aval.dtype.itemsize for aval in arrays)
    excess = []
    if ours.sent_bytes > (1 + TOLERANCE) * xlas.sent_bytes:
        excess.append(f"sends {_compare(ours.sent_bytes, xlas.sent_bytes)}")
    held = ours.temporary_bytes or 0
    xla_held = xlas.temporary_bytes or 0
    if held > (1 + TOLERANCE) * xla_held + buffer_bytes:
        excess.append(f"needs temporary memory of {_compare(held, xla_held)}")
    return " and ".join(excess)


def _compare(ours: int, xlas: int) -> str:
    return f"{ours:,} bytes (XLA's program: {xlas:,})"
