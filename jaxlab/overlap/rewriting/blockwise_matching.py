"""The general matcher: a collective and any row-wise computation next to it.

`matching` canonicalizes simple matmuls for the fastest rings. This module handles the
rest: batched and ragged matmuls, matmuls that contract the gathered dimension (as with
FSDP weights), and scales, casts, slices or a norm between collective and matmul. The
original equations are evaluated on one block of rows at a time.
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

from jaxlab.overlap._compat import Atom, Jaxpr, JaxprEqn, Literal, variables
from jaxlab.overlap.rewriting import epilogue, rowwise
from jaxlab.overlap.rewriting.dim_tracking import CAST_PRIMITIVES, Factor
from jaxlab.overlap.rewriting.graph import ALREADY_OVERLAPS, Graph

LINEAR = frozenset(
    "add add_any sub neg mul div reshape squeeze expand_dims broadcast_in_dim "
    "transpose dot_general ragged_dot_general slice dynamic_slice pad concatenate "
    "reduce_sum cumsum select_n".split()
).union(CAST_PRIMITIVES)


class Step(NamedTuple):
    """An equation that is evaluated per block."""

    index: int
    dim: int | None
    """The result's row dimension; None if the rows are contracted."""
    row_dims: tuple[int | None, ...]
    """The operands' row dimensions; see `rowwise.RowDims`."""


class BlockwiseMatch(NamedTuple):
    """A collective and the equations that are evaluated per block of its rows."""

    index: int
    factor: Factor
    """The ring's dimension. Its size is the largest possible number of blocks."""
    matmuls: tuple[Step, ...]
    steps: tuple[Step, ...]
    """All equations in order, including the matmuls."""
    inputs: tuple[tuple[Atom, int | None], ...]
    """External inputs, with their row dimensions."""
    results: tuple[tuple[Atom, int | None], ...]
    """Outputs, with their row dimensions; None if summed over blocks."""
    keep_gathered: bool = False
    """Whether the gathered array is used elsewhere too."""
    linear: bool = True
    """Whether the computation is linear in the gathered array."""


VarRowDims = dict[Atom, int | None]


def match_after_gather(
    graph: Graph, i: int, dim: int, size: int, claimed: set[int]
) -> BlockwiseMatch | str:
    """Matches the row-wise equations from an all-gather to its matmuls.

    Args:
        graph: the jaxpr's def-use graph.
        i: index of the all-gather.
        dim: the gathered dimension of its result.
        size: number of devices.
        claimed: matmuls that belong to other collectives.

    Returns:
        The match, or the reason that there is none ("" if no matmul is adjacent).
    """
    gathered = graph.eqns[i].outvars[0]
    steps, matmuls, reason = _trace_rows(graph, i, dim, size, claimed)
    if not matmuls:
        return reason
    # A row-wise equation that feeds no matmul stays outside the ring.
    chosen = {j: steps[j] for j in _ancestors(graph, steps, matmuls)}
    internal: VarRowDims = {gathered: dim}
    results = []
    for j, step in chosen.items():
        for v in graph.eqns[j].outvars:
            internal[v] = step.dim
            if graph.escapes(v, chosen):
                results.append((v, step.dim))
    return _build_match(
        graph,
        i,
        steps=chosen,
        internal=internal,
        results=results,
        collective={gathered: dim},
        keep=graph.escapes(gathered, chosen),
    )


def _trace_rows(
    graph: Graph, i: int, dim: int, size: int, claimed: set[int]
) -> tuple[dict[int, Step], list[int], str]:
    """Follows the rows of all-gather `i` forwards, as far as the next matmuls.

    Returns:
        The row-wise equations by index, the matmuls among them, and the reason that
        another matmul was rejected, or "".
    """
    row_dims: VarRowDims = {graph.eqns[i].outvars[0]: dim}
    # Variables whose rows a primitive has mixed are followed too, to report its name.
    mixed_by: dict[Atom, str] = {}
    steps: dict[int, Step] = {}
    matmuls: list[int] = []
    reason = ""
    for j in range(i + 1, len(graph.eqns)):
        eqn = graph.eqns[j]
        uses, others = _split_operands(eqn, row_dims)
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
        if is_matmul and (step is None or j in claimed):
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
            row_dims.update(dict.fromkeys(eqn.outvars, step.dim))
    return steps, matmuls, reason


