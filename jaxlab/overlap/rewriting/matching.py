"""Finds the collectives in a jaxpr that a ring can overlap with matmuls.

The patterns are an all-gather feeding matmuls, and matmuls feeding a reduce-scatter or
psum. The matmuls may be batched or ragged, or contract the gathered dimension, as with
FSDP weights. Any row-wise equations may lie in between, such as reshapes, casts, biases
or a norm, since a ring evaluates them on one block of rows at a time.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from jaxlab.overlap._compat import JITS, Atom, JaxprEqn, Literal, subjaxprs, variables
from jaxlab.overlap.collective_matmul.permute import Axis, axis_names
from jaxlab.overlap.rewriting import rowwise
from jaxlab.overlap.rewriting.graph import ALREADY_OVERLAPS, Graph
from jaxlab.overlap.rewriting.rowwise import CAST_PRIMITIVES, Rows

GATHERS = ("all_gather", "all_gather_invariant", "all_gather_reduced")
SCATTERS = ("reduce_scatter", "unreduced_reduce_scatter")
SUMS = (*SCATTERS, "psum", "psum_invariant", "unreduced_psum")
_PREFERRED_CHUNKS = 8
"""A block that divides by this allows 1, 2 or 4 chunks in each of two directions."""
LINEAR = frozenset(
    "add add_any sub neg mul div reshape squeeze expand_dims broadcast_in_dim "
    "transpose dot_general ragged_dot_general slice dynamic_slice pad concatenate "
    "reduce_sum cumsum select_n".split()
).union(CAST_PRIMITIVES)


class Step(NamedTuple):
    """An equation that is evaluated per block."""

    index: int
    rows: Rows | None
    """The result's rows; None if they are contracted."""
    operand_rows: tuple[Rows | None, ...]
    """None for an operand that all blocks share."""


class Match(NamedTuple):
    """A collective and the equations that are evaluated per block of its rows."""

    index: int
    dim: int
    """The dimension of the collective's array that the ring splits."""
    max_blocks: int
    """Any number of blocks that divides this is possible."""
    matmuls: tuple[Step, ...]
    steps: tuple[Step, ...]
    """All equations in order, including the matmuls."""
    inputs: tuple[tuple[Atom, Rows | None], ...]
    """External inputs, with their rows."""
    results: tuple[tuple[Atom, Rows | None], ...]
    """Outputs, with their rows; None if summed over blocks."""
    keep_gathered: bool = False
    """Whether the gathered array is used elsewhere too."""
    linear: bool = True
    """Whether the computation is linear in the gathered array."""


VarRows = dict[Atom, Rows | None]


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
    graph: Graph, sizes: dict[str, int], accept: Callable[[Match], bool]
) -> list[Skipped]:
    """Passes each match to `accept`, and returns the unmatched collectives.

    Args:
        graph: the def-use graph of a jaxpr inside a `shard_map`.
        sizes: sizes of the mesh axes to consider.
        accept: returns whether the match will be rewritten, which claims its matmuls.
    """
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
            skipped.append(match)
        elif any(_has_empty_array(graph.eqns[p.index]) for p in match.matmuls):
            skipped.append(Skipped(i, "its matmul is empty", False))
        elif accept(match):
            claimed |= {p.index for p in match.matmuls}
    return skipped


def _has_empty_array(eqn: JaxprEqn) -> bool:
    return any(0 in a.aval.shape for a in (*eqn.invars, *eqn.outvars))


def _match_sum(graph: Graph, i: int, size: int, claimed: set[int]) -> Match | Skipped:
    eqn = graph.eqns[i]
    if len(eqn.invars) != 1 or isinstance(eqn.invars[0], Literal):
        return Skipped(i, "it sums several arrays at once", next_to_matmul=False)
    dims = range(eqn.invars[0].aval.ndim)
    if eqn.primitive.name in SCATTERS:
        dims = [eqn.params["scatter_dimension"]]
    matches = []
    reason = ""
    for dim in dims:
        match = _match_before_sum(graph, i, dim, size, claimed)
        if isinstance(match, str):
            reason = reason or match
        else:
            matches.append(match)
    if not matches:
        return Skipped(i, reason or "no matmul produces its operand", bool(reason))
    # A psum can use any dimension; prefer one that divides into chunks and directions.
    divisible = [m for m in matches if m.max_blocks % (_PREFERRED_CHUNKS * size) == 0]
    return (divisible or matches)[0]


