"""Sharding propagation over a jaxpr without explicit collectives.

With explicit mesh axes, the types carry the shardings. With auto axes they are inferred
from constraints: forwards from known shardings, and backwards from preferred ones.
"""

import collections
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
from jax.sharding import AbstractMesh, NamedSharding, PartitionSpec

from jaxlab.overlap import _compat, sharding_rules, structure
from jaxlab.overlap._compat import Atom, Jaxpr, JaxprEqn, Literal

DimAxes = tuple[tuple[str, ...], ...]
"""A sharding: the mesh axes of each dimension, major first. No axis has size one."""
Shardings = dict[Atom, DimAxes]
PartialShardings = Mapping[Atom, DimAxes | None]
LINEAR = tuple("add add_any neg reduce_sum reshape squeeze sub transpose".split())
"""Primitives that commute with a psum."""


class MeshInfo(NamedTuple):
    """A mesh and its axis sizes."""

    mesh: jax.sharding.Mesh | AbstractMesh
    sizes: dict[str, int]
    explicit: bool
    """Whether its axes are explicit, so that array types carry shardings."""

    @property
    def free_axes(self) -> set[str]:
        """The axes that no enclosing `shard_map` has made manual."""
        return set(self.sizes) - set(self.mesh.manual_axes)


def count_free_devices(mesh: jax.sharding.Mesh | AbstractMesh) -> int:
    """Returns the number of devices along a mesh's automatic and explicit axes."""
    sizes = [n for axis, n in mesh.shape.items() if axis not in mesh.manual_axes]
    return math.prod(sizes)


def from_named_sharding(
    sharding: object, shape: Sequence[int], sizes: dict[str, int]
) -> DimAxes | None:
    """Converts a fully specified `NamedSharding` on this mesh; else returns None."""
    if not isinstance(sharding, NamedSharding):
        return None
    entries = list(structure.normalize_sharding(sharding, len(shape)).spec)
    if PartitionSpec.UNCONSTRAINED in entries or set(sharding.mesh.shape) - {*sizes}:
        return None
    dim_axes = tuple((x,) if isinstance(x, str) else x or () for x in entries)
    return drop_indivisible(dim_axes, shape, sizes)


def drop_indivisible(
    sharding: DimAxes, shape: Sequence[int], sizes: dict[str, int]
) -> DimAxes:
    """Replicates the dimensions that are not divisible by their mesh axes."""
    return tuple(
        axes if n % math.prod(sizes[a] for a in axes) == 0 else ()
        for axes, n in zip(sharding, shape, strict=True)
    )


def to_spec(sharding: DimAxes) -> PartitionSpec:
    """Converts a sharding to a `PartitionSpec`."""
    return PartitionSpec(*(axes or None for axes in sharding))


def replicated(atom: Atom) -> DimAxes:
    """Returns the fully replicated sharding."""
    return ((),) * len(atom.aval.shape)


def lookup(atom: Atom, shardings: PartialShardings) -> DimAxes | None:
    """Returns an atom's sharding, or None if unknown. Literals are replicated."""
    return replicated(atom) if isinstance(atom, Literal) else shardings.get(atom)


def requested_sharding(eqn: JaxprEqn, sizes: dict[str, int]) -> DimAxes | None:
    """Returns the sharding that a constraint or reshard requests; else None."""
    names = {"sharding_constraint": "sharding", "reshard": "dst_sharding"}
    if eqn.primitive.name not in names:
        return None
    sharding = eqn.params[names[eqn.primitive.name]]
    return from_named_sharding(sharding, eqn.outvars[0].aval.shape, sizes)


class Partitioning(NamedTuple):
    """The partitioning of one equation: its operands' and results' shardings."""

    ins: tuple[DimAxes, ...]
    outs: tuple[DimAxes, ...]
    unreduced: tuple[str, ...]
    """Mesh axes over which the results are partial and must still be reduced."""


