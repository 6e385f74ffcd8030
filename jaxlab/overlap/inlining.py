"""Inlines calls, so that a collective and its matmul are in the same jaxpr.

Equations are copied rather than traced again, which is fast and cannot change their
types or their mesh contexts.
"""

import functools
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any

import jax
from jax.extend.core import DropVar
from jax.sharding import AxisType, NamedSharding

from jaxlab.overlap import _compat, primitives, structure
from jaxlab.overlap._compat import Atom, Jaxpr, JaxprEqn, Literal, ShapedArray, Var
from jaxlab.overlap.collective_matmul.permute import RING_NAME

CALLS = (*_compat.JITS, "custom_jvp_call", "custom_vjp_call")
CONTROL_FLOW = ("scan", "while", "cond", "remat2", "checkpoint")
_MERGED = frozenset(
    {*primitives.ELEMENTWISE, "reshape", "reshard", "sharding_constraint"}
)


def is_ring(eqn: JaxprEqn) -> bool:
    """Returns whether an equation is a finished ring, which is not rewritten again."""
    return eqn.primitive.name in _compat.JITS and eqn.params.get("name") == RING_NAME


def find_rings(jaxpr: Jaxpr) -> Iterator[JaxprEqn]:
    """Yields the finished rings of a jaxpr, at any depth."""
    for eqn in jaxpr.eqns:
        if is_ring(eqn):
            yield eqn
            continue
        for body in _compat.subjaxprs(eqn):
            yield from find_rings(body)


def inline_calls(jaxpr: Jaxpr, select: Callable[[JaxprEqn], bool]) -> Jaxpr:
    """Inlines the selected calls, which drops their custom derivative rules.

    A jit's `in_shardings` and `out_shardings` become sharding annotations. The bodies
    of control flow are not entered.
    """
    eqns: list[JaxprEqn] = []

    def copy(body: Jaxpr, env: dict[Any, Atom], call: JaxprEqn | None) -> list[Atom]:
        """Appends a body's equations; `call` is None for the outermost body."""
        for original in body.eqns:
            eqn: Any = original.replace(invars=_compat.substitute(original.invars, env))
            if call is not None:
                eqn.source_info = _compat.nest_source_info(eqn, call)
            if _compat.is_hijax(eqn) and select(eqn):
                eqn = _compat.expand_hijax(eqn)
            if eqn.primitive.name in CALLS and _can_inline(eqn) and select(eqn):
                env.update(zip(eqn.outvars, inline(eqn), strict=True))
                continue
            if call is not None:  # a body may be inlined many times
                eqn.outvars = [type(v)(v.aval) for v in eqn.outvars]
                env.update(zip(original.outvars, eqn.outvars, strict=True))
            eqns.append(eqn)
        return _compat.substitute(body.outvars, env)

    def inline(call: JaxprEqn) -> list[Atom]:
        body, consts = _open_call(call)
        inputs = annotate(call.invars, body.invars, call, "in_shardings")
        env: dict[Any, Atom] = dict(zip(body.invars, inputs, strict=True))
        if consts:
            nothing: Any = dict(invars=[], eqns=[], effects=frozenset())
            returned = body.replace(outvars=body.constvars, **nothing)
            eqns.append(_compat.make_jit_eqn(returned, consts, "constants"))
            env.update(zip(body.constvars, eqns[-1].outvars, strict=True))
        outputs = copy(body, env, call)
        return annotate(outputs, call.outvars, call, "out_shardings")

    def annotate(
        atoms: Sequence[Atom], typed: Sequence[Var], call: JaxprEqn, parameter: str
    ) -> list[Atom]:
        results = list(atoms)
        for i, sharding in enumerate(call.params.get(parameter, ())):
            if not isinstance(sharding, NamedSharding):
                continue
            if AxisType.Explicit in sharding.mesh.axis_types:
                sharding = typed[i].aval.sharding
                if sharding == atoms[i].aval.sharding:
                    continue
            eqns.append(make_annotation(atoms[i], sharding, call))
            results[i] = eqns[-1].outvars[0]
        return results

    outputs = copy(jaxpr, {}, None)
    return jaxpr.replace(eqns=eqns, outvars=outputs)


