"""Finds the collectives in a jaxpr that a ring can overlap with matmuls.

The patterns are an all-gather feeding matmuls, and matmuls feeding a reduce-scatter or
psum, with reshapes, transposes, casts and (before a sum) biases in between. Anything
else falls back to `blockwise_matching`.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from jaxlab.overlap._compat import Atom, Jaxpr, JaxprEqn, Literal, variables
from jaxlab.overlap.collective_matmul.permute import Axis, axis_names
from jaxlab.overlap.rewriting import blockwise_matching, dim_tracking, epilogue
from jaxlab.overlap.rewriting.blockwise_matching import BlockwiseMatch
from jaxlab.overlap.rewriting.dim_tracking import Factor, Layout
from jaxlab.overlap.rewriting.epilogue import Epilogue
from jaxlab.overlap.rewriting.graph import ALREADY_OVERLAPS, Graph

GATHERS = ("all_gather", "all_gather_invariant", "all_gather_reduced")
SCATTERS = ("reduce_scatter", "unreduced_reduce_scatter")
SUMS = (*SCATTERS, "psum", "psum_invariant", "unreduced_psum")
MATMUL_PARAMS = ("precision", "preferred_element_type")
_PREFERRED_CHUNKS = 8
"""A block that divides by this allows 1, 2 or 4 chunks in each of two directions."""


class MatmulOperand(NamedTuple):
    """A matmul's gathered operand, as row factors and contracted factors."""

    index: int
    """Index of the matmul's equation."""
    side: int
    """The gathered operand: 0 (left) or 1 (right)."""
    rows: tuple[Factor, ...]
    inner: tuple[Factor, ...]
    free: tuple[tuple[Factor, ...], ...] = ()
    """`rows`, grouped by dimension of the matmul's output."""


class GatherMatch(NamedTuple):
    """An all-gather and the matmuls that consume it."""

    index: int
    factor: Factor
    matmuls: tuple[MatmulOperand, ...]
    keep_gathered: bool
    """Whether the gathered array is used elsewhere too."""
    epilogue: Epilogue


class SumTerm(NamedTuple):
    """A matmul that feeds a sum, and its output's layout in that sum."""

    index: int
    owner: int
    """The operand (0 or 1) that has the scattered dimension."""
    layout: Layout


class Bias(NamedTuple):
    """A broadcast term that is added to a matmul before the sum over devices."""

    source: Atom
    """The variable before broadcasting."""
    shape: tuple[int, ...]
    dims: tuple[int, ...]
    """With `shape`, the arguments of `broadcast_in_dim`."""
    layout: Layout
    """The layout of `shape` in the sum."""


class SumMatch(NamedTuple):
    """A reduce-scatter or psum of matmuls and biases."""

    index: int
    factor: Factor
    matmuls: tuple[SumTerm, ...]
    biases: tuple[Bias, ...]


class Skipped(NamedTuple):
    """A collective that is not rewritten."""

    index: int
    reason: str
    next_to_matmul: bool


def collective_axis(eqn: JaxprEqn) -> Axis | None:
    """Returns a collective's mesh axis or axes; None if any is positional."""
    axes = eqn.params.get("axis_name", eqn.params.get("axes"))
    axes = axes if isinstance(axes, tuple) else (axes,)
    if not all(isinstance(name, str) for name in axes):
        return None
    return axes[0] if len(axes) == 1 else axes


def group_size(eqn: JaxprEqn, sizes: dict[str, int]) -> int:
    """Returns a collective's group size; 1 if its axes are not all in `sizes`."""
    axis = collective_axis(eqn)
    groups = eqn.params.get("axis_index_groups")
    if axis is None or not set(axis_names(axis)) <= set(sizes):
        return 1
    if groups is not None:
        return len(groups[0])
    return math.prod(sizes[name] for name in axis_names(axis))


