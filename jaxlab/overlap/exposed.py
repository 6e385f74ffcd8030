"""Lists the collectives of a compiled program that are not part of a ring's overlap.

The rewrite sees only the collectives that it expects, and XLA may insert others or
remove some. So the compiled program determines which exist, and the rewrite's sites
only supply the reasons.
"""

import collections
import os
import re
from collections.abc import Sequence
from typing import NamedTuple

import jax

from jaxlab.overlap._compat import LIBRARY_PATH, JaxprEqn
from jaxlab.overlap.analysis import hlo, hlo_collectives, hlo_traffic, schedule
from jaxlab.overlap.analysis.hlo import Computation, Instruction, Module
from jaxlab.overlap.collective_matmul.permute import RING_NAME
from jaxlab.overlap.policy import FSDP_GATHER, OVERLAPPED_FORMS, Policy, Site

TOLERANCE = 0.02
"""The fraction by which a program may exceed XLA's, as by one more scalar sum."""
SUMS = ("all-reduce", "reduce-scatter")
DATA_MOVEMENT = frozenset(
    "bitcast concatenate constant convert copy dynamic-slice get-tuple-element pad "
    "parameter reshape slice transpose".split()
)
UNPLANNED = (
    "XLA inserts it next to a matmul, and no ring replaces it: constrain the matmul's "
    "operands and result with jax.lax.with_sharding_constraint"
)
DeviceGroups = frozenset[frozenset[int]]


class Exposed(NamedTuple):
    """A collective of one array in a compiled program."""

    kind: str
    what: str
    """Its kind and shapes, as in `Site.what`."""
    lines: list[str]
    """The file and line of each frame of its stack, the innermost first."""
    where: str
    groups: DeviceGroups
    bytes: int
    """The size of the unsharded array."""
    is_in_ring: bool
    is_next_to_matmul: bool
    is_of_argument: bool
    """Whether its operand is an argument or a loop's carry, as FSDP's weights are."""


def reconcile_sites(
    planned: Sequence[Site], text: str, policy: Policy
) -> tuple[list[Site], list[Site]]:
    """Compares a rewrite's sites with its compiled program.

    Args:
        planned: the sites that the rewrite recorded.
        text: the compiled HLO.
        policy: the rewrite's policy.

    Returns:
        The planned sites, without those of collectives that the program lacks; and a
        site for each further collective in the program.
    """
    exposed, ring_groups = _find_exposed(text)
    unmatched = {
        i: site for i, site in enumerate(planned) if site.form not in OVERLAPPED_FORMS
    }
    fsdp_groups: set[DeviceGroups] = set()

    def claim_site(collective: Exposed, candidates: Sequence[int]) -> bool:
        for i in candidates:
            if i in unmatched and _may_describe(planned[i], collective):
                if unmatched.pop(i).reason == FSDP_GATHER:
                    fsdp_groups.add(collective.groups)
                return True
        return False

    by_line = collections.defaultdict(list)
    for i, site in unmatched.items():
        by_line[_parse_line(site.where)].append(i)
    remaining = []
    for collective in exposed:
        at_its_lines = [i for line in collective.lines for i in by_line[line]]
        if not claim_site(collective, at_its_lines):
            remaining.append(collective)

    # XLA moves and merges collectives, and a program from the persistent cache has the
    # line numbers of the source that first compiled it.
    unclaimed = [x for x in remaining if not claim_site(x, list(unmatched))]
    further = [_make_site(x, ring_groups, fsdp_groups, policy) for x in unclaimed]
    absent = {i for i, site in unmatched.items() if site.form != "skipped"}
    return [site for i, site in enumerate(planned) if i not in absent], further


def describe_excess(
    compiled: jax.stages.Compiled, reference: jax.stages.Compiled, rings: list[JaxprEqn]
) -> str:
    """Returns what a program sends or holds beyond XLA's `reference`, or ""."""
    ours = schedule.schedule_report(compiled)
    xlas = schedule.schedule_report(reference)
    # A ring copies blocks out of its operands, and assembles its results in buffers.
    arrays = [atom.aval for ring in rings for atom in (*ring.invars, *ring.outvars)]
    buffer_bytes = sum(aval.size * aval.dtype.itemsize for aval in arrays)
    excess = []
    if ours.sent_bytes > (1 + TOLERANCE) * xlas.sent_bytes:
        excess.append(f"sends {_compare(ours.sent_bytes, xlas.sent_bytes)}")
    held = ours.temporary_bytes or 0
    xla_held = xlas.temporary_bytes or 0
    if held > (1 + TOLERANCE) * xla_held + buffer_bytes:
        excess.append(f"needs temporary memory of {_compare(held, xla_held)}")
    return " and ".join(excess)


