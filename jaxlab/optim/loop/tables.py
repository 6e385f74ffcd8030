"""Checks in a step's jaxpr that no array of the batch is used as a table.

Shapes cannot distinguish class weights from labels. But a replica that indexes its
share of a table reads the wrong entries, and JAX raises no error for an index that is
out of bounds. Indices that the step computes, as in mixup or `x[arange(len(x)), y]`,
refer to the replica's share and are fine.

The analysis stops at operations that it does not know, so it can miss a table.
"""

import enum
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Literal, jaxprs_in_params

_CALLS = ("jit", "closed_call", "custom_jvp_call", "custom_vjp_call", "remat2")
_CONTROL_FLOW = ("scan", "cond")
_INDEX_OPERATIONS = (
    "add",
    "broadcast_in_dim",
    "convert_element_type",
    "reshape",
    "select_n",
    "slice",
    "squeeze",
    "sub",
    "transpose",
)
"""Primitives that rearrange or offset indices, but do not fit them to a length."""
_Axes = frozenset[tuple[int, str]]
"""The axes that are divided among replicas, each with the input that it comes from."""


class _Source(enum.Enum):
    """The origin of an array's values."""

    ARGUMENT = enum.auto()
    RANDOM = enum.auto()
    COMPUTED = enum.auto()


class _Value(NamedTuple):
    """The analysis of a variable."""

    source: _Source = _Source.COMPUTED
    divided: _Axes = frozenset()
    parts: tuple[_Source, ...] = ()
    """The sources in a concatenation, which joins the indices of several axes."""


def check_batch(jaxpr: Jaxpr, batch: Mapping[int, str]) -> None:
    """Raises ValueError if an argument or a random sample indexes the batch.

    Args:
        jaxpr: one replica's step.
        batch: the names of the inputs that are divided among replicas, by index.
    """
    inputs = [_Value(_Source.ARGUMENT)] * len(jaxpr.invars)
    for index, name in batch.items():
        inputs[index] = _Value(_Source.ARGUMENT, frozenset({(0, name)}))
    tables: dict[_Source, set[str]] = {source: set() for source in _Source}
    _find_tables(jaxpr, inputs, tables)
    if names := ", ".join(sorted(tables[_Source.ARGUMENT])):
        raise ValueError(
            f"argument {names} would be divided among the replicas as the batch, but "
            "the step indexes it like a table: pass a table as an argument of its own, "
            "and list that in shared_args, or in state_args if the step updates it"
        )
    if names := ", ".join(sorted(tables[_Source.RANDOM])):
        raise ValueError(
            f"argument {names} would be divided among the replicas as the batch, so "
            "each would sample from only a part of it: list a table or data set in "
            "shared_args, or give each replica's own data an entry of a leading axis"
        )


def _find_tables(
    jaxpr: Jaxpr, inputs: Sequence[_Value], tables: dict[_Source, set[str]]
) -> list[_Value]:
    """Records which arrays of the batch a jaxpr indexes along their divided axis.

    Args:
        jaxpr: one replica's step, or a jaxpr nested in it.
        inputs: the analysis of each of its inputs.
        tables: receives the names of the indexed arrays, grouped by where the indices
            come from.

    Returns:
        The analysis of each of the jaxpr's outputs.
    """
    values = dict(zip(jaxpr.invars, inputs, strict=True))

    def read(var: Any) -> _Value:
        return _Value() if isinstance(var, Literal) else values.get(var, _Value())

    for eqn in jaxpr.eqns:
        operands = list(map(read, eqn.invars))
        for axis, source in _list_indexed_axes(eqn, operands).items():
            tables[source] |= {name for i, name in operands[0].divided if i == axis}
        if eqn.params.get("name") == "_randint":
            values[eqn.outvars[0]] = _Value(_Source.RANDOM)
        elif eqn.primitive.name in _CALLS + _CONTROL_FLOW:
            for body in jaxprs_in_params(eqn.params):
                outputs = _find_tables(body, _enter_body(eqn, body, operands), tables)
                if eqn.primitive.name in _CALLS:
                    values.update(zip(eqn.outvars, outputs, strict=True))
        elif eqn.primitive.name == "concatenate":
            values[eqn.outvars[0]] = _Value(parts=tuple(x.source for x in operands))
        elif len(eqn.outvars) == 1:
            source = _propagate_source(eqn, operands)
            values[eqn.outvars[0]] = _Value(source, _propagate_axes(eqn, operands))
    return list(map(read, jaxpr.outvars))