def find_matches(
    jaxpr: Jaxpr,
    sizes: dict[str, int],
    accept: Callable[[GatherMatch | SumMatch | BlockwiseMatch], bool],
) -> list[Skipped]:
    """Passes each match to `accept`, and returns the unmatched collectives.

    Args:
        jaxpr: an open jaxpr inside a `shard_map`.
        sizes: sizes of the mesh axes to consider.
        accept: returns whether the match will be rewritten, which claims its matmuls.
    """
    graph = Graph(jaxpr)
    skipped = []
    claimed: set[int] = set()
    for i, eqn in enumerate(graph.eqns):
        name = eqn.primitive.name
        if name not in GATHERS + SUMS:
            continue
        if collective_axis(eqn) is None:
            skipped.append(Skipped(i, "it is over an unnamed axis", False))
            continue
        size = group_size(eqn, sizes)
        if size == 1:
            continue
        if _has_empty_array(eqn):
            skipped.append(Skipped(i, "it is empty", False))
            continue
        matcher = _match_gather if name in GATHERS else _match_sum
        match = matcher(graph, i, size, claimed)
        if isinstance(match, Skipped):
            match = _match_blockwise(graph, i, size, claimed, match)
        if isinstance(match, Skipped):
            skipped.append(match)
        elif any(_has_empty_array(graph.eqns[p.index]) for p in match.matmuls):
            skipped.append(Skipped(i, "its matmul is empty", False))
        elif accept(match):
            claimed |= {p.index for p in match.matmuls}
    return skipped


def _has_empty_array(eqn: JaxprEqn) -> bool:
    return any(0 in a.aval.shape for a in (*eqn.invars, *eqn.outvars))


def _match_blockwise(
    graph: Graph, i: int, size: int, claimed: set[int], failure: Skipped
) -> BlockwiseMatch | Skipped:
    """Tries the blockwise matcher after the canonical one has failed."""
    eqn = graph.eqns[i]
    reason = ""
    if len(eqn.invars) != 1 or isinstance(eqn.invars[0], Literal):
        return failure
    matcher = blockwise_matching.match_before_sum
    dims = range(eqn.invars[0].aval.ndim)
    if eqn.primitive.name in GATHERS:
        matcher = blockwise_matching.match_after_gather
        dims = [eqn.params["all_gather_dimension"]]
    elif eqn.primitive.name in SCATTERS:
        dims = [eqn.params["scatter_dimension"]]
    for dim in dims:
        match = matcher(graph, i, dim, size, claimed)
        if isinstance(match, str):
            reason = reason or match
            continue
        invariant = eqn.primitive.name in GATHERS[1:]
        if invariant and (
            match.keep_gathered or not all(_varies(eqn, v) for v, _ in match.results)
        ):
            reason = "its result is used as replicated"
            continue
        return match
    return failure if failure.next_to_matmul or not reason else Skipped(i, reason, True)


def _varies(eqn: JaxprEqn, var: Atom) -> bool:
    """Returns whether a variable varies over all axes of a collective."""
    axes = axis_names(collective_axis(eqn) or ())
    return set(axes) <= set(var.aval.manual_axis_type.varying)


class _GatherUses(NamedTuple):
    """The uses of an all-gather's result, behind reshapes, transposes and casts."""

    matmuls: list[MatmulOperand]
    """The matmuls that a ring could compute, in program order."""
    rejections: list[str]
    """The reason that each other matmul is not among them."""
    used_elsewhere: bool
    cast: bool
    """Whether one of `matmuls` takes it in another dtype."""


