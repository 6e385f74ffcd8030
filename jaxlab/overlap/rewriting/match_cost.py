"""Computes the cost model's inputs for a collective that could become a ring.

A *match* is a collective and its adjacent matmuls, which `matching` has found in a
jaxpr. Its cost depends on the matmuls' shapes, and on the bytes that are copied in
memory to slice, assemble or transpose their arrays.
"""

import math
from typing import Any

from jaxlab.overlap._compat import Atom, Jaxpr, JaxprEqn, ShapedArray
from jaxlab.overlap.analysis.cost_model import Kind, Surroundings
from jaxlab.overlap.analysis.matmul_flops import count_eqn_flops
from jaxlab.overlap.collective_matmul.ring import FLOAT32_BYTES
from jaxlab.overlap.rewriting import matching
from jaxlab.overlap.rewriting.blockwise_matching import BlockwiseMatch
from jaxlab.overlap.rewriting.matching import GatherMatch, SumMatch

Match = GatherMatch | SumMatch | BlockwiseMatch


def collective_kind(eqn: JaxprEqn) -> Kind:
    """Returns the cost model's name for a collective."""
    if eqn.primitive.name in matching.GATHERS:
        return "gather"
    return "scatter" if eqn.primitive.name in matching.SCATTERS else "reduce"


def unsharded_aval(eqn: JaxprEqn) -> ShapedArray:
    """Returns the type of a collective's unsharded array."""
    return (eqn.outvars if collective_kind(eqn) == "gather" else eqn.invars)[0].aval


def cost_shape(jaxpr: Jaxpr, match: Match, size: int) -> dict[str, Any]:
    """Models a match as one matmul with the same FLOPs and traffic."""
    eqn = jaxpr.eqns[match.index]
    dots = [jaxpr.eqns[p.index] for p in match.matmuls]
    full = unsharded_aval(eqn)
    kind = collective_kind(eqn)
    if isinstance(match, BlockwiseMatch):
        rows = full.shape[match.factor.dim]
    else:
        operand = _sliced_operands(jaxpr, match)[0].aval
        contracted = dots[0].params["dimension_numbers"][0][_sides(match)[0]]
        rows = operand.size // math.prod(operand.shape[d] for d in contracted)
    # A matmul takes 2 rows k n FLOPs. The communicated array has the rows and one of k
    # and n, so this solves for the other.
    weight_dim = max(1, round(sum(map(count_eqn_flops, dots)) / 2 / full.size))
    row_size = full.size // rows
    return dict(
        kind=kind,
        rows=rows,
        k=row_size if kind == "gather" else weight_dim,
        n=weight_dim if kind == "gather" else row_size,
        size=size,
        itemsize=full.dtype.itemsize,
    )


def describe_surroundings(
    jaxpr: Jaxpr, match: Match, size: int, independent_flops: float
) -> Surroundings:
    """Returns the work next to a match that the shape of its matmul does not show."""
    eqn = jaxpr.eqns[match.index]
    full = unsharded_aval(eqn)
    kind = collective_kind(eqn)
    nbytes = full.size * full.dtype.itemsize
    if isinstance(match, BlockwiseMatch):
        copied = sum(_nbytes(v) for v, dim in match.inputs if dim is not None)
        for v, dim in match.results if kind == "gather" else ():
            # A result without rows is accumulated in float32 in each step.
            copied += (
                _nbytes(v) if dim is not None else size * FLOAT32_BYTES * v.aval.size
            )
    elif isinstance(match, GatherMatch):
        copied = sum(_nbytes(jaxpr.eqns[p.index].outvars[0]) for p in match.matmuls)
    else:
        copied = sum(map(_nbytes, _sliced_operands(jaxpr, match)))
    if kind == "reduce" or (not isinstance(match, SumMatch) and match.keep_gathered):
        copied += nbytes
    dim = eqn.params.get("all_gather_dimension", eqn.params.get("scatter_dimension", 0))
    # If the last dimension is sharded, the matmul absorbs the transposition.
    transposed = math.prod(full.shape[:dim]) > 1 and dim < full.ndim - 1
    return Surroundings(
        independent_flops, len(match.matmuls), copied, nbytes if transposed else 0
    )


def _sides(match: GatherMatch | SumMatch) -> list[int]:
    if isinstance(match, GatherMatch):
        return [p.side for p in match.matmuls]
    return [p.owner for p in match.matmuls]


def _sliced_operands(jaxpr: Jaxpr, match: GatherMatch | SumMatch) -> list[Atom]:
    """Returns each matmul's operand that the ring splits into blocks."""
    pairs = zip(match.matmuls, _sides(match), strict=True)
    return [jaxpr.eqns[p.index].invars[side] for p, side in pairs]


def _nbytes(atom: Atom) -> int:
    return atom.aval.size * atom.aval.dtype.itemsize