def _compare(ours: int, xlas: int) -> str:
    return f"{ours:,} bytes (XLA's program: {xlas:,})"


def _parse_line(where: str) -> str:
    """Returns the "file.py:line" in a `Site.where`."""
    match = re.search(r"[^/]*?:\d+", where)
    return match[0] if match else ""


def _may_describe(site: Site, collective: Exposed) -> bool:
    if collective.is_in_ring:
        return False
    if site.reason == FSDP_GATHER and not collective.is_of_argument:
        return False
    if collective.kind in SUMS:  # XLA turns either into the other
        return site.what.startswith(SUMS)
    return site.what.startswith(collective.kind)


def _make_site(
    collective: Exposed,
    ring_groups: set[DeviceGroups],
    fsdp_groups: set[DeviceGroups],
    policy: Policy,
) -> Site:
    form = "plain"
    # The rewrite sees FSDP's gathers only in part. Rings may sum along the same axes.
    has_other_rings = bool(ring_groups) and collective.groups not in ring_groups
    may_be_fsdp = has_other_rings or collective.groups in fsdp_groups
    if collective.is_in_ring:
        reason = "it completes a ring, and has no matmul to overlap with"
    elif not collective.is_next_to_matmul:
        form = "alone"
        reason = "no matmul can overlap with it"
    elif may_be_fsdp and collective.kind == "all-gather" and collective.is_of_argument:
        reason = FSDP_GATHER
    elif collective.groups not in ring_groups:
        reason = "no ring runs along its mesh axes"
    elif collective.bytes < policy.min_bytes:
        reason = "smaller than min_bytes"
    else:
        form = "skipped"
        reason = UNPLANNED
    return Site(collective.what, collective.where, form, reason=reason)


def _find_exposed(text: str) -> tuple[list[Exposed], set[DeviceGroups]]:
    """Returns the collectives other than rings' permutes, and the devices of those."""
    module = hlo.parse(text)
    stacks = hlo.parse_stacks(text, full_paths=True)
    dataflow = _Dataflow(module)
    exposed = []
    ring_groups = set()
    for part, outer in dataflow.list_collectives():
        inst = part.instruction
        groups = _find_groups(module, inst)
        is_in_ring = RING_NAME in inst.attributes
        if is_in_ring and part.kind == "collective-permute":
            ring_groups.add(groups)
            continue
        group_size = max(map(len, groups))
        if group_size == 1:
            continue
        stack = stacks.get(inst.stack_frame_id or 0, [])
        # XLA combines the collectives of several arrays into one instruction.
        operands = [name for name in inst.operands if name in part.body]
        if part.kind == "ragged-all-to-all":  # the others are offsets and sizes
            operands = operands[:1]
        for index, name in enumerate(operands):
            shape = part.body[name].shape
            size = sum(hlo.array_bytes(shape))
            source = outer.operands[min(index, len(outer.operands) - 1)]
            if len(operands) > 1:  # the instruction has the name of only one of them
                is_in_ring = dataflow.is_ring_result(source)
            is_next_to_matmul = False
            if part.kind == "all-gather":
                size *= group_size
                is_next_to_matmul = dataflow.feeds_matmul(outer)
            elif part.kind in SUMS:
                is_next_to_matmul = dataflow.is_matmul_result(source)
            collective = Exposed(
                kind=part.kind,
                what=f"{part.kind} of {shape.partition('{')[0]}",
                lines=[os.path.basename(line) for _, line in stack],
                where=_format_location(stack),
                groups=groups,
                bytes=size,
                is_in_ring=is_in_ring,
                is_next_to_matmul=is_next_to_matmul,
                is_of_argument=dataflow.is_argument(source),
            )
            exposed.append(collective)
    return exposed, ring_groups


