"""Replaces the collectives that XLA would insert next to matmuls with explicit ones.

Each region (see `regions`) is offered for rewriting as a `jax.shard_map`, in which each
collective is an equation next to its matmul. Other equations are unchanged.
"""

import collections
import functools
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol, runtime_checkable

import jax
from jax.core import Tracer
from jax.sharding import AxisType, NamedSharding, PartitionSpec

from jaxlab.overlap import _compat, inlining, primitives, structure
from jaxlab.overlap._compat import Atom, Jaxpr, JaxprEqn, Literal, Var, variables
from jaxlab.overlap.spmd import propagation, regions
from jaxlab.overlap.spmd.local_eval import ANNOTATIONS, Region
from jaxlab.overlap.spmd.propagation import DimAxes, MeshInfo, Shardings

UNKNOWN_SHARDING = (
    "its operands' shardings are unknown under jit: annotate the weights with "
    "jax.lax.with_sharding_constraint, or wrap jax.jit(f, in_shardings=...)"
)
NO_SHARDING_RULE = "its operands' shardings do not propagate to its result"
OTHER_AXIS_TYPES = (
    "its arrays are offloaded, or under auto_axes or explicit_axes: "
    "apply overlap inside those, or move the matmul out"
)
NOT_INLINED = "it has layouts or mutable arrays: apply overlap inside the jit"


class Offer(NamedTuple):
    """A region, as a function of global arrays with explicit collectives."""

    fn: Callable[..., Sequence[Any]]
    inputs: list[Var]
    key: Hashable
    """Equal for regions that compute the same function from the same source lines."""
    jaxpr: Jaxpr
    """The jaxpr that contains it."""
    indices: list[int]
    """Its equations in that jaxpr."""


@runtime_checkable
class Rewriter(Protocol):
    """Rewrites regions, and receives what the partitioner leaves to XLA."""

    def rewrite_region(self, offer: Offer, times: int) -> JaxprEqn | None:
        """Returns a call that replaces a region that runs `times` times, or None."""

    def report_skipped(self, eqn: JaxprEqn, reason: str) -> None:
        """Receives a matmul that cannot be partitioned."""

    def report_fsdp(self, eqn: JaxprEqn, weights: Atom) -> None:
        """Receives an equation whose FSDP weights XLA gathers."""


def find_meshes(jaxpr: Jaxpr, shardings: Sequence[NamedSharding | None]) -> list[Any]:
    """Returns the distinct meshes in a jaxpr's types, annotations or `shardings`."""
    avals = [v.aval for v in (*jaxpr.constvars, *jaxpr.invars)]
    typed = [a.sharding.mesh for a in avals if hasattr(a, "sharding")]
    named = [s.mesh for s in (*_find_annotations(jaxpr), *shardings) if s is not None]
    sources = (
        [m for m in typed if _is_explicit(m)],
        [m for m in named if not _is_explicit(m)],
        named,
        [*typed, jax.sharding.get_abstract_mesh()],
    )
    for meshes in sources:
        distinct: dict[Any, Any] = {}
        for mesh in sorted(meshes, key=lambda m: not isinstance(m, jax.sharding.Mesh)):
            if not mesh.empty and mesh.size > 1:
                distinct.setdefault(mesh.shape_tuple, mesh)
        if distinct:
            return list(distinct.values())
    return []


def infer_mesh(
    jaxpr: Jaxpr, shardings: Sequence[NamedSharding | None]
) -> MeshInfo | None:
    """Infers the mesh from types, constraints or `shardings`; None if not unique."""
    meshes = find_meshes(jaxpr, shardings)
    if len(meshes) != 1:
        return None
    (mesh,) = meshes
    explicit = _is_explicit(meshes[0])
    return MeshInfo(
        mesh.abstract_mesh if explicit else mesh, dict(mesh.shape), explicit
    )


def _is_explicit(mesh: Any) -> bool:
    return AxisType.Explicit in mesh.axis_types


