"""Epilogue fusion: applies elementwise ops to each block of a ring's matmul output.

An activation, a gated MLP's silu, a bias or a cast can run on each block as the ring
produces it. This is done only if the results are no larger than the matmul outputs,
since each step writes them. The ops are re-evaluated at the shape of a block, so those
with custom derivatives (custom_jvp, custom_vjp) stay outside the ring.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jaxlab.overlap import _compat
from jaxlab.overlap._compat import Atom, Jaxpr, JaxprEqn, Literal
from jaxlab.overlap.rewriting import dim_tracking
from jaxlab.overlap.rewriting.graph import Graph

# Not clamp: rings differentiate all operands, and JAX fails for its scalar bounds.
ELEMENTWISE = frozenset(
    "abs add add_any and ceil convert_element_type copy cos div eq erf erf_inv "
    "erfc exp exp2 expm1 floor ge gt integer_pow is_finite le log log1p logistic lt "
    "max min mul ne neg not or pow reduce_precision rem round rsqrt select_n sign sin "
    "sqrt square sub tan tanh xor".split()
)
CALL_PRIMITIVES = ("jit", "pjit", "closed_call")


class RowBroadcast(NamedTuple):
    """An operand, such as a bias, that is broadcast over all rows of a matmul."""

    variable: Atom
    matmul: int
    """Index of the matmul in the match."""
    source: Atom
    """The variable before broadcasting."""
    dims: tuple[int, ...]
    """The dimensions of the matmul's output that `source` maps to."""


class Epilogue(NamedTuple):
    """The equations fused into a ring. Matmuls are indexed within the match."""

    steps: tuple[tuple[int, int], ...] = ()
    """(equation index, a matmul with the same output shape), in order."""
    results: tuple[tuple[Atom, int], ...] = ()
    """(variable that the ring outputs, a matmul with the same output shape)."""
    scalars: tuple[Atom, ...] = ()
    rows: tuple[RowBroadcast, ...] = ()

    @property
    def inputs(self) -> list[Atom]:
        """The variables that must be computed before the ring."""
        return [*self.scalars, *(row.source for row in self.rows)]


def find_epilogue(graph: Graph, i: int, matmuls: Sequence[Any]) -> Epilogue:
    """Finds the epilogue of all-gather `i`, given its `matching.MatmulOperand`s."""
    eqns = graph.eqns
    ring = {i, *(p.index for p in matmuls)}
    outs = [eqns[p.index].outvars[0] for p in matmuls]
    layouts = [(p.side, p.free, outs[n].aval.shape) for n, p in enumerate(matmuls)]
    matmul_of: dict[Atom, int] = dict(zip(outs, range(len(matmuls)), strict=True))
    # Matmuls that feed a common op form a component, which is fused or not as a unit.
    components = {n: {n} for n in range(len(matmuls))}
    candidates: dict[int, int] = {}
    scalars: dict[int, list[Atom]] = {}
    rows: dict[int, list[RowBroadcast]] = {}
    for j in range(min(p.index for p in matmuls) + 1, len(eqns)):
        eqn = eqns[j]
        args = _compat.variables(eqns[j].invars)
        fused_args = [a for a in args if a in matmul_of]
        if not fused_args or not is_elementwise(eqn):
            continue
        scalar_args = [a for a in args if a not in matmul_of and not a.aval.shape]
        array_args = [a for a in args if a not in matmul_of and a.aval.shape]
        matmul = matmul_of[fused_args[0]]
        layout = layouts[matmul]
        matches = (_match_broadcast(graph, a, matmul, layout) for a in array_args)
        broadcasts = [row for row in matches if row]
        if (
            len(broadcasts) < len(array_args)
            or any(layouts[matmul_of[a]] != layout for a in fused_args)
            or any(v.aval.shape != layout[-1] for v in eqn.outvars)
            or graph.depends_on([*scalar_args, *(r.source for r in broadcasts)], ring)
        ):
            continue
        component = set().union(*(components[matmul_of[a]] for a in fused_args))
        components |= dict.fromkeys(component, component)
        matmul_of |= dict.fromkeys(eqn.outvars, matmul)
        candidates[j] = matmul
        scalars[j] = [*scalar_args]
        rows[j] = broadcasts
    # If the results are larger than the matmul outputs, the ring outputs the latter.
    results: list[tuple[Atom, int]] = []
    fused: list[int] = []
    for component in {min(c): c for c in components.values()}.values():
        chosen = [j for j, matmul in candidates.items() if matmul in component]
        members = (v for v in matmul_of if matmul_of[v] in component)
        outputs = [v for v in members if graph.escapes(v, chosen)]
        matmul_outputs = [outs[n] for n in sorted(component)]
        floats = all(jnp.issubdtype(v.aval.dtype, jnp.floating) for v in outputs)
        if not outputs or not floats or _bytes(outputs) > _bytes(matmul_outputs):
            outputs = matmul_outputs
            chosen = []
        results += [(v, matmul_of[v]) for v in outputs]
        fused += chosen
    fused.sort()
    return Epilogue(
        tuple((j, candidates[j]) for j in fused),
        tuple(results),
        tuple(dict.fromkeys(a for j in fused for a in scalars[j])),
        tuple(dict.fromkeys(row for j in fused for row in rows[j])),
    )