def inline_all(jaxpr: Jaxpr) -> Jaxpr:
    """Inlines all calls but rings, also in the bodies of control flow."""
    jaxpr = _merge_repeated(inline_calls(jaxpr, lambda eqn: not is_ring(eqn)))
    eqns = [
        map_bodies(e, lambda name, body: inline_all(body))
        if e.primitive.name in CONTROL_FLOW
        else e
        for e in jaxpr.eqns
    ]
    return jaxpr.replace(eqns=eqns)


def _merge_repeated(jaxpr: Jaxpr) -> Jaxpr:
    """Keeps one of several equal elementwise ops, reshapes or annotations.

    Each of a model's layers may prepare a shared input for itself. XLA then merges
    their all-gathers, but it cannot merge rings.
    """
    first_results: dict[Hashable, Var] = {}
    replacements: dict[Atom, Atom] = {}
    eqns = []
    for eqn in jaxpr.eqns:
        operands = _compat.substitute(eqn.invars, replacements)
        if eqn.primitive.name in _MERGED and _compat.variables(operands):
            (result,) = eqn.outvars
            values = [
                structure.describe_literal(a) if isinstance(a, Literal) else a
                for a in operands
            ]
            key = eqn.primitive, eqn.ctx, *values, *_describe_params(eqn)
            first = first_results.get(key)
            if first is None:
                if not isinstance(result, DropVar):
                    first_results[key] = result
            elif first.aval == result.aval:
                replacements[result] = first
                continue
            elif eqn.primitive.name == "reshard":
                operands = [first]  # the types differ only in axes of size one
        eqns.append(eqn.replace(invars=operands))
    outputs = _compat.substitute(jaxpr.outvars, replacements)
    return jaxpr.replace(eqns=eqns, outvars=outputs)


def _describe_params(eqn: JaxprEqn) -> list[Hashable]:
    """Returns the parameters of an equation with one result, shardings normalized."""
    ndim = eqn.outvars[0].aval.ndim
    params: list[Hashable] = []
    for name, value in eqn.params.items():
        if isinstance(value, NamedSharding):
            value = structure.normalize_sharding(value, ndim)
        params.append((name, value))
    return params


def map_bodies(eqn: JaxprEqn, fn: Callable[[str, Jaxpr], Jaxpr]) -> JaxprEqn:
    """Replaces each jaxpr of an equation by `fn(parameter name, jaxpr)`."""
    effects = {*eqn.effects}

    def apply(name: str, value: Any) -> object:
        if isinstance(value, tuple):
            return tuple(apply(name, branch) for branch in value)
        before = _compat.open_jaxpr(value)[0]
        after = fn(name, before)
        effects.update(after.effects - before.effects)
        return _compat.with_body(value, after)

    bodies = {k: apply(k, v) for k, v in _compat.jaxpr_params(eqn).items()}
    mapped: Any = eqn.replace(params=eqn.params | bodies, effects=effects)
    return mapped


def make_annotation(atom: Atom, sharding: NamedSharding, near: JaxprEqn) -> JaxprEqn:
    """Returns a reshard or sharding constraint with the source location of `near`."""
    eqn: Any = _trace_annotation(atom.aval, sharding, near.ctx)
    return eqn.replace([atom], [Var(eqn.outvars[0].aval)], source_info=near.source_info)


@functools.lru_cache(256)
def _trace_annotation(aval: ShapedArray, sharding: NamedSharding, ctx: Any) -> JaxprEqn:
    explicit = AxisType.Explicit in sharding.mesh.axis_types
    annotate = jax.sharding.reshard if explicit else jax.lax.with_sharding_constraint
    with ctx.manager:
        jaxpr, _ = _compat.trace(lambda x: annotate(x, sharding), [aval])
    (eqn,) = jaxpr.eqns
    return eqn


def _open_call(eqn: JaxprEqn) -> tuple[Jaxpr, list[Any]]:
    return _compat.open_jaxpr(eqn.params.get("call_jaxpr") or eqn.params["jaxpr"])


def _can_inline(eqn: JaxprEqn) -> bool:
    """Returns False if inlining would lose a layout or rename a mutable array."""
    layouts = *eqn.params.get("in_layouts", ()), *eqn.params.get("out_layouts", ())
    body = _open_call(eqn)[0]
    mutates = body.effects and any(
        hasattr(effect, "input") for e in body.eqns for effect in e.effects
    )
    return not mutates and all(layout is None for layout in layouts)