def concrete_sharding(array: object) -> NamedSharding | None:
    """Returns a concrete array's `NamedSharding`; None for tracers and the rest."""
    sharding = None if isinstance(array, Tracer) else getattr(array, "sharding", None)
    return sharding if isinstance(sharding, NamedSharding) else None


def _find_annotations(jaxpr: Jaxpr) -> Iterator[NamedSharding]:
    for eqn in iter_global_eqns(jaxpr):
        name = eqn.primitive.name
        p = eqn.params
        if name in ANNOTATIONS or name in _compat.JITS:
            given = p.get("sharding"), p.get("dst_sharding"), *p.get("in_shardings", ())
            given += p.get("out_shardings", ())
            yield from (s for s in given if isinstance(s, NamedSharding))


def iter_global_eqns(jaxpr: Jaxpr) -> Iterator[JaxprEqn]:
    """Yields the equations at any depth that are not in a `shard_map` or a kernel."""
    for eqn in jaxpr.eqns:
        yield eqn
        if eqn.primitive.name in _NESTING:
            for body in _compat.subjaxprs(eqn):
                yield from iter_global_eqns(body)


_NESTING = frozenset({*inlining.CALLS, *inlining.CONTROL_FLOW})


def find_matmul(jaxpr: Jaxpr) -> JaxprEqn | None:
    """Returns the first matmul whose collectives XLA would insert, if any."""
    matmuls = (e for e in iter_global_eqns(jaxpr) if e.primitive.name == "dot_general")
    return next(matmuls, None)


def infer_shardings(
    jaxpr: Jaxpr,
    ins: Sequence[DimAxes | None],
    outs: Sequence[DimAxes | None],
    mesh: MeshInfo,
) -> Shardings:
    """Returns the variables' shardings, from their types or by propagation."""
    if not mesh.explicit:
        return propagation.propagate(jaxpr, ins, outs, mesh.sizes)

    @functools.cache
    def read_type(aval: Any) -> DimAxes:
        sharding = _strip_reductions(aval.sharding)
        dim_axes = propagation.from_named_sharding(sharding, aval.shape, mesh.sizes)
        return dim_axes or ((),) * aval.ndim

    results = (v for e in jaxpr.eqns for v in e.outvars)
    return {
        v: read_type(v.aval)
        for v in (*jaxpr.constvars, *jaxpr.invars, *results)
        if isinstance(v.aval, _compat.ShapedArray)
    }


def _strip_reductions(sharding: NamedSharding) -> NamedSharding:
    """Removes the `unreduced` and `reduced` axes of a sharding."""
    return NamedSharding(sharding.mesh, PartitionSpec(*sharding.spec.partitions))