def _varies(eqn: JaxprEqn, var: Atom) -> bool:
    """Returns whether a variable varies over all axes of a collective."""
    axes = axis_names(collective_axis(eqn) or ())
    return set(axes) <= set(var.aval.manual_axis_type.varying)


def _match_gather(
    graph: Graph, i: int, size: int, claimed: set[int]
) -> Match | Skipped:
    """Matches the row-wise equations from an all-gather to its matmuls.

    Args:
        graph: the jaxpr's def-use graph.
        i: index of the all-gather.
        size: number of devices.
        claimed: matmuls that belong to other collectives.
    """
    eqn = graph.eqns[i]
    gathered = eqn.outvars[0]
    dim = eqn.params["all_gather_dimension"]
    # A ring's results are typed as varying, unlike those of the other all-gathers.
    is_varying = eqn.primitive.name == "all_gather"
    steps, matmuls, reason = _trace_rows(graph, i, dim, size, claimed)
    if not matmuls:
        return Skipped(i, reason or "no matmul consumes its result", bool(reason))
    with_rows = [j for j in matmuls if steps[j].rows is not None]
    if with_rows and is_varying:
        # The others, such as a weight gradient, would add to their whole result in each
        # step. They read the gathered array that the ring returns instead.
        matmuls = with_rows
    # A row-wise equation that feeds no matmul stays outside the ring.
    chosen = {j: steps[j] for j in _ancestors(graph, steps, matmuls)}
    internal: VarRows = {gathered: Rows(dim)}
    results = []
    for j, step in chosen.items():
        for v in graph.eqns[j].outvars:
            internal[v] = step.rows
            if graph.escapes(v, chosen):
                results.append((v, step.rows))
    keep = graph.escapes(gathered, chosen)
    if not is_varying and (keep or not all(_varies(eqn, v) for v, _ in results)):
        return Skipped(i, "its result is used as replicated", next_to_matmul=True)
    match = _build_match(graph, i, chosen, internal, results, gathered, keep)
    return Skipped(i, match, next_to_matmul=True) if isinstance(match, str) else match


def _trace_rows(
    graph: Graph, i: int, dim: int, size: int, claimed: set[int]
) -> tuple[dict[int, Step], list[int], str]:
    """Follows the rows of all-gather `i` forwards, as far as the next matmuls.

    Returns:
        The row-wise equations by index, the matmuls among them, and the reason that
        another matmul was rejected, or "".
    """
    known: VarRows = {graph.eqns[i].outvars[0]: Rows(dim)}
    # Variables whose rows a primitive has mixed are followed too, to report its name.
    mixed_by: dict[Atom, str] = {}
    steps: dict[int, Step] = {}
    matmuls: list[int] = []
    reason = ""
    for j in range(i + 1, len(graph.eqns)):
        eqn = graph.eqns[j]
        uses, others = _split_operands(eqn, known)
        blockers = [mixed_by[a] for a in variables(eqn.invars) if a in mixed_by]
        if blockers:
            step = None
            blocker = blockers[0]
        elif uses:
            step = _infer_step(eqn, j, uses, size)
            blocker = eqn.primitive.name
        else:
            continue

        is_matmul = eqn.primitive.name in rowwise.MATMULS
        if is_matmul and j in claimed:
            reason = f"{ALREADY_OVERLAPS} another collective"
        elif is_matmul and step is None and len(uses) == 2:
            reason = "the gathered array is both operands of the matmul"
        elif is_matmul and step is None:
            reason = f"{blocker} is not row-wise"
        elif step is None:
            if _is_transparent(eqn):
                mixed_by.update(dict.fromkeys(eqn.outvars, blocker))
        elif graph.depends_on(others, {i, *matmuls}):
            reason = reason or "its matmuls depend on one another"
        elif is_matmul:
            steps[j] = step
            matmuls.append(j)
        else:
            steps[j] = step
            known.update(dict.fromkeys(eqn.outvars, step.rows))
    return steps, matmuls, reason