def partition_eqn(
    eqn: JaxprEqn,
    rule: sharding_rules.ShardingRule,
    current: Sequence[DimAxes | None],
    preferred: DimAxes | None,
    sizes: dict[str, int],
) -> Partitioning:
    """Assigns mesh axes to an equation's dimension labels.

    Args:
        eqn: the equation.
        rule: its sharding rule.
        current: its operands' shardings; None where unknown.
        preferred: the preferred sharding of its first result.
        sizes: mesh axis sizes.
    """
    claims: dict[str, list[Any]] = {}
    operands = list(range(len(current)))
    if eqn.primitive.name == "dot_general":
        operands.reverse()  # at equal sizes, the weights in `x @ w` stay sharded
    for i in sorted(operands, key=lambda i: -eqn.invars[i].aval.size):
        for label, axes in zip(rule.ins[i], current[i] or (), strict=False):
            for axis in axes:
                claims.setdefault(axis, []).append(label)
    for axis in _find_gathered_contractions(eqn, rule, current):
        claims[axis] = []
    preferred_labels = {}
    for label, axes in zip(rule.outs[0], preferred or (), strict=False):
        preferred_labels |= dict.fromkeys(axes, label)
    for axis in preferred_labels:
        claims.setdefault(axis, [])
    capacity = sharding_rules.shard_limits(rule, eqn)
    assigned = {}
    for axis, claimants in claims.items():
        candidates = [label for label in claimants if label is not None]
        label = preferred_labels.get(axis)
        if candidates and label not in candidates:
            label = _pick_label(candidates, eqn.primitive.name == "dot_general")
        if label is None or capacity[label] % sizes[axis]:
            continue
        capacity[label] //= sizes[axis]
        assigned[label] = (*assigned.get(label, ()), axis)
    ins, outs = (
        tuple(tuple(assigned.get(x, ()) for x in dims) for dims in side)
        for side in (rule.ins, rule.outs)
    )
    output_labels = {x for dims in rule.outs for x in dims}
    unreduced = tuple(
        a for x, axes in assigned.items() if x not in output_labels for a in axes
    )
    return Partitioning(ins, outs, unreduced)


def _find_gathered_contractions(
    eqn: JaxprEqn, rule: sharding_rules.ShardingRule, current: Sequence[DimAxes | None]
) -> Iterator[str]:
    """Yields the mesh axes along which a matmul gathers a contracted dimension.

    If only one operand is sharded along it, XLA sends the smaller of that operand and
    the partial sums.
    """
    if eqn.primitive.name != "dot_general" or None in current:
        return
    for side in (0, 1):
        if eqn.invars[side].aval.size >= eqn.outvars[0].aval.size:
            continue
        other_axes = set().union(*current[1 - side] or ())
        for label, axes in zip(rule.ins[side], current[side] or (), strict=True):
            if label[0] == "sum":
                yield from (axis for axis in axes if axis not in other_axes)


def _pick_label(candidates: list[Any], is_matmul: bool) -> Any:
    """Picks one of the labels, largest operand first, that compete for a mesh axis.

    The operands that lose are gathered, so the largest wins, as in XLA. In a matmul,
    free dimensions win over contracted ones, which would leave a partial sum.
    """

    def priority(label: Any) -> tuple[int, bool]:
        summed = is_matmul and label[0] == "sum"
        return candidates.count(label), not summed

    return max(candidates, key=priority)  # the first of equals


def is_partitionable(eqn: JaxprEqn, shardings: Shardings) -> bool:
    """Returns whether an equation has a rule that admits its operands' shardings."""
    rule = sharding_rules.rule_for(eqn)
    if rule is None or eqn.effects:
        return False
    pairs = zip(rule.ins, eqn.invars, strict=True)
    return not any(
        label is None and axes
        for dims, atom in pairs
        if not isinstance(atom, Literal)
        for label, axes in zip(dims, shardings[atom], strict=True)
    )


def scatter_sharding(
    sharding: DimAxes, unreduced: Sequence[str], preferred: DimAxes | None
) -> DimAxes:
    """Returns the sharding closest to `preferred` that a reduce-scatter can give."""
    free = {*unreduced}.difference(*sharding)
    return tuple(
        target
        if target[: len(axes)] == axes and {*target[len(axes) :]} <= free
        else axes
        for axes, target in zip(sharding, preferred or sharding, strict=True)
    )