def _match_gather(
    graph: Graph, i: int, size: int, claimed: set[int]
) -> GatherMatch | Skipped:
    """Matches all-gather `i` with the matmuls that one ring can compute."""
    eqn = graph.eqns[i]
    uses = _find_gather_uses(graph, i, claimed)
    if not uses.matmuls:
        if uses.rejections:
            return Skipped(i, uses.rejections[0], next_to_matmul=True)
        return Skipped(i, "no matmul consumes its result", next_to_matmul=False)
    # The ring casts before it sends, so it cannot also return the original dtype.
    if uses.cast and uses.used_elsewhere:
        return Skipped(i, "it is used in two dtypes", next_to_matmul=True)

    chosen = _choose_matmuls(graph, i, uses.matmuls)
    keep_gathered = uses.used_elsewhere or len(chosen) < len(uses.matmuls)
    if not chosen or (uses.cast and keep_gathered):
        return Skipped(i, "its matmuls depend on one another", next_to_matmul=True)

    first = uses.matmuls[0]
    operand = graph.eqns[first.index].invars[first.side]
    if operand.aval.dtype.itemsize > eqn.outvars[0].aval.dtype.itemsize:
        # The blockwise matcher is next, and its ring casts after it receives.
        return Skipped(i, "its ring would send a wider dtype", next_to_matmul=True)
    layout = tuple((factor,) for factor in first.rows + first.inner)
    factor = dim_tracking.major_factor(layout, eqn.params["all_gather_dimension"])
    if factor.size % size:
        reason = f"its {factor.size} blocks do not divide among {size}"
        return Skipped(i, reason, next_to_matmul=True)
    if eqn.primitive.name != "all_gather":
        # A ring's output and its cotangent are typed as varying.
        operands = [graph.eqns[matmul.index].invars[matmul.side] for matmul in chosen]
        if keep_gathered or not all(_varies(eqn, operand) for operand in operands):
            return Skipped(i, "its result is used as replicated", next_to_matmul=True)
    fused = epilogue.find_epilogue(graph, i, chosen)
    return GatherMatch(i, factor, tuple(chosen), keep_gathered, fused)


def _find_gather_uses(graph: Graph, i: int, claimed: set[int]) -> _GatherUses:
    """Walks forwards from all-gather `i`, tracking the layout of its result."""
    dim = graph.eqns[i].params["all_gather_dimension"]
    gathered = graph.eqns[i].outvars[0]
    matmuls: list[MatmulOperand] = []
    rejections = []
    used_elsewhere = False
    cast = False
    todo = [(gathered, dim_tracking.identity_layout(gathered.aval.shape))]
    while todo:
        var, layout = todo.pop()
        used_elsewhere |= var in graph.outputs
        for j in graph.consumers[var]:
            consumer = graph.eqns[j]
            if consumer.primitive.name != "dot_general":
                new_layout = dim_tracking.propagate(consumer, layout)
                if new_layout is None:
                    used_elsewhere = True
                else:
                    todo.append((consumer.outvars[0], new_layout))
                continue
            operand = _match_operand(graph, i, j, var, layout, dim)
            if isinstance(operand, str):
                rejections.append(operand)
            elif j in claimed:
                rejections.append(f"{ALREADY_OVERLAPS} another collective")
            else:
                matmuls.append(operand)
                cast |= var.aval.dtype != gathered.aval.dtype
    matmuls.sort(key=lambda matmul: matmul.index)
    used_elsewhere |= bool(rejections)
    return _GatherUses(matmuls, rejections, used_elsewhere, cast)


def _choose_matmuls(
    graph: Graph, i: int, matmuls: list[MatmulOperand]
) -> list[MatmulOperand]:
    """Selects the matmuls of all-gather `i` that one ring can compute together.

    Each must be compatible with the first matmul; see `_can_share_ring`. Its weights
    must not depend on the all-gather or on a matmul that was selected earlier, since
    the ring needs all weights before it starts.
    """
    chosen = []
    ring = {i}
    for matmul in matmuls:
        weights = graph.eqns[matmul.index].invars[1 - matmul.side]
        if graph.depends_on(variables([weights]), ring):
            continue
        if _can_share_ring(graph, matmuls[0], matmul):
            chosen.append(matmul)
            ring.add(matmul.index)
    return chosen


