"""Calls a partitioned jaxpr so that its derivatives are partitioned separately.

The original jaxpr is differentiated first and the result partitioned, so the backward
matmuls also have explicit collectives next to them. Derivatives of any order are those
of the original, with its custom rules and its symbolic zeros.
"""

import dataclasses
import functools
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.custom_derivatives import SymbolicZero, zero_from_primal
from jax.extend import core
from jax.interpreters import ad, batching, mlir

from jaxlab.overlap import _compat, primitives
from jaxlab.overlap._compat import Atom, Jaxpr, JaxprEqn, Literal
from jaxlab.overlap.rewriting.blockwise_ring import restrict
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


class _Pullback(NamedTuple):
    """The static part of a forward pass, from which its transpose is built."""

    treedef: Any
    """Rebuilds the function that `jax.vjp` returned from the residuals."""
    perturbed: list[int]
    """Indices of the inputs that are differentiated."""
    live: list[int]
    """Indices of the outputs that have a tangent."""
    input_shardings: Layouts
    output_shardings: Layouts
    residual_shardings: Layouts
    copies: list[Copy]
    """The residuals that the forward pass has also gathered."""


def _linearize(
    fn: Callable[..., list[Any]],
    ins: Layouts,
    primals: Sequence[Any],
    tangents: Sequence[Any],
    partition: Partition,
) -> tuple[list, list]:
    """Returns the outputs of `fn` and their tangents, as a `custom_jvp` rule does.

    The forward pass is partitioned. The tangents come from a linear primitive, whose
    transpose is the partitioned backward pass.

    Args:
        fn: the original function, before partitioning.
        ins: the shardings of its inputs.
        primals: its inputs.
        tangents: their tangents, which may be symbolic zeros.
        partition: partitions the forward and the backward pass.
    """
    perturbed = []
    for i, tangent in enumerate(tangents):
        if not isinstance(tangent, SymbolicZero) and _is_inexact(tangent):
            perturbed.append(i)
    outputs, residuals, pullback = _run_forward(fn, ins, primals, perturbed, partition)
    live = pullback.live
    num_primals = len(primals)

    def apply(saved: list[Any], input_tangents: list[Any]) -> list[Any]:
        """Computes the JVP from the primals alone, as forward mode needs it."""
        inputs = saved[:num_primals]
        restricted = restrict(fn, inputs, perturbed)
        _, output_tangents = jax.jvp(
            restricted, _take(inputs, perturbed), input_tangents
        )
        return _take(output_tangents, live)

    def transpose(saved: list[Any], cotangents: list[Any]) -> list[Any]:
        return _run_backward(pullback, saved[num_primals:], cotangents, partition)

    live_tangents = {}
    if live:
        saved = [*primals, *residuals]
        linear = _LinearMap(
            apply, transpose, num_saved=len(saved), num_outputs=len(live)
        )
        operands = saved + _take(outputs, live) + _take(tangents, perturbed)
        results = _linear_p.bind(*operands, linear=linear)
        live_tangents = dict(zip(live, results, strict=True))

    output_tangents = []
    for i, output in enumerate(outputs):
        if i in live_tangents:
            output_tangents.append(live_tangents[i])
        else:
            output_tangents.append(zero_from_primal(output, symbolic_zeros=True))
    return outputs, output_tangents