def _format_location(stack: list[tuple[str, str]]) -> str:
    """Returns the innermost frame outside this package and the model libraries."""
    for function, line in stack:
        is_own = line.startswith(os.path.dirname(__file__))
        if not is_own and not LIBRARY_PATH.search(line):
            return f"{line} ({function})".removeprefix(os.path.join(os.getcwd(), ""))
    return "XLA's partitioner"


def _find_groups(module: Module, inst: Instruction) -> DeviceGroups:
    """Returns the sets of devices that a collective connects."""
    pairs = hlo_collectives.device_lists(inst.attributes, "source_target_pairs")
    if not pairs:
        groups = hlo_collectives.device_lists(inst.attributes, "replica_groups")
        return frozenset(map(frozenset, groups or [range(module.devices)]))
    connected = {device: frozenset([device]) for pair in pairs for device in pair}
    for source, target in pairs:
        group = connected[source] | connected[target]
        connected.update(dict.fromkeys(group, group))
    return frozenset(connected.values())


class _Dataflow:
    """Follows values through a module, across instructions that only move data."""

    def __init__(self, module: Module):
        self.module = module
        self.instructions: Computation = {}
        self.users: dict[str, list[Instruction]] = collections.defaultdict(list)
        self.bodies: list[Computation] = []
        """The entry computation, and those of control flow."""
        names = [module.entry]
        for name in names:  # grows with the bodies of control flow
            body = module.computations[name]
            self.bodies.append(body)
            self.instructions.update(body)
            for inst in body.values():
                if inst.op in ("while", "conditional", "call"):
                    called = filter(None, [*inst.called, inst.condition])
                    names += [n for n in called if n not in names]
                for operand in inst.operands:
                    self.users[operand].append(inst)

    def list_collectives(self) -> list[tuple[hlo_traffic.CollectivePart, Instruction]]:
        """Returns each collective, with the instruction that is or that wraps it."""
        starts = []
        for body in self.bodies:
            for inst in body.values():
                if "kind=kLoop" in inst.attributes:  # such a fusion starts none
                    continue
                part = hlo_traffic.classify(self.module, body, inst)
                if part is None or part.kind not in hlo_collectives.KINDS:
                    continue
                if part.phase in ("start", "whole"):
                    starts.append((part, inst))
        return starts

    def feeds_matmul(self, inst: Instruction) -> bool:
        """Returns whether an instruction's result is an operand of a matmul."""
        for user in self.users[inst.name]:
            if self._is_matmul(user):
                return True
            is_passed_on = user.op.endswith("-done") or self._moves_data(user)
            if is_passed_on and self.feeds_matmul(user):
                return True
        return False

    def is_matmul_result(self, name: str) -> bool:
        """Returns whether a value is a matmul's result, or a sum with one."""
        return any(map(self._is_matmul, self._find_sources(name, "add")))

    def is_ring_result(self, name: str) -> bool:
        """Returns whether a ring computes a value."""
        sources = self._find_sources(name)
        return any(RING_NAME in source.attributes for source in sources)

    def is_argument(self, name: str) -> bool:
        """Returns whether a value is a part of its computation's arguments."""
        sources = self._find_sources(name)
        return all(self._moves_data(source) for source in sources)

    def _find_sources(self, name: str, *also: str) -> list[Instruction]:
        """Returns the instructions that a value is moved from, or through."""
        sources = {}
        todo = [name]
        while todo:
            inst = self.instructions.get(todo.pop())
            if inst is None or inst.name in sources or _is_scalar(inst):
                continue
            sources[inst.name] = inst
            if self._moves_data(inst, *also):
                todo += inst.operands
        return list(sources.values())

    def _is_matmul(self, inst: Instruction) -> bool:
        is_control_flow = inst.op in ("while", "conditional")
        return not is_control_flow and schedule.has_matmul(self.module, inst)

    def _moves_data(self, inst: Instruction, *also: str) -> bool:
        steps = [inst]
        if inst.op == "fusion":  # its scalars are the indices of slices
            steps = [i for _, i in self.module.walk(inst) if not _is_scalar(i)]
        return all(step.op in DATA_MOVEMENT.union(also) for step in steps)


def _is_scalar(inst: Instruction) -> bool:
    return not inst.shape.startswith("(") and not hlo.dimensions(inst.shape)