def partition(
    jaxpr: Jaxpr,
    shardings: Shardings,
    mesh: MeshInfo,
    rewriter: Rewriter,
    gathers: regions.Gathers,
    times: int = 1,
) -> Jaxpr:
    """Returns a jaxpr with the regions replaced that `rewriter` accepts.

    Args:
        jaxpr: a jaxpr with its calls inlined. It is returned if nothing is replaced.
        shardings: the shardings of its variables.
        mesh: their mesh.
        rewriter: receives each region and each matmul that is left to XLA.
        gathers: the gathered copies of its inputs that it also takes. On return, it
            has those too that a ring gathers for an output; they are further outputs.
        times: how often the jaxpr runs.
    """
    given = dict(gathers)
    shared = regions.share_gathers(jaxpr, shardings, mesh, gathers)
    added = {copy: key for key, copy in gathers.items() if key not in given}
    outputs = {*variables(jaxpr.outvars)}
    wanted = [copy for copy, (x, _) in added.items() if x in outputs]
    operands = (a for e in shared.eqns for a in e.invars)
    uses = collections.Counter(variables((*operands, *jaxpr.outvars, *wanted)))
    prep = regions.find_weight_prep(shared, shardings)
    for eqn in (shared.eqns[i] for i in sorted(prep)):
        before = propagation.lookup(eqn.invars[0], shardings)
        if regions.find_lost_axes(before, shardings[eqn.outvars[0]]):
            rewriter.report_fsdp(eqn, eqn.invars[0])

    eqns: list[JaxprEqn] = []
    dropped: dict[Any, Atom] = {}  # added gathers without a ring are XLA's choice again
    changed = bool(given)
    for is_region, indices in regions.group_regions(shared, shardings, mesh, prep):
        call = None
        if is_region:
            call = _offer(shared, indices, uses, shardings, mesh, rewriter, times)
        changed |= call is not None
        for eqn in [call] if call else (shared.eqns[i] for i in indices):
            if (
                not call
                and not mesh.explicit
                and eqn.outvars
                and eqn.outvars[0] in added
            ):
                dropped[eqn.outvars[0]] = eqn.invars[0]
                continue
            if not call and not is_region:
                inner = _partition_eqn(eqn, shardings, mesh, rewriter, times)
                changed = changed or inner is not eqn
                eqn = inner
            args = [
                a if isinstance(a, Literal) else dropped.get(a, a) for a in eqn.invars
            ]
            eqns.append(eqn.replace(invars=args))
    kept = [copy for copy in wanted if changed and copy not in dropped]
    gathers.clear()
    gathers |= given | {added[copy]: copy for copy in kept}
    if not changed:
        return jaxpr
    return _compat.with_eqns(jaxpr, eqns, outvars=[*jaxpr.outvars, *kept])


def constrain_pads(jaxpr: Jaxpr, mesh: MeshInfo) -> Jaxpr:
    """Keeps XLA from sharding a dimension that gets interior or negative padding.

    XLA partitions some such pads wrongly (jax 0.10.2 to 0.12), and a ring changes the
    shardings around it. They occur in `lax.associative_scan` and in slices' gradients.
    """
    eqns = []
    for eqn in jaxpr.eqns:
        if eqn.primitive.name in inlining.CONTROL_FLOW:
            constrain = lambda name, body: constrain_pads(body, mesh)  # noqa: E731
            eqn = inlining.map_bodies(eqn, constrain)
        config = eqn.params.get("padding_config", ())
        unsafe = [inner > 0 or min(low, high) < 0 for low, high, inner in config]
        if not any(unsafe) or _is_explicit(eqn.outvars[0].aval.sharding.mesh):
            eqns.append(eqn)
            continue
        free = PartitionSpec.UNCONSTRAINED
        spec = PartitionSpec(*(None if pinned else free for pinned in unsafe))
        sharding = NamedSharding(mesh.mesh, spec)
        padded = Var(eqn.outvars[0].aval)
        before = inlining.make_annotation(eqn.invars[0], sharding, eqn)
        pad = eqn.replace([*before.outvars, eqn.invars[1]], [padded])
        after = inlining.make_annotation(padded, sharding, eqn)
        eqns += [before, pad, after.replace(outvars=eqn.outvars)]
    return jaxpr.replace(eqns=eqns)