class Body(NamedTuple):
    """A nested jaxpr, and the outer atoms that correspond to its inputs and outputs."""

    jaxpr: Jaxpr
    inputs: list[tuple[Atom, bool]]
    """(outer atom, whether it has scan's extra leading axis) for each input."""
    outputs: list[tuple[Atom, bool]]


def nested_body(eqn: JaxprEqn) -> Body | None:
    """Returns the body of a scan, remat, cond or while; None for other equations."""
    name = eqn.primitive.name
    p = eqn.params
    if name in ("scan", "checkpoint", "remat2"):
        body = p["jaxpr"]
        operands = eqn.invars
    elif name == "cond":
        body = p["branches"][0]
        operands = eqn.invars[1:]
    elif name == "while":
        body = p["body_jaxpr"]
        operands = eqn.invars[p["cond_nconsts"] :]
    else:
        return None
    jaxpr = _compat.open_jaxpr(body)[0]
    return Body(
        jaxpr, _stacked(operands, jaxpr.invars), _stacked(eqn.outvars, jaxpr.outvars)
    )


def _stacked(
    outside: Sequence[Atom], inside: Sequence[Atom]
) -> list[tuple[Atom, bool]]:
    pairs = zip(outside, inside, strict=True)
    return [(a, len(a.aval.shape) > len(v.aval.shape)) for a, v in pairs]


def propagate(
    jaxpr: Jaxpr,
    ins: Sequence[DimAxes | None],
    outs: Sequence[DimAxes | None],
    sizes: dict[str, int],
) -> Shardings:
    """Infers the shardings of a jaxpr's variables. None in `ins` or `outs` is free."""
    state = _Propagation(jaxpr, ins, outs, sizes)
    for v in jaxpr.invars:
        if v in state.preferences:
            state.assign(v, state.preferences[v])
    for eqn in jaxpr.eqns:
        state.visit(eqn)
    shardings = state.shardings
    return {v: sharding for v, sharding in shardings.items() if sharding is not None}


