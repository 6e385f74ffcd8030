"""Replaces the collectives that XLA would insert next to matmuls with explicit ones.

Each region (see `regions`) is rewritten as a `jax.shard_map`, in which each
collective is an equation next to its matmul. Other equations are unchanged.
In a `shard_map` over only some mesh axes, XLA still partitions along the others, so its
body is treated likewise, and its regions are nested `shard_map`s over those axes.
"""

import collections
import functools
from collections.abc import Hashable, Iterator, Sequence
from typing import Any

import jax
from jax.core import Tracer
from jax.sharding import AxisType, NamedSharding, PartitionSpec

from jaxlab.overlap import _compat, inlining, interpreter, primitives, structure
from jaxlab.overlap._compat import Atom, Jaxpr, JaxprEqn, Var, variables
from jaxlab.overlap.interpreter import Context
from jaxlab.overlap.policy import FSDP_GATHER, OVERLAPPED_FORMS, Site, make_site
from jaxlab.overlap.rewriting.matching import GATHERS, SUMS
from jaxlab.overlap.spmd import propagation, regions
from jaxlab.overlap.spmd.local_eval import ANNOTATIONS, Region, weight_side
from jaxlab.overlap.spmd.propagation import DimAxes, MeshInfo, Shardings

UNKNOWN_SHARDING = (
    "its operands' shardings are unknown under jit: call overlap(jax.jit(f)) outside "
    "any jit, or annotate the weights with jax.lax.with_sharding_constraint"
)
NO_SHARDING_RULE = "its operands' shardings do not propagate to its result"
OTHER_AXIS_TYPES = (
    "its arrays are offloaded, or under auto_axes or explicit_axes: "
    "apply overlap inside those, or move the matmul out"
)
NOT_INLINED = "it has layouts or mutable arrays: apply overlap inside the jit"


def find_meshes(jaxpr: Jaxpr, shardings: Sequence[NamedSharding | None]) -> list[Any]:
    """Returns the distinct meshes in a jaxpr's types, annotations or `shardings`."""
    current = jax.sharding.get_abstract_mesh()
    if current.manual_axes:  # a `shard_map` admits no other mesh
        return [current]
    from_types = []
    for v in (*jaxpr.constvars, *jaxpr.invars):
        if hasattr(v.aval, "sharding"):
            from_types.append(v.aval.sharding.mesh)
    from_shardings = [annotation.mesh for annotation in _find_annotations(jaxpr)]
    from_shardings += [sharding.mesh for sharding in shardings if sharding is not None]
    mapped = [e.params["mesh"] for e in iter_global_eqns(jaxpr) if _is_partly_manual(e)]
    # Types determine an explicit mesh, and shardings an automatic one. The first of
    # these sources that has a mesh of several devices decides.
    sources = (
        [mesh for mesh in from_types if _is_explicit(mesh)],
        [mesh for mesh in from_shardings if not _is_explicit(mesh)],
        from_shardings,
        [*from_types, *mapped, current],
    )
    for meshes in sources:
        distinct = _deduplicate_meshes(meshes)
        if distinct:
            return distinct
    return []


def _deduplicate_meshes(meshes: list[Any]) -> list[Any]:
    """Returns one mesh of each shape with several devices, concrete if possible."""
    concrete = [mesh for mesh in meshes if isinstance(mesh, jax.sharding.Mesh)]
    by_shape: dict[Any, Any] = {}
    for mesh in concrete + meshes:
        if not mesh.empty and mesh.size > 1:
            by_shape.setdefault(mesh.shape_tuple, mesh)
    return list(by_shape.values())


def describe_mesh(mesh: Any) -> MeshInfo:
    """Returns a mesh with what partitioning needs to know of it."""
    explicit = _is_explicit(mesh)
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
        if _compat.get_name(eqn) in _NESTING and not inlining.is_ring(eqn):
            for body in _compat.subjaxprs(eqn):
                yield from iter_global_eqns(body)


_NESTING = frozenset({*inlining.CALLS, *inlining.CONTROL_FLOW})