def _list_indexed_axes(eqn: JaxprEqn, operands: list[_Value]) -> dict[int, _Source]:
    """Maps each indexed axis of the first operand to the source of its indices."""
    name = eqn.primitive.name
    if name == "dynamic_slice":
        return {axis: start.source for axis, start in enumerate(operands[1:])}
    if name == "gather":
        axes = eqn.params["dimension_numbers"].start_index_map
    elif name in ("scatter", "scatter-add"):
        axes = eqn.params["dimension_numbers"].scatter_dims_to_operand_dims
    else:
        return {}
    indices = operands[1]
    if len(indices.parts) == len(axes):
        return dict(zip(axes, indices.parts, strict=True))
    return dict.fromkeys(axes, indices.source)


def _enter_body(eqn: JaxprEqn, body: Jaxpr, operands: list[_Value]) -> list[_Value]:
    """Returns the inputs of a called function, a branch or a first iteration."""
    first = len(operands) - len(body.invars)  # a branch does not receive its index
    inputs = []
    for position, var in enumerate(body.invars, first):
        value = operands[position]
        is_scanned = _get_shape(var) != _get_shape(eqn.invars[position])
        inputs.append(_Value(value.source) if is_scanned else value)
    return inputs


def _propagate_source(eqn: JaxprEqn, operands: list[_Value]) -> _Source:
    if eqn.primitive.name not in _INDEX_OPERATIONS:
        return _Source.COMPUTED
    pairs = list(zip(eqn.invars, operands, strict=True))
    if eqn.primitive.name == "select_n":
        pairs = pairs[1:]  # the predicate's values do not reach the result
    sources = {x.source for var, x in pairs if not isinstance(var, Literal)}
    return sources.pop() if len(sources) == 1 else _Source.COMPUTED


def _propagate_axes(eqn: JaxprEqn, operands: list[_Value]) -> _Axes:
    if not any(operand.divided for operand in operands):
        return frozenset()
    return frozenset(
        (kept[axis], name)
        for operand, kept in zip(operands, _map_axes(eqn), strict=True)
        for axis, name in operand.divided
        if axis in kept
    )


def _map_axes(eqn: JaxprEqn) -> list[dict[int, int]]:
    """Returns for each operand the positions of its axes in the result."""
    shapes = list(map(_get_shape, eqn.invars))
    if eqn.primitive.name == "transpose":
        return [_number_axes(eqn.params["permutation"])]
    if eqn.primitive.name == "dot_general":
        contracted, batched = eqn.params["dimension_numbers"]
        left, right = (
            [i for i in range(len(shape)) if i not in (*summed, *mapped)]
            for shape, summed, mapped in zip(shapes, contracted, batched, strict=True)
        )
        left = [*batched[0], *left]
        return [_number_axes(left), _number_axes(right, start=len(left))]
    # Lookups, convolutions and loops may keep a shape by coincidence.
    if "dimension_numbers" in eqn.params or list(jaxprs_in_params(eqn.params)):
        return [{} for _ in shapes]
    result = _get_shape(eqn.outvars[0])
    unchanged = _number_axes(range(len(result)))
    return [unchanged if shape == result else {} for shape in shapes]


def _number_axes(axes: Sequence[int], start: int = 0) -> dict[int, int]:
    return {axis: position for position, axis in enumerate(axes, start)}


def _get_shape(var: Any) -> tuple[int, ...]:
    return getattr(var.aval, "shape", ())  # a token has none