def _bytes(variables: Sequence[Atom]) -> int:
    return sum(math.prod(v.aval.shape) * v.aval.dtype.itemsize for v in variables)


def is_elementwise(eqn: JaxprEqn) -> bool:
    """Returns whether an equation, or a whole jitted call, is elementwise."""
    if eqn.primitive.name in CALL_PRIMITIVES:
        body, consts = _open_call(eqn)
        return not consts and all(map(is_elementwise, body.eqns))
    return eqn.primitive.name in ELEMENTWISE


def _open_call(eqn: JaxprEqn) -> tuple[Jaxpr, list[Any]]:
    jaxprs = [v for v in eqn.params.values() if isinstance(v, _compat.JAXPR_TYPES)]
    return _compat.open_jaxpr(jaxprs[0])


def call_jaxpr(eqn: JaxprEqn) -> Jaxpr:
    """Returns the open jaxpr of a call."""
    return _open_call(eqn)[0]


def _match_broadcast(
    graph: Graph, a: Atom, matmul: int, layout: tuple[Any, ...]
) -> RowBroadcast | None:
    """Matches an operand that is broadcast over all rows of a matmul's output."""
    side, free, shape = layout
    source = a
    dims = tuple(range(a.aval.ndim))
    j = graph.producer.get(a)
    if j is not None and graph.eqns[j].primitive.name == "broadcast_in_dim":
        eqn = graph.eqns[j]
        if len(eqn.invars) == 1 and not isinstance(eqn.invars[0], Literal):
            source = eqn.invars[0]
            dims = eqn.params["broadcast_dimensions"]
    sizes = dict(zip(dims, source.aval.shape, strict=True))
    if any(sizes.get(d, 1) != 1 for d in _row_dims(side, free, shape)):
        return None
    return RowBroadcast(a, matmul, source, dims) if a.aval.ndim == len(shape) else None


def _row_dims(side: int, free: dim_tracking.Layout, shape: Sequence[int]) -> range:
    """Returns the output's row dimensions, which lead if the rows are on the left."""
    rank = len(shape)
    return range(len(free)) if side == 0 else range(rank - len(free), rank)


def build_epilogue(
    jaxpr: Jaxpr, match: Any, read: Callable[[Atom], Any]
) -> Callable[..., tuple[jax.Array, ...]] | None:
    """Builds the `epilogue` of `all_gather_matmul` for a `matching.GatherMatch`."""
    spec: Epilogue = match.epilogue
    if not spec.steps:
        return None
    outs = [jaxpr.eqns[p.index].outvars[0] for p in match.matmuls]
    values = {a: read(a) for a in spec.scalars}
    columns = {}
    for a, index, source, dims in spec.rows:
        matmul = match.matmuls[index]
        full_shape = outs[index].aval.shape
        rows = _row_dims(matmul.side, matmul.free, full_shape)
        shape = [1 if d in rows else n for d, n in enumerate(full_shape)]
        columns[a] = lax.broadcast_in_dim(read(source), shape, dims).reshape(-1)

    def epilogue(*blocks: jax.Array) -> tuple[jax.Array, ...]:
        env = dict(zip(outs, blocks, strict=True)) | values
        for j, index in spec.steps:
            eqn = jaxpr.eqns[j]
            shape = blocks[index].shape
            for a in eqn.invars:
                if not isinstance(a, Literal) and a in columns:
                    last = (len(shape) - 1,)
                    env[a] = lax.broadcast_in_dim(columns[a], shape, last)
            env.update(zip(eqn.outvars, eval_elementwise(eqn, env), strict=True))
        return tuple(env[v] for v, _ in spec.results)

    return epilogue


def eval_elementwise(eqn: JaxprEqn, env: dict[Any, Any]) -> list[Any]:
    """Evaluates an elementwise equation on operands of any shape."""
    args = [a.val if isinstance(a, Literal) else env[a] for a in eqn.invars]
    if eqn.primitive.name not in CALL_PRIMITIVES:
        return _compat.bind(eqn, args, eqn.params)
    body, _ = _open_call(eqn)
    body_env = dict(zip(body.invars, args, strict=True))
    for e in body.eqns:
        body_env.update(zip(e.outvars, eval_elementwise(e, body_env), strict=True))
    return [a.val if isinstance(a, Literal) else body_env[a] for a in body.outvars]
