"""Calls a partitioned jaxpr so that its derivatives are partitioned separately.

The original jaxpr is differentiated first and the result partitioned, so the backward
matmuls also have explicit collectives next to them. Derivatives of any order are those
of the original, with its custom rules and its symbolic zeros.
"""

import dataclasses
import functools
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.custom_derivatives import SymbolicZero, zero_from_primal
from jax.extend import core
from jax.interpreters import ad, batching, mlir

from jaxlab.overlap import _compat, primitives
from jaxlab.overlap._compat import Atom, Jaxpr, JaxprEqn, Literal
from jaxlab.overlap.spmd.propagation import DimAxes

Layouts = Sequence[DimAxes | None]
"""The sharding of each array; None where it is unknown."""


class Copy(NamedTuple):
    """An all-gathered copy of an input or output, which saves gathering it again."""

    index: int
    sharding: DimAxes


class Partitioned(NamedTuple):
    """A jaxpr and its rewritten form, with the shardings of its inputs and outputs."""

    original: Jaxpr
    rewritten: Jaxpr | None
    """None if the original is kept."""
    ins: Layouts
    outs: Layouts
    copies: Sequence[Copy] = ()
    """The outputs that `rewritten` returns again, gathered, after the others."""


Partition = Callable[[Jaxpr, Layouts, Layouts, Sequence[Copy]], Partitioned]
"""Partitions a jaxpr, given what is known of its inputs' and outputs' shardings, and
the inputs of which its last inputs are gathered copies."""


def call_partitioned(
    program: Partitioned, args: Sequence[Any], partition: Partition
) -> list[Any]:
    """Evaluates a program, and returns its outputs followed by their copies."""
    original = program.original
    rewritten = program.rewritten
    if rewritten is None:
        return _compat.evaluate(original, *args)

    def reference(*xs: Any) -> list[Any]:
        ys = _evaluate_for_autodiff(original, xs)
        copies = zip(program.copies, rewritten.outvars[len(ys) :], strict=True)
        return [*ys, *(_cast_like(ys[copy.index], v.aval) for copy, v in copies)]

    @jax.custom_jvp
    def overlapped(*xs: Any) -> list[Any]:
        return _compat.call_as_jit(rewritten, *xs)

    def jvp(primals: Sequence[Any], tangents: Sequence[Any]) -> tuple[list, list]:
        return _linearize(reference, program.ins, primals, tangents, partition)

    overlapped.defjvp(jvp, symbolic_zeros=True)
    inputs = dict(zip(map(id, rewritten.invars), args, strict=True))
    pairs = zip(rewritten.outvars, overlapped(*args), strict=True)
    # Otherwise an enclosing scan would stack a copy of each weight as a residual.
    return [inputs.get(id(v), y) for v, y in pairs]


def _evaluate_for_autodiff(jaxpr: Jaxpr, args: Sequence[Any]) -> list[Any]:
    """Evaluates each simple equation as an inlined jit, as `jax.numpy` does.

    JAX then derives equal equations once, which takes half the time.
    """
    env: dict[Atom, Any] = dict(zip(jaxpr.invars, args, strict=True))
    jits: dict[Hashable, Callable[..., list[Any]]] = {}

    def read(atom: Atom) -> Any:
        return atom.val if isinstance(atom, Literal) else env[atom]

    for eqn in jaxpr.eqns:
        bind = functools.partial(_bind, eqn)
        if eqn.primitive.name in primitives.PARAMETERS:
            key = eqn.primitive, eqn.ctx, *eqn.params.items()
            if key not in jits:
                jits[key] = jax.jit(bind, inline=True)
            bind = jits[key]
        with _compat.eqn_context(eqn):
            env.update(zip(eqn.outvars, bind(*map(read, eqn.invars)), strict=True))
    return list(map(read, jaxpr.outvars))


def _bind(eqn: JaxprEqn, *args: Any) -> list[Any]:
    return _compat.bind(eqn, list(args), eqn.params)