def _match_operand(graph, i, j, var, layout, dim) -> MatmulOperand | str:
    """Describes matmul `j`'s use of the gathered array, or why it is unsupported."""
    eqn = graph.eqns[j]
    if eqn.invars[0] is eqn.invars[1]:
        return "the gathered array is both operands of the matmul"
    side = 0 if eqn.invars[0] is var else 1
    contract, batch = eqn.params["dimension_numbers"]
    if batch[0]:
        return "the matmul is batched: split it, or gather another operand"
    inner = tuple(f for d in contract[side] for f in layout[d])
    if any(f.dim == dim for f in inner):
        return "the matmul contracts the gathered dimension"
    free = [layout[d] for d in range(len(layout)) if d not in contract[side]]
    rows = tuple(f for fs in free for f in fs)
    if not any(f.dim == dim for f in rows) or not inner:
        return "the matmul has no rows to split or no dimension to contract"
    return MatmulOperand(j, side, rows, inner, tuple(free))


def _can_share_ring(graph: Graph, a: MatmulOperand, b: MatmulOperand) -> bool:
    first = graph.eqns[a.index]
    second = graph.eqns[b.index]
    same = [first.params[k] == second.params[k] for k in MATMUL_PARAMS]
    dtypes = first.invars[a.side].aval.dtype == second.invars[b.side].aval.dtype
    return (a.rows, a.inner) == (b.rows, b.inner) and dtypes and all(same)


def _collect_terms(
    graph: Graph, summand: Atom, claimed: set[int]
) -> tuple[list[tuple[int, Layout]], list[Bias], list[str]]:
    """Walks back from a sum's operand; returns its matmuls, biases and obstacles."""
    matmuls: list[tuple[int, Layout]] = []
    biases: list[Bias] = []
    reasons: list[str] = []
    todo: list[tuple[Atom, tuple[JaxprEqn, ...]]] = [(summand, ())]
    while todo:
        var, path = todo.pop()
        j = graph.producer.get(var)
        if j is None:
            biases.append(Bias(var, (), (), ()))
            continue
        eqn = graph.eqns[j]
        shape = var.aval.shape
        name = eqn.primitive.name
        layout = _layout_after(path, shape)
        single_use = len(graph.consumers[var]) == 1 and var not in graph.outputs
        if name in ("add", "add_any") and single_use and _has_full_rank(eqn, shape):
            dims = tuple(range(len(shape)))
            for a in eqn.invars:
                if a.aval.shape == shape:
                    todo.append((a, path))
                else:
                    biases.append(Bias(a, shape, dims, layout or ()))
        elif name == "dot_general":
            if not single_use:
                reasons.append("the matmul before the sum is used elsewhere too")
            elif j in claimed:
                reasons.append(f"{ALREADY_OVERLAPS} an all-gather")
            elif eqn.params["dimension_numbers"][1][0]:
                reasons.append("the matmul is batched: split it")
            elif layout is None:
                reasons.append("a reshape splits the matmul's dimensions unevenly")
            else:
                matmuls.append((j, layout))
        elif _moves_array(eqn) and single_use:
            todo.append((eqn.invars[0], (eqn, *path)))
        else:
            if name == "broadcast_in_dim":
                dims = eqn.params["broadcast_dimensions"]
                biases.append(Bias(eqn.invars[0], shape, dims, layout or ()))
            else:
                biases.append(Bias(var, (), (), ()))
            reasons += _obstacle(graph, eqn)
    return matmuls, biases, reasons


