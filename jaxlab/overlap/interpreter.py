"""Evaluates a jaxpr with explicit collectives, with a ring in place of each match.

It recurses into jit, scan, remat, cond, while, shard_map and custom_vjp.
"""

import functools
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxlab.overlap import _compat, inlining, primitives, structure
from jaxlab.overlap._compat import REWRITABLE_PRIMITIVES, Atom, Jaxpr, JaxprEqn
from jaxlab.overlap.collective_matmul.permute import RING_NAME
from jaxlab.overlap.policy import Policy, Site, choose_form, make_site
from jaxlab.overlap.rewriting import matching, rowwise
from jaxlab.overlap.rewriting.graph import Graph
from jaxlab.overlap.rewriting.matching import Match
from jaxlab.overlap.rewriting.matrix_form import RingOptions
from jaxlab.overlap.rewriting.rewrite import emit


class Context(NamedTuple):
    """The settings and the shared state of a rewrite."""

    policy: Policy
    record: Callable[[Site], None]
    traces: dict[Hashable, Any]
    """Rings and regions by their structure, so that equal layers are traced once."""
    manual: bool = False
    """Whether the jaxpr is inside a `shard_map`."""
    times: int = 1
    """The trip count of the scans around the jaxpr."""


def is_array(x: object) -> bool:
    """Returns whether a leaf is traced; the others are static."""
    return isinstance(x, jax.Array | np.ndarray | np.generic)


def trace_function(
    fn: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    is_input: Callable[[object], bool] = is_array,
) -> tuple[Jaxpr, list[Any], Callable[[Sequence[Any]], Any]]:
    """Traces a call; returns its jaxpr, its inputs, and how to rebuild its result."""
    in_leaves, in_tree = jax.tree.flatten((args, kwargs))
    arrays, static_inputs = _split_leaves(in_leaves, is_input)
    # Tracing `flat` sets these, since only arrays can leave a jaxpr.
    out_tree: Any = None
    static_outputs: dict[int, Any] = {}

    def flat(*arrays):
        nonlocal out_tree, static_outputs
        args, kwargs = jax.tree.unflatten(in_tree, _merge_leaves(arrays, static_inputs))
        out_leaves, out_tree = jax.tree.flatten(fn(*args, **kwargs))
        out_arrays, static_outputs = _split_leaves(out_leaves, is_array)
        return out_arrays

    def rebuild(outputs: Sequence[Any]) -> Any:
        return jax.tree.unflatten(out_tree, _merge_leaves(outputs, static_outputs))

    jaxpr, consts = _compat.trace(flat, arrays)
    return jaxpr, consts + arrays, rebuild


def _split_leaves(
    leaves: Sequence[Any], is_traced: Callable[[object], bool]
) -> tuple[list[Any], dict[int, Any]]:
    """Returns the arrays, and the other leaves by their position."""
    arrays = []
    static = {}
    for position, leaf in enumerate(leaves):
        if is_traced(leaf):
            arrays.append(leaf)
        else:
            static[position] = leaf
    return arrays, static


def _merge_leaves(arrays: Sequence[Any], static: dict[int, Any]) -> list[Any]:
    """Inverts `_split_leaves`."""
    leaves = list(arrays)
    for position, leaf in static.items():  # in ascending order
        leaves.insert(position, leaf)
    return leaves


def describe_failure(jaxpr: Jaxpr | None, error: Exception) -> Site:
    """Returns the site of a function that runs unchanged because of an error."""
    cause = f"{type(error).__name__}: {next(iter(str(error).splitlines()), '')}"
    reason = (
        f"rewriting failed ({cause}), so it runs unchanged; apply overlap to a smaller "
        'part, or pass on_skip="error" for the traceback'
    )
    where = (
        _compat.source_location(jaxpr.eqns[0]) if jaxpr and jaxpr.eqns else "the call"
    )
    return Site("the function", where, "skipped", reason=reason)


