"""Identifies the communicating instructions in HLO, and the bytes that they send.

A collective may be one instruction, a start/done pair or an async wrapper. libtpu also
puts it in a custom fusion, or spreads it over the fusions of the matmuls that it
overlaps. Any other instruction that seems to communicate is reported as unknown.
"""

import math
import re
from typing import Literal, NamedTuple

from jaxlab.overlap.analysis.hlo import Computation, Instruction, Module, array_bytes
from jaxlab.overlap.analysis.hlo_collectives import KINDS

COLLECTIVES = (*KINDS, "send", "recv")
UNKNOWN = "unknown"

LOCAL_CUSTOM_CALLS = re.compile(
    r"Async|.*Bitcast|AllocateBuffer|Sharding|SPMD.*|X64.*|.*TopK|MoveTo.*|PinTo.*"
    r"|annotate_.*|AssumeGather.*|Pad\w*|__cu(blas|dnn|da).*|__triton.*|triton_.*"
    r"|__gpu\$xla\.gpu\.triton|lapack_.*|cu(solver|blas)_.*|Cholesky|Eigh|Qr"
    r"|LuDecomposition|ProductOfElementaryHouseholderReflectors|\w*callback"
    r"|__cub\$.*|tpu_custom_call"
)
"""Custom calls that do not communicate, unless they match `COMMUNICATES`."""
COMMUNICATES = re.compile(
    r'\b(?:channel_id|replica_groups|source_target_pairs)=|"?has_communication"?: ?true'
    r"|nvshmem|NVSHMEM"
)


class CollectivePart(NamedTuple):
    """An instruction's role in a collective."""

    kind: str
    """One of `COLLECTIVES`, or `UNKNOWN`."""
    phase: Literal["start", "step", "done", "whole"]
    body: Computation
    instruction: Instruction
    """The communicating instruction, which is in `body`."""


def classify(
    module: Module, body: Computation, inst: Instruction
) -> CollectivePart | None:
    """Returns an instruction's role in a collective, or None if it is local."""
    op = inst.op
    if op in ("send", "recv"):
        if "is_host_transfer=true" in inst.attributes:
            return None
        return CollectivePart(op, "start", body, inst)
    if op in COLLECTIVES:
        return CollectivePart(op, "whole", body, inst)
    for phase in ("start", "done"):
        if op.removesuffix(f"-{phase}") in COLLECTIVES:
            return CollectivePart(op.removesuffix(f"-{phase}"), phase, body, inst)
    # An async wrapper around a fusion is printed as `fusion-start` and `fusion-done`.
    if op in ("async-update", "fusion-update"):
        return CollectivePart("", "step", body, inst)
    if op in ("async-done", "fusion-done"):
        return CollectivePart("", "done", body, inst)
    if op in ("async-start", "fusion-start", "fusion"):
        return _classify_wrapper(module, inst)
    target = re.search(r'custom_call_target="([^"]*)"', inst.attributes)
    foreign = target is not None and not LOCAL_CUSTOM_CALLS.fullmatch(target[1])
    if foreign or COMMUNICATES.search(inst.attributes):
        return CollectivePart(UNKNOWN, "whole", body, inst)
    return None


def _classify_wrapper(module: Module, outer: Instruction) -> CollectivePart | None:
    """Classifies the collective inside a fusion or an async wrapper."""
    nested = module.walk(outer)
    parts = [p for body, i in nested if (p := classify(module, body, i))]
    if not parts:
        return None
    kind, _, body, inst = parts[0]
    ops = {i.op for _, i in nested}
    if kind == "all-reduce" and "dynamic-slice" in ops:
        kind = "reduce-scatter"
    targets = " ".join(i.attributes for _, i in nested if i.op == "custom-call")
    phase = "whole"
    if outer.op.endswith("-start") or '"AsyncCollectiveStart"' in targets:
        phase = "start"
    elif '"AsyncCollectiveDone"' in targets:
        phase = "done"
    elif "async_collective_fusion_config" in inst.attributes:
        phase = "step"
    elif ops & {"dot", "convolution"}:
        kind = UNKNOWN  # a matmul fused with a collective: their overlap is opaque
    return CollectivePart(kind, phase, body, inst)


def sent_bytes(module: Module, part: CollectivePart) -> int:
    """Returns the bytes that one device sends for a collective, assuming a ring."""
    group_size = count_group(module, part.instruction)
    shapes = [part.body[n].shape for n in part.instruction.operands if n in part.body]
    if part.kind == "ragged-all-to-all":
        shapes = shapes[:1]  # the other operands are offsets and sizes
    size = sum(n for shape in shapes for n in array_bytes(shape))
    fraction = (group_size - 1) / group_size
    factors = {
        "all-gather": group_size - 1,
        "reduce-scatter": fraction,
        "all-reduce": 2 * fraction,
        "all-to-all": fraction,
        "ragged-all-to-all": fraction,
        "recv": 0,
        UNKNOWN: 0,
    }
    return round(size * factors.get(part.kind, 1))


def count_group(module: Module, inst: Instruction) -> int:
    """Returns a collective's replica group size."""
    listed = re.search(r"replica_groups=\{\{([\d,]+)\}", inst.attributes)
    if listed:
        return listed[1].count(",") + 1
    # Or mesh axes and sub-axes: mesh['a'=2,'b'=4] {'a','b':(1)2}
    named = re.search(r"replica_groups=mesh\[(.*?)\][^{]*\{(.*?)\}", inst.attributes)
    if named:
        mesh = dict(re.findall(r"'(.+?)'=(\d+)", named[1]))
        axes = re.findall(r"'(.+?)'(?::\(\d+\)(\d+))?", named[2])
        return math.prod(int(part or mesh[axis]) for axis, part in axes)
    counted = re.search(r"replica_groups=\[\d+,(\d+)\]", inst.attributes)
    return int(counted[1]) if counted else module.devices