def _run_forward(
    fn: Callable[..., list[Any]],
    ins: Layouts,
    primals: Sequence[Any],
    perturbed: list[int],
    partition: Partition,
) -> tuple[list[Any], list[Any], _Pullback]:
    """Partitions and runs the forward pass of `jax.vjp`.

    Returns:
        The outputs, the residuals followed by their gathered copies, and the pullback.
    """
    # Neither is an array, so tracing `forward` sets them as a side effect.
    treedef = None
    is_constant: list[bool] = []

    def forward(*inputs: Any) -> list[Any]:
        nonlocal treedef, is_constant
        restricted = restrict(fn, inputs, perturbed)
        outputs, vjp_fn = jax.vjp(restricted, *_take(inputs, perturbed))
        residuals, treedef = jax.tree.flatten(vjp_fn)
        is_constant = _compat.find_constant_outputs(vjp_fn)
        return [*outputs, *residuals]

    jaxpr, consts = _compat.trace(forward, primals)
    in_shardings = [None] * len(consts) + list(ins)
    out_shardings = [None] * len(jaxpr.outvars)
    program = partition(jaxpr, in_shardings, out_shardings, ())
    results = call_partitioned(program, [*consts, *primals], partition)
    results, gathered = _split(results, len(jaxpr.outvars))
    num_outputs = len(is_constant)
    outputs, residuals = _split(results, num_outputs)

    live = []
    for i, output in enumerate(outputs):
        if not is_constant[i] and _is_inexact(output):
            live.append(i)
    copies = []
    for copy, array in zip(program.copies, gathered, strict=True):
        if copy.index >= num_outputs:  # the backward pass reads only the residuals
            copies.append(copy._replace(index=copy.index - num_outputs))
            residuals.append(array)
    pullback = _Pullback(
        treedef=treedef,
        perturbed=perturbed,
        live=live,
        input_shardings=program.ins[len(consts) :],
        output_shardings=program.outs[:num_outputs],
        residual_shardings=program.outs[num_outputs : len(jaxpr.outvars)],
        copies=copies,
    )
    return outputs, residuals, pullback


def _run_backward(
    pullback: _Pullback, saved: list[Any], cotangents: list[Any], partition: Partition
) -> list[Any]:
    """Partitions and runs the backward pass.

    Args:
        pullback: from `_run_forward`.
        saved: the residuals, followed by their gathered copies.
        cotangents: one for each live output; None for a symbolic zero.
        partition: partitions the backward pass.

    Returns:
        The gradient of each perturbed input; None for a symbolic zero.
    """
    residuals, gathered = _split(saved, len(pullback.residual_shardings))
    nonzero = {}
    for i, cotangent in zip(pullback.live, cotangents, strict=True):
        if cotangent is not None:
            nonzero[i] = cotangent
    reached: list[int] = []  # the inputs that get a gradient; tracing sets it

    def backward(*values: Any) -> list[Any]:
        nonlocal reached
        leaves, rest = _split(values, len(residuals))
        vjp_fn = jax.tree.unflatten(pullback.treedef, leaves)
        all_cotangents: list[Any] = [None] * len(pullback.output_shardings)
        # The copies that end `rest` are unused until the partitioner connects them.
        for i, cotangent in zip(nonzero, rest, strict=False):
            all_cotangents[i] = cotangent
        all_grads = _compat.apply_vjp(vjp_fn, all_cotangents)
        grads = dict(zip(pullback.perturbed, all_grads, strict=True))
        reached = [i for i, grad in grads.items() if grad is not None]
        return [grads[i] for i in reached]

    args = [*residuals, *nonzero.values(), *gathered]
    jaxpr, consts = _compat.trace(backward, args)
    # A cotangent is sharded like its output, and a gradient like its input.
    in_shardings: list[DimAxes | None] = [None] * len(consts)
    in_shardings += pullback.residual_shardings
    in_shardings += _take(pullback.output_shardings, nonzero)
    copies = []
    for copy in pullback.copies:
        in_shardings.append(copy.sharding)
        copies.append(copy._replace(index=len(consts) + copy.index))
    out_shardings = _take(pullback.input_shardings, reached)
    program = partition(jaxpr, in_shardings, out_shardings, copies)
    results = call_partitioned(program, [*consts, *args], partition)
    grads = dict(zip(reached, results, strict=False))  # without their gathered copies
    return [grads.get(i) for i in pullback.perturbed]


def _is_inexact(x: Any) -> bool:
    return jnp.issubdtype(x.dtype, jnp.inexact)


def _take(values: Sequence[Any], indices: Iterable[int]) -> list[Any]:
    return [values[i] for i in indices]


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
    apply = restrict(functools.partial(_apply, linear=linear), primals, asked)
    return jax.jvp(apply, _take(primals, asked), _take(tangents, asked))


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