def evaluate(
    jaxpr: Jaxpr, consts: Sequence[object], args: Sequence[object], context: Context
) -> list[Any]:
    """Evaluates a jaxpr with explicit collectives, emitting a ring for each match."""
    rewrites = context.manual and has_collective(jaxpr)
    if rewrites:
        # Matching sees one jaxpr, so a nested jit would separate a collective from its
        # matmul.
        jaxpr = inlining.inline_calls(jaxpr, _hides_pattern)
    graph = Graph(jaxpr)
    plans = _plan_rings(jaxpr, graph, context) if rewrites else {}
    members = {j: i for i, (match, _) in plans.items() for j in _replaced_eqns(match)}
    env: dict[Atom, Any] = {}
    done: set[int] = set()

    def read(atom: Atom) -> Any:
        if isinstance(atom, _compat.Literal):
            return atom.val
        # A ring runs at the position of its collective, and may need weights that the
        # jaxpr computes only later.
        if atom not in env:
            run(graph.producer[atom])
        return env[atom]

    def run(i: int) -> None:
        i = members.get(i, i)
        if i in done:
            return
        done.add(i)
        eqn = jaxpr.eqns[i]
        if i in plans:
            env.update(_run_ring(jaxpr, graph, *plans[i], read, context))
        else:
            inputs = [read(a) for a in eqn.invars]
            with _compat.eqn_context(eqn):
                result = _bind(eqn, inputs, context)
            env.update(zip(eqn.outvars, result, strict=True))

    env.update(zip((*jaxpr.constvars, *jaxpr.invars), (*consts, *args), strict=True))
    for i in range(len(jaxpr.eqns)):
        if i in plans or i not in members:
            run(i)
    return [read(v) for v in jaxpr.outvars]


def _hides_pattern(call: JaxprEqn) -> bool:
    """Returns whether a call is a jit with a collective or a matmul, or elementwise."""
    bodies = _compat.subjaxprs(call) if call.primitive.name in _compat.JITS else []
    has_pattern = any(has_collective(j) or _compat.has_matmul(j) for j in bodies)
    return has_pattern or (bool(bodies) and _is_elementwise(call))


def _is_elementwise(eqn: JaxprEqn) -> bool:
    if eqn.primitive.name not in _compat.JITS:
        return eqn.primitive.name in rowwise.ELEMENTWISE
    return all(_is_elementwise(e) for body in _compat.subjaxprs(eqn) for e in body.eqns)


def _plan_rings(
    jaxpr: Jaxpr, graph: Graph, context: Context
) -> dict[int, tuple[Match, RingOptions]]:
    """Records each collective, and returns the matches to rewrite and their options."""
    plans = {}
    sizes = _axis_sizes(context.policy)

    def plan(match: Match) -> bool:
        eqn = jaxpr.eqns[match.index]
        size = matching.group_size(eqn, sizes)
        site, settings = choose_form(jaxpr, match, size, context.policy)
        if settings is not None and (reason := _find_obstacle(jaxpr, graph, match)):
            site = make_site(eqn, "skipped", reason=reason)
            settings = None
        context.record(site._replace(times=context.times))
        if settings is not None:
            plans[match.index] = match, settings
        return settings is not None

    for i, reason, next_to_matmul in matching.find_matches(graph, sizes, plan):
        form = "skipped" if next_to_matmul else "alone"
        context.record(make_site(jaxpr.eqns[i], form, reason=reason))
    return plans


def _find_obstacle(jaxpr: Jaxpr, graph: Graph, match: Match) -> str:
    """Returns why a match cannot be rewritten, or "" if it can."""
    later = range(match.index + 1, max(_replaced_eqns(match)))
    effects = {i for i in later if _compat.has_effects(jaxpr.eqns[i])}
    inputs = _compat.variables(_ring_inputs(jaxpr, match))
    if effects and graph.depends_on(inputs, effects):
        return "its matmuls depend on a later access to a mutable array"
    covered = (jaxpr.eqns[i] for i in _replaced_eqns(match))
    return next(filter(None, map(primitives.find_obstacle, covered)), "")


def _run_ring(
    jaxpr: Jaxpr,
    graph: Graph,
    match: Match,
    options: RingOptions,
    read: Callable[[Atom], Any],
    context: Context,
) -> dict[Atom, Any]:
    """Runs the ring for a match, and returns the values of the variables it defines.

    The ring is a jitted function that is cached in `context.traces`, so matches with
    the same structure, as in equal layers, are traced once. `options` are from
    `policy.choose_form`, and `read` returns the value of a variable.
    """
    covered = _replaced_eqns(match)
    eqns = [jaxpr.eqns[i] for i in covered]
    inputs = list(dict.fromkeys(_compat.variables(_ring_inputs(jaxpr, match))))
    key, numbers = structure.describe_eqns(eqns, inputs)
    escapes = tuple(graph.escapes(v, covered) for e in eqns for v in e.outvars)
    key = key, match.dim, escapes, options

    def ring(*arrays: Any) -> dict[int, Any]:
        env: dict[Atom, Any] = dict(zip(inputs, arrays, strict=True))
        lookup = lambda a: a.val if isinstance(a, _compat.Literal) else env[a]  # noqa: E731
        return {numbers[v]: y for v, y in emit(jaxpr, match, lookup, options).items()}

    if key not in context.traces:
        ring.__name__ = RING_NAME
        context.traces[key] = jax.jit(ring)
    arrays = list(map(read, inputs))
    variables = list(numbers)
    with _compat.eqn_context(jaxpr.eqns[match.index]):
        return {variables[n]: y for n, y in context.traces[key](*arrays).items()}