def _split_operands(
    eqn: JaxprEqn, known: VarRows
) -> tuple[dict[int, Rows | None], list[Atom]]:
    """Returns the operands' known rows by position, and other variables."""
    uses = {}
    others = []
    for position, operand in enumerate(eqn.invars):
        if isinstance(operand, Literal):
            continue
        if operand in known:
            uses[position] = known[operand]
        else:
            others.append(operand)
    return uses, others


def _ancestors(graph: Graph, steps: dict[int, Step], matmuls: list[int]) -> set[int]:
    """Returns the matmuls and the steps that they depend on."""
    results = [graph.eqns[j].outvars[0] for j in matmuls]
    return {j for j in graph.walk_back(results, lambda j: j in steps) if j in steps}


def _match_before_sum(
    graph: Graph, i: int, dim: int, size: int, claimed: set[int]
) -> Match | str:
    """Matches row-wise equations from matmuls to dimension `dim` of a sum.

    Returns the match, or the reason that there is none ("" if no matmul is adjacent).
    """
    eqns = graph.eqns
    total = graph.eqns[i].invars[0]
    steps: dict[int, Step] = {}
    seen: set[tuple[int, Rows]] = set()
    reasons: list[str] = []

    def visit(var: Atom, rows: Rows | None) -> bool:
        """Returns whether `var` derives from a matmul, so is computed per block."""
        j = None if isinstance(var, Literal) else graph.producer.get(var)
        if j is None or rows is None:
            return False
        eqn = eqns[j]
        if (j, rows) in seen or j in steps:
            return j in steps and steps[j].rows == rows
        seen.add((j, rows))
        is_matmul = eqn.primitive.name in rowwise.MATMULS
        sources = rowwise.operand_rows(eqn, rows, size)
        if sources is None or eqn.primitive.name in rowwise.REDUCTIONS:
            if is_matmul or (_keeps_most_elements(eqn) and _follows_matmul(graph, eqn)):
                count = rows.count(var.aval.shape)
                if count % size:
                    reasons.append(f"{count} rows do not divide among {size} devices")
                else:
                    reasons.append(f"{eqn.primitive.name} is not row-wise")
            return False
        # A matmul's operands are computed outside the ring.
        operands = () if is_matmul else zip(eqn.invars, sources, strict=True)
        if is_matmul or any([visit(a, source) for a, source in operands]):
            steps[j] = Step(j, rows, sources)
        return j in steps

    visit(total, Rows(dim))
    matmuls = [j for j in steps if eqns[j].primitive.name in rowwise.MATMULS]
    if not matmuls:
        return reasons[0] if reasons else ""
    if any(j in claimed for j in matmuls):
        return f"{ALREADY_OVERLAPS} an all-gather"
    produced: VarRows = {v: steps[j].rows for j in steps for v in eqns[j].outvars}
    if any(graph.escapes(v, {*steps, i}) for v in produced):
        return "the matmul before the sum is used elsewhere too"
    return _build_match(graph, i, steps, produced, [(total, Rows(dim))], total)


def _is_transparent(eqn: JaxprEqn) -> bool:
    """Returns whether a matmul and a collective count as adjacent across this op."""
    name = eqn.primitive.name
    if name in JITS:
        return all(_is_transparent(e) for body in subjaxprs(eqn) for e in body.eqns)
    if name in rowwise.REDUCTIONS:
        return False
    known = name in rowwise.RULES or name in LINEAR or name in ROW_MIXING_PRIMITIVES
    return known or name in rowwise.ELEMENTWISE


ROW_MIXING_PRIMITIVES = (
    "rev",
    "gather",
    "dynamic_update_slice",
    "custom_jvp_call",
    "custom_vjp_call",
)