def _split_operands(
    eqn: JaxprEqn, row_dims: VarRowDims
) -> tuple[dict[int, int | None], list[Atom]]:
    """Returns the operands' known row dimensions by position, and other variables."""
    uses = {}
    others = []
    for position, operand in enumerate(eqn.invars):
        if isinstance(operand, Literal):
            continue
        if operand in row_dims:
            uses[position] = row_dims[operand]
        else:
            others.append(operand)
    return uses, others


def _ancestors(graph: Graph, steps: dict[int, Step], matmuls: list[int]) -> set[int]:
    """Returns the matmuls and the steps that they depend on."""
    todo = list(matmuls)
    needed = set()
    while todo:
        j = todo.pop()
        if j in needed or j not in steps:
            continue
        needed.add(j)
        arrays = variables(graph.eqns[j].invars)
        todo += [graph.producer[a] for a in arrays if a in graph.producer]
    return needed


def match_before_sum(
    graph: Graph, i: int, dim: int, size: int, claimed: set[int]
) -> BlockwiseMatch | str:
    """Matches row-wise equations from matmuls to a sum; see `match_after_gather`."""
    eqns = graph.eqns
    total = graph.eqns[i].invars[0]
    steps: dict[int, Step] = {}
    seen: set[tuple[int, int]] = set()
    reasons: list[str] = []

    def visit(var: Atom, dim: int | None) -> bool:
        """Returns whether `var` derives from a matmul, so is computed per block."""
        j = None if isinstance(var, Literal) or dim is None else graph.producer.get(var)
        if j is None or dim is None:
            return False
        eqn = eqns[j]
        if (j, dim) in seen or j in steps:
            return j in steps and steps[j].dim == dim
        seen.add((j, dim))
        is_matmul = eqn.primitive.name in rowwise.MATMULS
        dims = rowwise.operand_row_dims(eqn, dim, size)
        if dims is None or eqn.primitive.name in rowwise.REDUCTIONS:
            if is_matmul or (_keeps_most_elements(eqn) and _follows_matmul(graph, eqn)):
                reasons.append(f"{eqn.primitive.name} is not row-wise")
            return False
        # A matmul's operands are computed outside the ring.
        operands = () if is_matmul else zip(eqn.invars, dims, strict=True)
        if is_matmul or any([visit(a, d) for a, d in operands]):
            steps[j] = Step(j, dim, tuple(dims))
        return j in steps

    visit(total, dim)
    matmuls = [j for j in steps if eqns[j].primitive.name in rowwise.MATMULS]
    if not matmuls:
        return reasons[0] if reasons else ""
    if any(j in claimed for j in matmuls):
        return f"{ALREADY_OVERLAPS} an all-gather"
    produced: VarRowDims = {v: steps[j].dim for j in steps for v in eqns[j].outvars}
    if any(graph.escapes(v, {*steps, i}) for v in produced):
        return "the matmul before the sum is used elsewhere too"
    return _build_match(graph, i, steps, produced, [(total, dim)], {total: dim})


def dimension_numbers(matmul: JaxprEqn) -> Any:
    """Returns the (contracting, batch) dimensions of a possibly ragged matmul."""
    ragged = matmul.params.get("ragged_dot_dimension_numbers")
    if ragged is not None:
        return ragged.dot_dimension_numbers
    return matmul.params["dimension_numbers"]


def _is_transparent(eqn: JaxprEqn) -> bool:
    """Returns whether a matmul and a collective count as adjacent across this op."""
    name = eqn.primitive.name
    if name in epilogue.CALL_PRIMITIVES:
        return all(map(_is_transparent, epilogue.call_jaxpr(eqn).eqns))
    if name in rowwise.REDUCTIONS:
        return False
    known = name in rowwise.RULES or name in LINEAR or name in ROW_MIXING_PRIMITIVES
    return known or epilogue.is_elementwise(eqn)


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
    todo = list(eqn.invars)
    seen = set()
    while todo:
        a = todo.pop()
        j = None if isinstance(a, Literal) else graph.producer.get(a)
        if j is None or j in seen:
            continue
        seen.add(j)
        if graph.eqns[j].primitive.name in rowwise.MATMULS:
            return True
        todo += graph.eqns[j].invars if _keeps_most_elements(graph.eqns[j]) else []
    return False