def find_matmul(jaxpr: Jaxpr) -> JaxprEqn | None:
    """Returns the first matmul whose collectives XLA would insert, if any."""
    for eqn in iter_global_eqns(jaxpr):
        if eqn.primitive.name == "dot_general":
            return eqn
        if _is_partly_manual(eqn) and (inner := find_matmul(_get_body(eqn))):
            return inner
    return None


def _is_partly_manual(eqn: JaxprEqn) -> bool:
    """Returns whether an equation is a `shard_map` whose body XLA still partitions."""
    if eqn.primitive.name != "shard_map":
        return False
    return propagation.count_free_devices(_get_body_mesh(eqn)) > 1


def _get_body(shard_map: JaxprEqn) -> Jaxpr:
    return _compat.open_jaxpr(shard_map.params["jaxpr"])[0]


def _get_body_mesh(shard_map: JaxprEqn) -> Any:
    manual = dict.fromkeys(shard_map.params["newly_manual_axes"], AxisType.Manual)
    return shard_map.params["mesh"].abstract_mesh.update_axis_types(manual)


def find_mesh_obstacle(mesh: Any) -> str:
    """Returns why no matmul on a mesh can be partitioned, or "" if they can."""
    if _is_explicit(mesh) and any(mesh.shape[axis] > 1 for axis in mesh.auto_axes):
        return "its mesh mixes explicit and automatic axes: use one type for all"
    return ""


def infer_shardings(
    jaxpr: Jaxpr,
    ins: Sequence[DimAxes | None],
    outs: Sequence[DimAxes | None],
    mesh: MeshInfo,
) -> Shardings:
    """Returns the variables' shardings, from their types or by propagation."""
    if not mesh.explicit:
        return propagation.propagate(jaxpr, ins, outs, mesh.sizes)
    if find_mesh_obstacle(mesh.mesh):  # the types omit the automatic axes
        return {}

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
    context: Context,
    gathers: regions.Gathers,
) -> Jaxpr:
    """Returns a jaxpr in which each region that gets a ring is replaced.

    Args:
        jaxpr: a jaxpr with its calls inlined. It is returned if nothing is replaced.
        shardings: the shardings of the jaxpr's variables.
        mesh: the mesh of those shardings.
        context: the settings and the shared state of the rewrite.
        gathers: the inputs of the jaxpr that are all-gathered copies of other inputs.
            This map is updated in place. If one of the jaxpr's outputs is gathered
            anyway, its copy is added to the map, and to the end of the result's
            outputs.
    """
    given = dict(gathers)
    shared = regions.share_gathers(jaxpr, shardings, mesh, gathers)
    added = {copy: key for key, copy in gathers.items() if key not in given}
    outputs = set(variables(jaxpr.outvars))
    output_copies = [copy for copy, (source, _) in added.items() if source in outputs]
    uses = collections.Counter(variables(jaxpr.outvars) + output_copies)
    for eqn in shared.eqns:
        uses.update(variables(eqn.invars))
    weight_prep = regions.find_weight_prep(shared, shardings)
    for i in sorted(weight_prep):
        _report_if_gathered(shared.eqns[i], shardings, context)

    eqns: list[JaxprEqn] = []
    # An added gather that gets no ring is removed, so that XLA chooses again. This maps
    # its result to its operand.
    dropped: dict[Any, Atom] = {}
    changed = bool(given)
    groups = regions.group_regions(shared, shardings, mesh, excluded=weight_prep)
    for is_region, indices in groups:
        if is_region:
            call = _rewrite_region(shared, indices, uses, shardings, mesh, context)
            if call is not None:
                eqns.append(call.replace(_compat.substitute(call.invars, dropped)))
                changed = True
                continue
        for i in indices:
            eqn = shared.eqns[i]
            # With explicit axes, the matmul's types depend on the gather.
            if not mesh.explicit and eqn.outvars and eqn.outvars[0] in added:
                dropped[eqn.outvars[0]] = eqn.invars[0]
                continue
            if not is_region:
                eqn = _partition_eqn(eqn, shardings, mesh, context)
                changed |= eqn is not shared.eqns[i]
            eqns.append(eqn.replace(_compat.substitute(eqn.invars, dropped)))

    gathers.clear()
    gathers.update(given)
    if not changed:
        return jaxpr
    kept = [copy for copy in output_copies if copy not in dropped]
    for copy in kept:
        gathers[added[copy]] = copy
    return _compat.with_eqns(jaxpr, eqns, outvars=[*jaxpr.outvars, *kept])