class _Propagation:
    """The shardings known so far, in a forward pass over a jaxpr's equations."""

    def __init__(
        self,
        jaxpr: Jaxpr,
        ins: Sequence[DimAxes | None],
        outs: Sequence[DimAxes | None],
        sizes: dict[str, int],
    ):
        self.preferences = _preferred_shardings(jaxpr, outs, sizes)
        self.sizes = sizes
        self.outputs: dict[Atom, DimAxes | None] = {
            v: sharding
            for v, sharding in zip(jaxpr.outvars, outs, strict=True)
            if not isinstance(v, Literal)
        }
        self.producer: dict[Atom, JaxprEqn] = {}
        self.adjacent: dict[Atom, list[JaxprEqn]] = collections.defaultdict(list)
        """A variable's producer and consumers."""
        for eqn in jaxpr.eqns:
            self.producer.update(dict.fromkeys(eqn.outvars, eqn))
            for v in _compat.variables((*eqn.invars, *eqn.outvars)):
                self.adjacent[v].append(eqn)
        self.shardings: dict[Atom, DimAxes | None] = dict(
            zip(jaxpr.invars, ins, strict=True)
        )
        self.unreduced: dict[Atom, tuple[str, ...]] = {}
        """The mesh axes over which a variable is a partial sum."""

    def assign(self, atom: Atom, sharding: DimAxes | None) -> None:
        """Assigns a sharding if none is known, and propagates it to the producer."""
        if isinstance(atom, Literal) or self.shardings.get(atom) is not None:
            return
        sharding = sharding or replicated(atom)
        sharding = drop_indivisible(sharding, atom.aval.shape, self.sizes)
        self.shardings[atom] = sharding
        eqn = self.producer.get(atom)
        if eqn is None:
            return
        rule = sharding_rules.rule_for(eqn)
        if rule is None:
            return
        current = self._lookup_operands(eqn)
        # A matmul's result determines one operand only if the other is known.
        if eqn.primitive.name != "dot_general" or current.count(None) == 1:
            plan = partition_eqn(eqn, rule, current, sharding, self.sizes)
            self._assign_operands(eqn, plan)

    def visit(self, eqn: JaxprEqn) -> None:
        """Infers the shardings of an equation's results, and of unknown operands."""
        if annotation := requested_sharding(eqn, self.sizes):
            self._visit_annotation(eqn, annotation)
        elif rule := sharding_rules.rule_for(eqn):
            self._visit_rule(eqn, rule)
        elif body := nested_body(eqn):
            self._visit_body(body)
        else:
            self._visit_unknown_op(eqn)

    def _visit_body(self, body: Body) -> None:
        ins, outs = body_shardings(body, self.shardings, self.preferences)
        inner = propagate(body.jaxpr, ins, outs, self.sizes)
        sides = (body.inputs, body.jaxpr.invars), (body.outputs, body.jaxpr.outvars)
        for pairs, variables in sides:
            for (atom, stacked), v in zip(pairs, variables, strict=True):
                sharding = lookup(v, inner)
                if sharding is not None:
                    self.assign(atom, ((), *sharding) if stacked else sharding)

    def _visit_unknown_op(self, eqn: JaxprEqn) -> None:
        """Gives each result its preferred sharding, or a same-shaped operand's."""
        for v in eqn.outvars:
            like = [a for a in eqn.invars if a.aval.shape == v.aval.shape]
            inherited = lookup(like[0], self.shardings) if like else None
            sharding = self.preferences.get(v) or inherited
            if sharding is not None:
                self.assign(v, sharding)

    def _visit_annotation(self, eqn: JaxprEqn, annotation: DimAxes) -> None:
        operand = eqn.invars[0]
        result = eqn.outvars[0]
        self.assign(operand, lookup(operand, self.preferences) or annotation)
        # Do not all-reduce a partial sum if its consumers need only a shard. An output
        # must have the sharding that was requested.
        scatter_axes = ()
        if result not in self.outputs:
            scatter_axes = self._find_unreduced_axes(eqn)
        preferred = self.preferences.get(result)
        self.shardings[result] = scatter_sharding(annotation, scatter_axes, preferred)

    def _visit_rule(self, eqn: JaxprEqn, rule: sharding_rules.ShardingRule) -> None:
        result = eqn.outvars[0]
        current = self._lookup_operands(eqn)
        preferred = self.preferences.get(result)
        if contested := _find_contested_axes(eqn, rule, current):
            target = self._find_neighbor_sharding(result, contested)
        else:
            target = _supported_sharding(eqn, rule, current, preferred)
        if target is None:
            return  # a consumer may determine the sharding later
        plan = partition_eqn(eqn, rule, current, target, self.sizes)
        self._assign_operands(eqn, plan)
        self.shardings[result] = scatter_sharding(
            plan.outs[0], plan.unreduced, preferred
        )
        self.shardings.update(zip(eqn.outvars[1:], plan.outs[1:], strict=False))
        unreduced = plan.unreduced
        if not unreduced and eqn.primitive.name in LINEAR:
            unreduced = self._find_unreduced_axes(eqn)
        self.unreduced[result] = unreduced

    def _find_neighbor_sharding(self, result: Atom, axes: set[str]) -> DimAxes:
        """Returns a sharding of `result` over `axes`, copied from a nearby variable.

        The search is breadth-first, over the variables that share dimensions with
        `result`, and never crosses a matmul. The first variable that is sharded over
        any of `axes` decides. If there is none, the result is replicated.

        This follows XLA, which propagates through all other operations before it
        crosses a matmul. For example, the cotangent of an MLP's hidden layer is sharded
        like the activation that it is multiplied by. Following the next matmul's
        preference would gather the weights instead.
        """
        rank = len(result.aval.shape)
        # Each variable comes with the dimension of `result` that each of its own is.
        queue = collections.deque([(result, tuple(range(rank)))])
        seen = {result}
        while queue:
            v, dims = queue.popleft()
            known = self.shardings.get(v) or self.outputs.get(v)
            requests = [requested_sharding(e, self.sizes) for e in self.adjacent[v]]
            for sharding in filter(None, (known, *requests)):
                by_dim = dict(zip(dims, sharding, strict=True))
                matched = [by_dim.get(d, ()) for d in range(rank)]
                if axes.intersection(itertools.chain(*matched)):
                    return tuple(tuple(a for a in x if a in axes) for x in matched)
            if known is not None:
                continue
            for eqn in self.adjacent[v]:
                for neighbor, neighbor_dims in _follow_dims(eqn, v, dims):
                    if neighbor not in seen:
                        seen.add(neighbor)
                        queue.append((neighbor, neighbor_dims))
        return replicated(result)

    def _find_unreduced_axes(self, eqn: JaxprEqn) -> tuple[str, ...]:
        """Returns the longest tuple of axes over which an operand is a partial sum."""
        sums = (self.unreduced.get(a, ()) for a in _compat.variables(eqn.invars))
        return max(sums, key=len, default=())

    def _lookup_operands(self, eqn: JaxprEqn) -> list[DimAxes | None]:
        return [lookup(operand, self.shardings) for operand in eqn.invars]

    def _assign_operands(self, eqn: JaxprEqn, plan: Partitioning) -> None:
        for operand, needed in zip(eqn.invars, plan.ins, strict=True):
            self.assign(operand, needed)