def _infer_step(
    eqn: JaxprEqn, j: int, uses: dict[int, int | None], size: int
) -> Step | None:
    """Infers an equation's step from the row dimensions of the operands in `uses`."""

    def fits(dims: rowwise.RowDims | None) -> bool:
        return dims is not None and all(dims[k] == d for k, d in uses.items())

    side, dim = next(iter(uses.items()))
    if dim is None or not eqn.outvars:
        return None
    contracted = rowwise.contracted_row_dims(eqn, side, dim)
    if fits(contracted):
        return Step(j, None, tuple(contracted or ()))
    for d in range(len(getattr(eqn.outvars[0].aval, "shape", ()))):
        dims = rowwise.operand_row_dims(eqn, d, size)
        if fits(dims):
            return Step(j, d, tuple(dims or ()))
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
    internal: VarRowDims,
    results: list[tuple[Atom, int | None]],
    collective: VarRowDims,
    keep: bool = False,
) -> BlockwiseMatch | str:
    """Builds a blockwise match, or returns the reason that there can be none.

    Args:
        graph: the jaxpr's def-use graph.
        i: the index of the collective's equation.
        steps: the equations that are evaluated per block, by index.
        internal: the row dimension of each variable that the steps or the ring produce.
            All other operands of the steps become the match's inputs.
        results: the variables that the ring outputs, with their row dimensions.
        collective: a single entry: the collective's array and its row dimension.
        keep: whether the gathered array is used elsewhere too.
    """
    eqns = graph.eqns
    inputs = {}
    linear = True
    ((array, dim),) = collective.items()
    assert dim is not None
    sizes = [array.aval.shape[dim]]
    order = [steps[j] for j in sorted(steps)]
    for step in order:
        eqn = eqns[step.index]
        uses = []
        sizes += [] if step.dim is None else [eqn.outvars[0].aval.shape[step.dim]]
        for k, (a, row_dim) in enumerate(zip(eqn.invars, step.row_dims, strict=True)):
            if isinstance(a, Literal):
                continue
            if a in internal:
                if internal[a] != row_dim:
                    return "it is used with two different row dimensions"
                uses.append(k)
                continue
            inputs[a, row_dim] = None
            if row_dim is not None:
                sizes.append(a.aval.shape[row_dim] if row_dim >= 0 else -row_dim)
        linear &= _is_linear(eqn, uses)
    matmuls = [s for s in order if eqns[s.index].primitive.name in rowwise.MATMULS]
    factor = Factor(dim or 0, 1, math.gcd(*sizes))
    fields = tuple(matmuls), tuple(order), tuple(inputs), tuple(results)
    return BlockwiseMatch(i, factor, *fields, keep, linear)


def make_block_fn(
    jaxpr: Jaxpr, match: BlockwiseMatch, gathered: Atom | None
) -> Callable[..., tuple[Any, ...]]:
    """Returns `f(gathered block, input blocks, num_blocks) -> outputs` for a match."""

    def compute(x: object, inputs: list[Any], num_blocks: int) -> tuple[Any, ...]:
        env: dict[Any, Any] = dict(zip(match.inputs, inputs, strict=True))
        env[gathered, match.factor.dim] = x
        for step in match.steps:
            eqn = jaxpr.eqns[step.index]
            args = [
                a.val if isinstance(a, Literal) else env[a, row_dim]
                for a, row_dim in zip(eqn.invars, step.row_dims, strict=True)
            ]
            outs = rowwise.eval_block(eqn, args, step.dim, num_blocks)
            env |= {(v, step.dim): y for v, y in zip(eqn.outvars, outs, strict=True)}
        return tuple(env[result] for result in match.results)

    return compute