def _keeps_most_elements(eqn: JaxprEqn) -> bool:
    """Like `_is_transparent`, but False if it drops most elements, as a loss does."""
    sizes = [a.aval.size for a in (*eqn.invars[:1], *eqn.outvars[:1])]
    return _is_transparent(eqn) and 2 * sizes[-1] >= sizes[0]


def _follows_matmul(graph: Graph, eqn: JaxprEqn) -> bool:
    """Returns whether an operand of `eqn` derives from the result of a matmul.

    Only operations for which `_keeps_most_elements` holds may lie in between.
    """
    sources = graph.walk_back(eqn.invars, lambda j: _keeps_most_elements(graph.eqns[j]))
    return any(graph.eqns[j].primitive.name in rowwise.MATMULS for j in sources)


def _infer_step(
    eqn: JaxprEqn, j: int, uses: dict[int, Rows | None], size: int
) -> Step | None:
    """Infers an equation's step from the rows of the operands in `uses`."""

    def fits(sources: tuple[Rows | None, ...]) -> bool:
        return all(sources[k] == rows for k, rows in uses.items())

    side, rows = next(iter(uses.items()))
    if rows is None or not eqn.outvars:
        return None
    if dims := rowwise.contracted_row_dims(eqn, side, rows.dim):
        contracted = tuple(Rows(dim, rows.outer) for dim in dims)
        if fits(contracted):
            return Step(j, None, contracted)
    shape = getattr(eqn.outvars[0].aval, "shape", ())
    candidates = [Rows(dim, rows.outer) for dim in range(len(shape))]
    if eqn.primitive.name in rowwise.RESHAPES:
        candidates = [rowwise.reshape_rows(rows, eqn.invars[0].aval.shape, shape, size)]
    for result in filter(None, candidates):
        sources = rowwise.operand_rows(eqn, result, size)
        if sources is not None and fits(sources):
            return Step(j, result, sources)
    return None


def _is_linear(eqn: JaxprEqn, uses: list[int]) -> bool:
    name = eqn.primitive.name
    multiplicative = ("mul", "div", "dot_general", "ragged_dot_general", "select_n")
    if name in multiplicative and (len(uses) > 1 or (name == "div" and uses == [1])):
        return name == "select_n" and 0 not in uses
    return name in LINEAR


def _build_match(
    graph: Graph,
    i: int,
    steps: dict[int, Step],
    internal: VarRows,
    results: list[tuple[Atom, Rows | None]],
    array: Atom,
    keep: bool = False,
) -> Match | str:
    """Builds a match, or returns the reason that there can be none.

    Args:
        graph: the jaxpr's def-use graph.
        i: the index of the collective's equation.
        steps: the equations that are evaluated per block, by index.
        internal: the rows of each variable that the steps or the ring produce. All
            other operands of the steps become the match's inputs.
        results: the variables that the ring outputs, with their rows.
        array: the collective's unsharded array.
        keep: whether the gathered array is used elsewhere too.
    """
    eqns = graph.eqns
    inputs = {}
    linear = True
    ring_rows = internal[array]
    assert ring_rows is not None
    counts = [ring_rows.count(array.aval.shape)]
    order = [steps[j] for j in sorted(steps)]
    for step in order:
        eqn = eqns[step.index]
        uses = []
        if step.rows is not None:
            counts.append(step.rows.count(eqn.outvars[0].aval.shape))
        for k, (a, rows) in enumerate(zip(eqn.invars, step.operand_rows, strict=True)):
            if isinstance(a, Literal):
                continue
            if a in internal:
                if internal[a] != rows:
                    return "it is used with two different row dimensions"
                uses.append(k)
                continue
            inputs[a, rows] = None
            if rows is not None:
                counts.append(rows.count(a.aval.shape))
        linear &= _is_linear(eqn, uses)
    matmuls = [s for s in order if eqns[s.index].primitive.name in rowwise.MATMULS]
    return Match(
        index=i,
        dim=ring_rows.dim,
        max_blocks=math.gcd(*counts),
        matmuls=tuple(matmuls),
        steps=tuple(order),
        inputs=tuple(inputs),
        results=tuple(results),
        keep_gathered=keep,
        linear=linear,
    )