def _cast_like(x: Any, aval: Any) -> Any:
    same = jax.typeof(x).sharding.spec == aval.sharding.spec
    return x if same else jax.sharding.reshard(x, aval.sharding)


def _linearize(
    fn: Callable[..., list[Any]],
    ins: Layouts,
    primals: Sequence[Any],
    tangents: Sequence[Any],
    partition: Partition,
) -> tuple[list, list]:
    """Returns the JVP of `fn`, with a partitioned forward pass and transpose."""
    asked = [
        i
        for i, t in enumerate(tangents)
        if not isinstance(t, SymbolicZero) and jnp.issubdtype(t.dtype, jnp.inexact)
    ]
    traced: dict[str, Any] = {}

    def restrict(xs: Sequence[Any]) -> Callable[..., list[Any]]:
        """Returns `fn` as a function of the inputs that are differentiated."""

        def restricted(*values: Any) -> list[Any]:
            replaced = dict(zip(asked, values, strict=True))
            return fn(*(replaced.get(i, x) for i, x in enumerate(xs)))

        return restricted

    def forward(*xs: Any) -> list[Any]:
        ys, vjp_fn = jax.vjp(restrict(xs), *(xs[i] for i in asked))
        residuals, traced["treedef"] = jax.tree.flatten(vjp_fn)
        traced["constant"] = _compat.find_constant_outputs(vjp_fn)
        return [*ys, *residuals]

    jaxpr, consts = _compat.trace(forward, primals)
    unknown = [None] * len(jaxpr.outvars)
    program = partition(jaxpr, [*[None] * len(consts), *ins], unknown, ())
    results = call_partitioned(program, [*consts, *primals], partition)
    n = len(traced["constant"])
    end = len(jaxpr.outvars)
    ys = results[:n]
    live = [
        i
        for i, y in enumerate(ys)
        if not traced["constant"][i] and jnp.issubdtype(y.dtype, jnp.inexact)
    ]
    copies = [(c, y) for c, y in zip(program.copies, results[end:], strict=True)]
    copies = [(c._replace(index=c.index - n), y) for c, y in copies if c.index >= n]

    def apply(saved: list[Any], ts: list[Any]) -> list[Any]:
        xs = saved[: len(primals)]
        outputs = jax.jvp(restrict(xs), [xs[i] for i in asked], ts)[1]
        return [outputs[i] for i in live]

    def transpose(saved: list[Any], cotangents: list[Any]) -> list[Any]:
        given = {i: c for i, c in zip(live, cotangents, strict=True) if c is not None}
        residuals, gathered = _split(saved[len(primals) :], end - n)
        reached: dict[int, Any] = {}

        def backward(*values: Any) -> list[Any]:
            leaves, rest = _split(values, len(residuals))
            by_output = dict(zip(given, rest, strict=False))
            vjp_fn = jax.tree.unflatten(traced["treedef"], leaves)
            grads = _compat.apply_vjp(vjp_fn, [by_output.get(i) for i in range(n)])
            pairs = zip(asked, grads, strict=True)
            reached.update({i: None for i, g in pairs if g is not None})
            return [g for g in grads if g is not None]

        args = [*residuals, *given.values(), *gathered]
        jaxpr, constants = _compat.trace(backward, args)
        ins = [*[None] * len(constants), *program.outs[n:end]]
        ins += [*(program.outs[i] for i in given), *(c.sharding for c, _ in copies)]
        outs = [program.ins[len(consts) + i] for i in reached]
        shifted = [c._replace(index=c.index + len(constants)) for c, _ in copies]
        transposed = partition(jaxpr, ins, outs, shifted)
        grads = call_partitioned(transposed, [*constants, *args], partition)
        return list(map(dict(zip(reached, grads, strict=False)).get, asked))

    saved = [*primals, *results[n:end], *(y for _, y in copies)]
    linear = _LinearMap(apply, transpose, len(saved), len(live))
    operands = *saved, *(ys[i] for i in live), *(tangents[i] for i in asked)
    outputs = _linear_p.bind(*operands, linear=linear) if live else ()
    by_output = dict(zip(live, outputs, strict=True))
    zero = functools.partial(zero_from_primal, symbolic_zeros=True)
    return ys, [by_output[i] if i in by_output else zero(y) for i, y in enumerate(ys)]