def _report_if_gathered(eqn: JaxprEqn, shardings: Shardings, context: Context) -> None:
    """Reports an equation that prepares weights, if it all-gathers them."""
    weights = eqn.invars[0]
    before = propagation.lookup(weights, shardings)
    after = shardings[eqn.outvars[0]]
    if regions.find_lost_axes(before, after):
        context.record(_describe_fsdp(eqn, weights))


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


def _rewrite_region(
    jaxpr: Jaxpr,
    indices: list[int],
    uses: collections.Counter,
    shardings: Shardings,
    mesh: MeshInfo,
    context: Context,
) -> JaxprEqn | None:
    """Returns the call with rings that replaces a region, if it gets any."""
    eqns = [jaxpr.eqns[i] for i in indices]
    matmuls = [eqn for eqn in eqns if eqn.primitive.name == "dot_general"]
    inputs, outputs = _find_boundary(eqns, uses)
    if not matmuls or not outputs:
        return None
    matmul = matmuls[0]
    if any(v.aval.sharding.spec.unreduced for v in inputs + outputs):
        if any(eqn.primitive.name in ANNOTATIONS for eqn in eqns):
            context.record(
                make_site(
                    matmul, "skipped", reason="an operand or its result is unreduced"
                )
            )
        return None

    description, numbers = structure.describe_eqns(eqns, inputs)
    region_shardings = {v: shardings[v] for v in numbers}
    # Identical layers share one trace, so their named scopes go on the call instead.
    unscoped = [_compat.drop_name_stack(eqn) for eqn in eqns]
    region = Region(unscoped, inputs, outputs, region_shardings, mesh)
    for weights in region.fsdp_weights:
        consumer = next(eqn for eqn in eqns if weights in variables(eqn.invars))
        context.record(_describe_fsdp(consumer, weights))

    key: list[Hashable] = [description]
    key += region_shardings.values()
    key += map(numbers.get, outputs)
    for eqn in eqns:
        # A shared trace also shares its sites, which name these lines.
        if eqn.primitive.name == "dot_general" or eqn.primitive.name in ANNOTATIONS:
            key.append(_compat.source_location(eqn))
    if tuple(key) not in context.traces:
        with matmul.ctx.manager:
            context.traces[tuple(key)] = _trace_region(region, context)
    call, sites = context.traces[tuple(key)]
    for site in sites:
        context.record(site._replace(times=context.times))
    if call is None:
        return None
    return call.replace(
        invars=region.inputs,
        outvars=outputs,
        source_info=matmul.source_info,
        ctx=matmul.ctx,
    )


def _trace_region(
    region: Region, context: Context
) -> tuple[JaxprEqn | None, list[Site]]:
    """Returns the call of a region with rings (None without any), and its sites."""
    sites: list[Site] = []
    context = context._replace(record=sites.append)
    avals = [_compat.abstract_arg(v.aval) for v in region.inputs]
    explicit, consts = _compat.trace(functools.partial(_run_region, region), avals)
    closed = jax.make_jaxpr(
        lambda *xs: interpreter.evaluate(explicit, (), [*consts, *xs], context)
    )(*avals)
    if not any(site.form in OVERLAPPED_FORMS for site in sites):
        return None, sites
    return _compat.make_jit_eqn(*_compat.open_jaxpr(closed), "region"), sites


def _describe_fsdp(eqn: JaxprEqn, weights: Atom) -> Site:
    what = f"all-gather to {weights.aval.str_short(short_dtypes=True)}"
    return Site(what, _compat.source_location(eqn), "plain", reason=FSDP_GATHER)