def _offer(
    jaxpr: Jaxpr,
    indices: list[int],
    uses: collections.Counter,
    shardings: Shardings,
    mesh: MeshInfo,
    rewriter: Rewriter,
    times: int,
) -> JaxprEqn | None:
    """Offers a region to `rewriter`, and returns the call that replaces it, if any."""
    eqns = [jaxpr.eqns[i] for i in indices]
    matmuls = [e for e in eqns if e.primitive.name == "dot_general"]
    inside = collections.Counter(a for e in eqns for a in variables(e.invars))
    outputs = [v for e in eqns for v in e.outvars if uses[v] > inside[v]]
    if not matmuls or not outputs:
        return None
    defined = {v for e in eqns for v in e.outvars}
    inputs = [v for v in inside if v not in defined]
    if any(v.aval.sharding.spec.unreduced for v in (*inputs, *outputs)):
        if any(e.primitive.name in ANNOTATIONS for e in eqns):
            rewriter.report_skipped(matmuls[0], "an operand or its result is unreduced")
        return None
    key, numbers = structure.describe_eqns(eqns, inputs)
    local = {v: shardings[v] for v in numbers}
    # Identical layers share one trace, so their named scopes go on the call instead.
    region = Region(list(map(_compat.drop_name_stack, eqns)), outputs, local, mesh)
    for v in region.fsdp_weights:
        rewriter.report_fsdp(next(e for e in eqns if v in variables(e.invars)), v)
    sources = [e for e in eqns if e.primitive.name in ("dot_general", *ANNOTATIONS)]
    key = key, *local.values(), *map(numbers.get, outputs)
    key += tuple(map(_compat.source_location, sources))
    run = functools.partial(_run_region, region)
    with matmuls[0].ctx.manager:
        offer = Offer(run, region.inputs, key, jaxpr, indices)
        call: Any = rewriter.rewrite_region(offer, times)
    if call is None:
        return None
    info = matmuls[0].source_info
    ctx = matmuls[0].ctx
    return call.replace(region.inputs, outputs, source_info=info, ctx=ctx)


def _run_region(region: Region, *arrays: Any) -> list[Any]:
    """Runs a region on arrays whose types may have `reduced` axes."""

    def retype(x: Any, sharding: NamedSharding) -> Any:
        differs = jax.typeof(x).sharding.spec.reduced != sharding.spec.reduced
        return jax.sharding.reshard(x, sharding) if differs else x

    pairs = zip(arrays, region.inputs, strict=True)
    ys = region.run(*(retype(x, _strip_reductions(v.aval.sharding)) for x, v in pairs))
    return [retype(y, v.aval.sharding) for y, v in zip(ys, region.outputs, strict=True)]


def _partition_eqn(
    eqn: JaxprEqn, shardings: Shardings, mesh: MeshInfo, rewriter: Rewriter, times: int
) -> JaxprEqn:
    """Partitions the bodies of an equation outside the regions, or reports it."""
    name = eqn.primitive.name
    if name == "dot_general" and (reason := _explain_skip(eqn, shardings, mesh)):
        rewriter.report_skipped(eqn, reason)
    if name not in _NESTING or not any(map(find_matmul, _compat.subjaxprs(eqn))):
        return eqn
    body = propagation.nested_body(eqn)
    if body is None:
        rewriter.report_skipped(eqn, NOT_INLINED)
        return eqn
    ins, outs = propagation.body_shardings(body, shardings, shardings)
    times = times * eqn.params.get("length", 1)
    changed = []

    def partition_body(parameter: str, jaxpr: Jaxpr) -> Jaxpr:
        if parameter == "cond_jaxpr":
            return jaxpr
        inferred = infer_shardings(jaxpr, ins, outs, mesh)
        gathers = {}
        result = partition(jaxpr, inferred, mesh, rewriter, gathers, times)
        changed.append(result is not jaxpr)
        return result.replace(outvars=jaxpr.outvars) if gathers else result

    mapped = inlining.map_bodies(eqn, partition_body)
    return mapped if any(changed) else eqn


def _explain_skip(matmul: JaxprEqn, shardings: Shardings, mesh: MeshInfo) -> str:
    """Returns why a matmul is not partitioned; "" if it is, or needs no collective."""
    contracted, batch = (dims[0] for dims in matmul.params["dimension_numbers"])
    empty = any(0 in a.aval.shape for a in matmul.invars)
    if empty or not contracted or regions.is_local(matmul, shardings, mesh):
        return ""
    if obstacle := primitives.find_obstacle(matmul):
        return obstacle
    if any(propagation.lookup(a, shardings) is None for a in matmul.invars):
        return UNKNOWN_SHARDING
    if matmul.outvars[0] not in shardings:
        return NO_SHARDING_RULE
    return "" if batch else OTHER_AXIS_TYPES  # attention is often under auto_axes