def _split(values: Sequence[Any], n: int) -> tuple[list[Any], list[Any]]:
    return list(values[:n]), list(values[n:])


@dataclasses.dataclass(frozen=True, eq=False)
class _LinearMap:
    """A linear function of tangents and its transpose, both given saved arrays.

    It is the parameter of a primitive whose operands are the saved arrays, the primal
    outputs (for their types) and the tangents. `jax.custom_vjp` cannot take its place:
    it keeps one structure of residuals for all choices of differentiated inputs.
    """

    apply: Callable[[list[Any], list[Any]], list[Any]]
    transpose: Callable[[list[Any], list[Any]], list[Any]]
    """Takes and returns None for a symbolic zero."""
    num_saved: int
    num_outputs: int

    def split(self, operands: Sequence[Any]) -> tuple[list[Any], list[Any], list[Any]]:
        saved, rest = _split(operands, self.num_saved)
        return saved, *_split(rest, self.num_outputs)


def _apply(*operands: Any, linear: _LinearMap) -> list[Any]:
    saved, _, tangents = linear.split(operands)
    return linear.apply(saved, tangents)


def _infer_types(*avals: Any, linear: _LinearMap) -> list[Any]:
    return [aval.to_tangent_aval() for aval in linear.split(avals)[1]]


def _transpose(cotangents: Sequence[Any], *operands: Any, linear: _LinearMap) -> list:
    saved, outputs, tangents = linear.split(operands)
    given = [None if isinstance(c, ad.Zero) else c for c in cotangents]
    grads = [None] * len(tangents)
    if any(c is not None for c in given):
        grads = linear.transpose(saved, given)
    pairs = zip(grads, tangents, strict=True)
    grads = [g if ad.is_undefined_primal(t) else None for g, t in pairs]
    return [*[None] * (len(saved) + len(outputs)), *grads]


def _jvp(primals: Sequence[Any], tangents: Sequence[Any], *, linear: _LinearMap) -> Any:
    asked = [i for i, t in enumerate(tangents) if not isinstance(t, ad.Zero)]

    def apply(*values: Any) -> list[Any]:
        replaced = dict(zip(asked, values, strict=True))
        operands = (replaced.get(i, x) for i, x in enumerate(primals))
        return _apply(*operands, linear=linear)

    return jax.jvp(apply, [primals[i] for i in asked], [tangents[i] for i in asked])


def _batch(
    axis: Any,
    operands: Sequence[Any],
    dims: Sequence[int | None],
    *,
    linear: _LinearMap,
) -> tuple[list[Any], list[int | None]]:
    n = linear.num_saved
    if all(d is None for d in dims):
        return _linear_p.bind(*operands, linear=linear), [None] * linear.num_outputs
    vmap = functools.partial(
        jax.vmap, axis_name=axis.name, spmd_axis_name=axis.spmd_name
    )
    batched = vmap(lambda *xs: xs[n:], tuple(dims))(*operands)
    apply, transpose = (
        vmap(f, (list(dims[:n]), 0)) for f in (linear.apply, linear.transpose)
    )
    mapped = _LinearMap(apply, transpose, n, linear.num_outputs)
    outputs = _linear_p.bind(*operands[:n], *batched, linear=mapped)
    return outputs, [0] * len(outputs)


_linear_p = core.Primitive("overlap_linear")
_linear_p.multiple_results = True
_linear_p.def_impl(_apply)
_linear_p.def_abstract_eval(_infer_types)
ad.primitive_jvps[_linear_p] = _jvp
ad.primitive_transposes[_linear_p] = _transpose
batching.fancy_primitive_batchers[_linear_p] = _batch
mlir.register_lowering(_linear_p, mlir.lower_fun(_apply, multiple_results=True))