def _find_boundary(
    eqns: list[JaxprEqn], uses: collections.Counter
) -> tuple[list[Var], list[Var]]:
    """Returns a region's inputs and outputs; `uses` counts those in its whole jaxpr."""
    uses_inside: collections.Counter[Var] = collections.Counter()
    results: list[Var] = []
    for eqn in eqns:
        uses_inside.update(variables(eqn.invars))
        results += eqn.outvars
    defined = set(results)
    inputs = [v for v in uses_inside if v not in defined]
    outputs = [v for v in results if uses[v] > uses_inside[v]]
    return inputs, outputs


def _run_region(region: Region, *arrays: Any) -> list[Any]:
    """Runs a region on arrays whose types may name `reduced` or size-one axes."""

    def retype(x: Any, sharding: NamedSharding) -> Any:
        differs = jax.typeof(x).sharding.spec != sharding.spec
        return jax.sharding.reshard(x, sharding) if differs else x

    inputs = []
    for x, v in zip(arrays, region.inputs, strict=True):
        sharding = _strip_reductions(v.aval.sharding)
        inputs.append(retype(x, structure.normalize_sharding(sharding, v.aval.ndim)))
    ys = region.run(*inputs)
    outputs = []
    for y, v in zip(ys, region.outputs, strict=True):
        # A region does not track variance over the axes of an enclosing `shard_map`.
        varying = jax.typeof(y).manual_axis_type.varying
        if missing := v.aval.manual_axis_type.varying - varying:
            y = jax.lax.pcast(y, tuple(missing), to="varying")
        outputs.append(retype(y, v.aval.sharding))
    return outputs


def _partition_eqn(
    eqn: JaxprEqn, shardings: Shardings, mesh: MeshInfo, context: Context
) -> JaxprEqn:
    """Partitions the bodies of an equation outside the regions, or reports it."""
    name = _compat.get_name(eqn)
    if name == "dot_general" and (reason := _explain_skip(eqn, shardings, mesh)):
        context.record(make_site(eqn, "skipped", reason=reason))
    if _is_partly_manual(eqn) and find_matmul(_get_body(eqn)):
        return _partition_shard_map(eqn, shardings, mesh, context)
    if name not in _NESTING or inlining.is_ring(eqn):
        return eqn
    if not any(map(find_matmul, _compat.subjaxprs(eqn))):
        return eqn
    body = propagation.nested_body(eqn)
    if body is None:
        context.record(make_site(eqn, "skipped", reason=NOT_INLINED))
        return eqn
    ins, outs = propagation.body_shardings(body, shardings, shardings)
    context = context._replace(times=context.times * eqn.params.get("length", 1))
    changed = []

    def partition_body(parameter: str, jaxpr: Jaxpr) -> Jaxpr:
        if parameter == "cond_jaxpr":
            return jaxpr
        inferred = infer_shardings(jaxpr, ins, outs, mesh)
        gathers = {}
        result = partition(jaxpr, inferred, mesh, context, gathers)
        changed.append(result is not jaxpr)
        return result.replace(outvars=jaxpr.outvars) if gathers else result

    mapped = inlining.map_bodies(eqn, partition_body)
    return mapped if any(changed) else eqn


def _partition_shard_map(
    eqn: JaxprEqn, shardings: Shardings, mesh: MeshInfo, context: Context
) -> JaxprEqn:
    """Partitions the body of a `shard_map` along the axes that it leaves to XLA."""
    inner_mesh = describe_mesh(_get_body_mesh(eqn))
    body = inlining.inline_all(_get_body(eqn))
    if reason := find_mesh_obstacle(inner_mesh.mesh):
        context.record(make_site(find_matmul(body) or eqn, "skipped", reason=reason))
        return eqn

    def to_inner(atom: Atom) -> DimAxes | None:
        outer = propagation.lookup(atom, shardings)
        if outer is None or mesh.explicit:  # explicit types omit the automatic axes
            return None
        free = inner_mesh.free_axes
        return tuple(tuple(a for a in axes if a in free) for axes in outer)

    ins = [to_inner(atom) for atom in eqn.invars]
    inferred = infer_shardings(body, ins, [None] * len(body.outvars), inner_mesh)
    context = adapt_to_manual_code(context, body)
    report_guessed_weights(body, ins, inferred, inner_mesh, context)
    result = partition(body, inferred, inner_mesh, context, {})
    if result is body:
        return eqn
    result = result.replace(outvars=body.outvars)
    if not inner_mesh.explicit:
        result = constrain_pads(result, inner_mesh)
    return inlining.map_bodies(eqn, lambda name, original: result)