def _match_sum(
    graph: Graph, i: int, size: int, claimed: set[int]
) -> SumMatch | Skipped:
    eqn = graph.eqns[i]
    if len(eqn.invars) != 1 or isinstance(eqn.invars[0], Literal):
        return Skipped(i, "it sums several arrays at once", False)
    scatters = eqn.primitive.name in SCATTERS
    matmuls, biases, reasons = _collect_terms(graph, eqn.invars[0], claimed)
    if not matmuls:
        reason = reasons[0] if reasons else "no matmul produces its operand"
        return Skipped(i, reason, bool(reasons))
    if reasons:
        return Skipped(i, reasons[0], True)
    if scatters:
        dim = eqn.params["scatter_dimension"]
        factors = [layout[dim][0] for _, layout in matmuls if layout[dim]]
        if len(factors) < len(matmuls) or any(c.size % size for c in factors):
            return Skipped(i, f"a matmul's rows do not divide among {size}", True)
        factor = factors[0]
    else:
        flat = [f for fs in matmuls[0][1] for f in fs if f.size % size == 0]
        if not flat:
            return Skipped(i, f"no dimension divides among {size}", True)
        # Any works; prefer one that also divides into chunks and directions.
        factor = next(
            (f for f in flat if f.size % (_PREFERRED_CHUNKS * size) == 0), flat[0]
        )
    terms = tuple(_make_term(graph, j, layout, factor) for j, layout in matmuls)
    # Equal signatures imply equal factor sizes.
    if len({_signature(graph, t) for t in terms}) > 1:
        return Skipped(i, "matmuls of different layouts are added", True)
    if not all(_is_row_invariant(bias, eqn, scatters) for bias in biases):
        return Skipped(i, "something other than a bias is added before it", True)
    return SumMatch(i, factor, terms, tuple(biases))


def _has_full_rank(eqn: JaxprEqn, shape: tuple[int, ...]) -> bool:
    return [a.aval.ndim for a in variables(eqn.invars)] == [len(shape)] * 2


def _moves_array(eqn: JaxprEqn) -> bool:
    """Returns whether an equation only reshapes, transposes or casts a variable."""
    if not eqn.invars or isinstance(eqn.invars[0], Literal):
        return False
    return _layout_after((eqn,), getattr(eqn.invars[0].aval, "shape", ())) is not None


def _obstacle(graph: Graph, eqn: JaxprEqn) -> list[str]:
    """Returns a skip reason if this equation separates a matmul from the sum."""
    for v in variables(eqn.invars):
        j = graph.producer.get(v)
        if j is not None and graph.eqns[j].primitive.name == "dot_general":
            return [f"{eqn.primitive.name} is between the matmul and the sum"]
    return []


def _make_term(graph: Graph, j: int, layout: Layout, factor: Factor) -> SumTerm:
    dot = graph.eqns[j]
    rows = dot.invars[0].aval.ndim - len(dot.params["dimension_numbers"][0][0])
    return SumTerm(j, 0 if factor.dim < rows else 1, layout)


def _signature(graph: Graph, term: SumTerm) -> tuple[str, ...]:
    eqn = graph.eqns[term.index]
    rows = eqn.invars[0].aval.ndim - len(eqn.params["dimension_numbers"][0][0])
    owners = [
        (f.size, (f.dim < rows) == (term.owner == 0)) for fs in term.layout for f in fs
    ]
    dtypes = [a.aval.dtype for a in eqn.invars]
    return (str(owners), str(dtypes), *(str(eqn.params[k]) for k in MATMUL_PARAMS))


def _is_row_invariant(bias: Bias, eqn: JaxprEqn, scatters: bool) -> bool:
    """Returns whether a bias is constant along the scattered dimension."""
    if not bias.layout or isinstance(bias.source, Literal):
        return False
    if not scatters:
        return True
    if not (factors := bias.layout[eqn.params["scatter_dimension"]]):
        return False
    dim = factors[0].dim
    source_shape = bias.source.aval.shape
    return dim not in bias.dims or source_shape[bias.dims.index(dim)] == 1


def _layout_after(steps: tuple[JaxprEqn, ...], shape: tuple[int, ...]) -> Layout | None:
    """Propagates a layout through these equations; None if it cannot be tracked."""
    layout: Layout | None = dim_tracking.identity_layout(shape)
    for step in steps:
        layout = None if layout is None else dim_tracking.propagate(step, layout)
    return layout
