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

_OutputLayout = tuple[int, dim_tracking.Layout, tuple[int, ...]]
"""A matmul's gathered side, its row factors, and the shape of its output."""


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


class _Candidate(NamedTuple):
    """An equation that could run on each block, and its operands from outside."""

    matmul: int
    """A matmul with the same output shape."""
    scalars: list[Atom]
    rows: list[RowBroadcast]


def find_epilogue(graph: Graph, i: int, matmuls: Sequence[Any]) -> Epilogue:
    """Finds the epilogue of all-gather `i`, given its `matching.MatmulOperand`s."""
    matmul_outputs = [graph.eqns[matmul.index].outvars[0] for matmul in matmuls]
    candidates, matmul_of = _find_candidates(graph, i, matmuls)

    results: list[tuple[Atom, int]] = []
    fused: list[int] = []
    for component in _find_components(graph, candidates, matmul_of, len(matmuls)):
        chosen = [j for j in candidates if candidates[j].matmul in component]
        outputs = []
        for v, matmul in matmul_of.items():
            if matmul in component and graph.escapes(v, chosen):
                outputs.append(v)
        unfused_outputs = [matmul_outputs[matmul] for matmul in sorted(component)]
        if _is_worth_fusing(outputs, unfused_outputs):
            fused += chosen
        else:
            outputs = unfused_outputs
        results += [(v, matmul_of[v]) for v in outputs]

    steps = []
    scalars = []
    rows = []
    for j in sorted(fused):
        steps.append((j, candidates[j].matmul))
        scalars += candidates[j].scalars
        rows += candidates[j].rows
    return Epilogue(
        steps=tuple(steps),
        results=tuple(results),
        scalars=tuple(dict.fromkeys(scalars)),
        rows=tuple(dict.fromkeys(rows)),
    )


def _find_candidates(
    graph: Graph, i: int, matmuls: Sequence[Any]
) -> tuple[dict[int, _Candidate], dict[Atom, int]]:
    """Finds the equations after the matmuls that could run on each block.

    Returns:
        The candidates, by equation index; and for each result of a matmul or of a
        candidate, a matmul with the same output shape.
    """
    ring = {i}
    layouts = []
    matmul_of: dict[Atom, int] = {}
    for n, matmul in enumerate(matmuls):
        out = graph.eqns[matmul.index].outvars[0]
        ring.add(matmul.index)
        layouts.append((matmul.side, matmul.free, out.aval.shape))
        matmul_of[out] = n

    candidates = {}
    first_matmul = min(matmul.index for matmul in matmuls)
    for j in range(first_matmul + 1, len(graph.eqns)):
        eqn = graph.eqns[j]
        candidate = _match_candidate(graph, eqn, matmul_of, layouts, ring)
        if candidate is not None:
            candidates[j] = candidate
            matmul_of.update(dict.fromkeys(eqn.outvars, candidate.matmul))
    return candidates, matmul_of


def _match_candidate(
    graph: Graph,
    eqn: JaxprEqn,
    matmul_of: dict[Atom, int],
    layouts: list[_OutputLayout],
    ring: set[int],
) -> _Candidate | None:
    """Returns a candidate if `eqn` can run on each block of the ring; else None.

    The equation must be elementwise. Each operand must be a blockwise value, a scalar
    or a broadcast over all rows, and all blockwise operands must have one layout. The
    scalars and broadcasts must not depend on the ring.

    Args:
        graph: the jaxpr's def-use graph.
        eqn: the equation.
        matmul_of: for each blockwise value, a matmul with the same output shape.
        layouts: the output layout of each matmul.
        ring: the indices of the equations that the ring replaces.
    """
    operands = _compat.variables(eqn.invars)
    sources = [matmul_of[operand] for operand in operands if operand in matmul_of]
    if not sources or not is_elementwise(eqn):
        return None
    matmul = sources[0]
    layout = layouts[matmul]
    _, _, shape = layout
    if any(layouts[source] != layout for source in sources):
        return None
    if any(v.aval.shape != shape for v in eqn.outvars):
        return None

    scalars: list[Atom] = []
    rows = []
    for operand in operands:
        if operand in matmul_of:
            continue
        if not operand.aval.shape:
            scalars.append(operand)
            continue
        row = _match_broadcast(graph, operand, matmul, layout)
        if row is None:
            return None
        rows.append(row)
    # These operands must be computed before the ring starts.
    if graph.depends_on(scalars + [row.source for row in rows], ring):
        return None
    return _Candidate(matmul, scalars, rows)


def _find_components(
    graph: Graph,
    candidates: dict[int, _Candidate],
    matmul_of: dict[Atom, int],
    num_matmuls: int,
) -> list[set[int]]:
    """Groups the matmuls that feed a common op, which are fused or not as a unit."""
    component_of = {matmul: {matmul} for matmul in range(num_matmuls)}
    for j in candidates:
        merged: set[int] = set()
        for operand in _compat.variables(graph.eqns[j].invars):
            if operand in matmul_of:
                merged |= component_of[matmul_of[operand]]
        for matmul in merged:
            component_of[matmul] = merged
    # Each component is listed once, at its first matmul.
    return [group for matmul, group in component_of.items() if matmul == min(group)]


def _is_worth_fusing(outputs: Sequence[Atom], matmul_outputs: Sequence[Atom]) -> bool:
    """Returns whether a ring should output `outputs` instead of the matmuls' own."""
    if not outputs:
        return False
    if not all(jnp.issubdtype(v.aval.dtype, jnp.floating) for v in outputs):
        return False
    return _bytes(outputs) <= _bytes(matmul_outputs)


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
    graph: Graph, a: Atom, matmul: int, layout: _OutputLayout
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