def adapt_to_manual_code(context: Context, jaxpr: Jaxpr) -> Context:
    """Lets unknown shardings go unreported if a jaxpr has manual tensor parallelism.

    Such code has no reason to annotate the shardings along its remaining axes.
    """

    def record(site: Site) -> None:
        if site.reason != UNKNOWN_SHARDING:
            context.record(site)

    partial_sums = set()
    for eqn in iter_global_eqns(jaxpr):
        name = eqn.primitive.name
        if name == "dot_general":
            partial_sums.update(eqn.outvars)
        sums_matmul = name in SUMS and partial_sums.intersection(variables(eqn.invars))
        if sums_matmul or name in GATHERS or inlining.is_ring(eqn):
            return context._replace(record=record)
    return context


def report_guessed_weights(
    jaxpr: Jaxpr,
    ins: Sequence[DimAxes | None],
    shardings: Shardings,
    mesh: MeshInfo,
    context: Context,
) -> None:
    """Reports matmuls that need no collective only if their weights are replicated.

    Propagation assumes that an input is replicated if its entry in `ins` is None and no
    annotation gives its sharding. That guess is doubtful for the weights of a matmul
    whose operands then leave a mesh axis unused. Such a matmul is reported as
    skipped.
    """
    if mesh.explicit:
        return
    guessed = {v for v, known in zip(jaxpr.invars, ins, strict=True) if known is None}
    for eqn in jaxpr.eqns:
        if eqn.primitive.name in ANNOTATIONS:
            guessed.difference_update(variables(eqn.invars))
    parallel_axes = {axis for axis in mesh.free_axes if mesh.sizes[axis] > 1}
    for eqn in jaxpr.eqns:
        name = eqn.primitive.name
        operands = variables(eqn.invars)
        if guessed.isdisjoint(operands):
            continue
        if name in regions.DATA_MOVEMENT and name not in ANNOTATIONS:
            guessed.update(eqn.outvars)
        elif name == "dot_general" and regions.is_local(eqn, shardings, mesh):
            weights = variables([eqn.invars[weight_side(eqn)]])
            used = {a for v in operands for axes in shardings[v] for a in axes}
            if guessed.intersection(weights) and parallel_axes - used:
                context.record(make_site(eqn, "skipped", reason=UNKNOWN_SHARDING))
        elif body := propagation.nested_body(eqn):
            known = {v: s for v, s in shardings.items() if v not in guessed}
            inner_ins, _ = propagation.body_shardings(body, known, shardings)
            layouts = propagation.body_shardings(body, shardings, shardings)
            inferred = infer_shardings(body.jaxpr, *layouts, mesh)
            report_guessed_weights(body.jaxpr, inner_ins, inferred, mesh, context)


def _explain_skip(matmul: JaxprEqn, shardings: Shardings, mesh: MeshInfo) -> str:
    """Returns why a matmul is not partitioned; "" if it is, or needs no collective."""
    contracted, batch = (dims[0] for dims in matmul.params["dimension_numbers"])
    empty = any(0 in a.aval.shape for a in matmul.invars)
    if empty or not contracted or regions.is_local(matmul, shardings, mesh):
        return ""
    if obstacle := find_mesh_obstacle(mesh.mesh) or primitives.find_obstacle(matmul):
        return obstacle
    if any(propagation.lookup(a, shardings) is None for a in matmul.invars):
        return UNKNOWN_SHARDING
    if matmul.outvars[0] not in shardings:
        return NO_SHARDING_RULE
    return "" if batch else OTHER_AXIS_TYPES  # attention is often under auto_axes