def _find_contested_axes(
    eqn: JaxprEqn, rule: sharding_rules.ShardingRule, current: Sequence[DimAxes | None]
) -> set[str]:
    """Returns the mesh axes that shard both the rows and the columns of a matmul."""
    if eqn.primitive.name != "dot_general" or None in current:
        return set()
    sides = []
    for labels, sharding in zip(rule.ins, current, strict=True):
        pairs = zip(labels, sharding or (), strict=True)
        free = [axes for label, axes in pairs if label[0] not in ("sum", "batch")]
        sides.append(set().union(*free))
    return sides[0] & sides[1]


def _follow_dims(
    eqn: JaxprEqn, source: Atom, dims: sharding_rules.Labels
) -> Iterator[tuple[Atom, sharding_rules.Labels]]:
    """Yields the operands and results of `eqn` that share a dimension with `source`.

    `dims` has a name for each dimension of `source`. Each variable is yielded with the
    names of its own dimensions, which are None where not shared. Nothing is yielded for
    a matmul, or for an equation without a sharding rule.
    """
    rule = sharding_rules.rule_for(eqn)
    if rule is None or eqn.primitive.name == "dot_general":
        return
    atoms = [*eqn.invars, *eqn.outvars]
    pairs = list(zip(atoms, (*rule.ins, *rule.outs), strict=True))
    source_labels = next(labels for atom, labels in pairs if atom is source)
    names = dict(zip(source_labels, dims, strict=True)) | {None: None}
    for atom, labels in pairs:
        renamed = tuple(map(names.get, labels))
        if not isinstance(atom, Literal) and any(d is not None for d in renamed):
            yield atom, renamed


def _supported_sharding(
    eqn: JaxprEqn,
    rule: sharding_rules.ShardingRule,
    current: Sequence[DimAxes | None],
    preferred: DimAxes | None,
) -> DimAxes | None:
    """Restricts a result's preferred sharding to what its operands support.

    Returns None if the operands are unknown and nothing constrains them. A matmul's
    weights may be sharded differently from its activations.
    """
    preferred = preferred or replicated(eqn.outvars[0])
    operand_axes: set[str] = set()
    for sharding in current:
        operand_axes.update(*sharding or ())
    if None not in current:
        return _restrict_axes(rule, preferred, operand_axes, free_labels=[])
    if eqn.primitive.name == "dot_general":
        return _supported_matmul_sharding(rule, current, preferred, operand_axes)
    if operand_axes or any(preferred):
        return preferred
    return None