def _replaced_eqns(match: Match) -> list[int]:
    """Returns the indices of the equations that a match's ring replaces."""
    return sorted([match.index, *(step.index for step in match.steps)])


def _ring_inputs(jaxpr: Jaxpr, match: Match) -> list[Atom]:
    """Returns the atoms that a match's ring reads."""
    collective = jaxpr.eqns[match.index]
    inputs = [v for v, _ in match.inputs]
    if collective.primitive.name in matching.GATHERS:
        return [*collective.invars, *inputs]
    return inputs


def has_collective(jaxpr: Jaxpr) -> bool:
    """Returns whether a jaxpr has an all-gather or a sum over devices at any depth."""
    return _compat.has_primitive(jaxpr.eqns, matching.GATHERS + matching.SUMS)


def _bind(eqn: JaxprEqn, args: list[Any], context: Context) -> list[Any]:
    """Evaluates an equation, rewriting its sub-jaxprs."""
    name = _compat.get_name(eqn)
    if name == "pvary":  # a ring's results may vary over more axes than the original's
        varying = jax.typeof(args[0]).manual_axis_type.varying
        axes = tuple(a for a in eqn.params["axes"] if a not in varying)
        return _compat.bind(eqn, args, eqn.params | {"axes": axes}) if axes else args
    if not any(map(has_collective, _compat.subjaxprs(eqn))):
        return _compat.bind(eqn, args, eqn.params)
    if name == "shard_map":
        body, consts = _compat.open_jaxpr(eqn.params["jaxpr"])
        inside = context._replace(manual=True)
        mapped = jax.shard_map(
            lambda *args: tuple(evaluate(body, consts, args, inside)),
            mesh=eqn.params["mesh"],
            in_specs=eqn.params["in_specs"],
            out_specs=eqn.params["out_specs"],
            axis_names=set(eqn.params["newly_manual_axes"]),
            check_vma=eqn.params["check_vma"],
        )
        return list(mapped(*args))
    if name == "custom_vjp_call":
        rewrite = functools.partial(_rewrite_rule, context=context)
        return _compat.bind_custom_vjp(eqn, args, rewrite)
    if name not in REWRITABLE_PRIMITIVES:
        reason = f"it is inside {name}, which is not rewritten"
        context.record(make_site(eqn, "skipped", reason=reason))
        return _compat.bind(eqn, args, eqn.params)

    context = context._replace(times=context.times * eqn.params.get("length", 1))

    def rewritten(body):
        if isinstance(body, tuple):
            return tuple(map(rewritten, body))
        jaxpr, consts = _compat.open_jaxpr(body)
        types = [v.aval for v in jaxpr.invars]
        call = lambda *args: evaluate(jaxpr, consts, args, context)  # noqa: E731
        return _compat.trace_like(call, types, body)

    bodies = {k: rewritten(v) for k, v in _compat.jaxpr_params(eqn).items()}
    return _compat.bind(eqn, args, _compat.replace_params(eqn, bodies))


def _rewrite_rule(rule: Callable[..., Any], context: Context) -> Callable[..., Any]:
    """Rewrites a rule of a `custom_vjp`, which JAX may trace only much later."""

    def call(*args: Any) -> Any:
        jaxpr, inputs, rebuild = trace_function(rule, args, {})
        sites: list[Site] = []
        collecting = context._replace(record=sites.append)
        try:
            rewritten, consts = _compat.trace(
                lambda *xs: evaluate(jaxpr, (), xs, collecting), inputs
            )
        except Exception as error:
            context.record(describe_failure(jaxpr, error))
            return rebuild(_compat.evaluate(jaxpr, *inputs))
        for site in sites:
            context.record(site)
        return rebuild(_compat.evaluate(rewritten, *consts, *inputs))

    return call


def _axis_sizes(policy: Policy) -> dict[str, int]:
    """Returns the sizes of the manual mesh axes that the policy selects."""
    mesh = jax.sharding.get_abstract_mesh()
    names = set(mesh.manual_axes)
    selected = names if policy.axes is None else names & set(policy.axes)
    return {name: mesh.shape[name] for name in selected}