def _supported_matmul_sharding(
    rule: sharding_rules.ShardingRule,
    current: Sequence[DimAxes | None],
    preferred: DimAxes,
    operand_axes: set[str],
) -> DimAxes | None:
    """Returns `_supported_sharding` for a matmul with an unknown operand."""
    free_labels: list[Any] = []  # of the unknown operands, which can take any axis
    sharded_labels: list[Any] = []  # of the known operand
    for labels, sharding in zip(rule.ins, current, strict=True):
        if sharding is None:
            free_labels += labels
        else:
            sharded_labels += _sharded_labels(labels, sharding)
    result_labels = rule.outs[0]
    requested_labels = _sharded_labels(result_labels, preferred)
    if any(label in free_labels for label in requested_labels):
        return _restrict_axes(rule, preferred, operand_axes, free_labels)

    unused_axes: list[str] = []
    for axes in preferred:
        unused_axes += [axis for axis in axes if axis not in operand_axes]
    if unused_axes and current.count(None) == 1:
        # If rows are gathered here and resharded later, shard the columns in between.
        result: list[tuple[str, ...]] = [()] * len(result_labels)
        for dim, label in enumerate(result_labels):
            if label in free_labels:
                result[dim] = tuple(unused_axes)
                break
        return tuple(result)
    if any(label in free_labels for label in sharded_labels):
        # A sharded dimension that both operands have constrains the unknown one.
        return _restrict_axes(rule, preferred, operand_axes, free_labels)
    return None


def _sharded_labels(labels: Sequence[Any], sharding: DimAxes) -> list[Any]:
    return [label for label, axes in zip(labels, sharding, strict=True) if axes]


def _restrict_axes(
    rule: sharding_rules.ShardingRule,
    sharding: DimAxes,
    allowed: set[str],
    free_labels: list[Any],
) -> DimAxes:
    """Removes the mesh axes that are not `allowed` from the sharding of a result.

    A dimension whose label in `rule` is among `free_labels` keeps all its axes.
    """
    restricted = []
    for label, axes in zip(rule.outs[0], sharding, strict=True):
        if label not in free_labels:
            axes = [axis for axis in axes if axis in allowed]
        restricted.append(tuple(axes))
    return tuple(restricted)


def body_shardings(
    body: Body, ins: PartialShardings, outs: PartialShardings
) -> tuple[list[DimAxes | None], list[DimAxes | None]]:
    """Maps outer shardings to those of a body's inputs and outputs."""

    def to_inner(
        side: list[tuple[Atom, bool]], shardings: PartialShardings
    ) -> list[DimAxes | None]:
        outer = [(lookup(atom, shardings), stacked) for atom, stacked in side]
        return [
            sharding[1:] if stacked and sharding else sharding
            for sharding, stacked in outer
        ]

    return to_inner(body.inputs, ins), to_inner(body.outputs, outs)


def _preferred_shardings(
    jaxpr: Jaxpr, outs: Sequence[DimAxes | None], sizes: dict[str, int]
) -> Shardings:
    """Backward pass: returns the most sharded form that any consumer prefers."""
    preferences: Shardings = {}

    def propose(atom: Atom, sharding: DimAxes | None) -> None:
        if isinstance(atom, Literal) or sharding is None:
            return
        if sum(map(len, sharding)) > sum(map(len, preferences.get(atom, ()))):
            preferences[atom] = drop_indivisible(sharding, atom.aval.shape, sizes)

    for v, sharding in zip(jaxpr.outvars, outs, strict=True):
        propose(v, sharding)
    for eqn in jaxpr.eqns:  # a sum or dropout inherits its operand's constraint
        if annotation := requested_sharding(eqn, sizes):
            propose(eqn.outvars[0], annotation)
        elif eqn.primitive.name in ("add", "add_any", "sub", "div", "select_n"):
            for atom in eqn.invars:
                propose(eqn.outvars[0], lookup(atom, preferences))
    for eqn in reversed(jaxpr.eqns):
        preferred = preferences.get(eqn.outvars[0]) if eqn.outvars else None
        rule = sharding_rules.rule_for(eqn)
        if annotation := requested_sharding(eqn, sizes):
            propose(eqn.invars[0], annotation)
        elif rule and preferred:
            plan = partition_eqn(eqn, rule, [None] * len(eqn.invars), preferred, sizes)
            for atom, sharding in zip(eqn.invars, plan.ins, strict=True):
                propose(atom, sharding)
    return preferences
