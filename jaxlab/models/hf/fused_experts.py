"""Converts between a tensor for each expert, and those that hold all of a layer's.

The latter are `experts.gate_up_proj` and `experts.down_proj`. As "halves" they are
[experts, out, in], and the gates come first. If "interleaved", gates and values
alternate, they are [experts, in, out], and each has a `_bias`, [experts, out].
"""

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import partial

import numpy as np

from jaxlab.models.hf.tensor_files import LazyTensor, StoredTensor

_FUSED = re.compile(r"(.*\.experts)\.(gate_up|down)_proj(_bias|\.weight|)")
"""A name that ends in `.weight` is of a dequantized tensor, which is [..., out, in]."""
_SEPARATE = re.compile(r"(.*\.experts)\.(\d+)\.(gate|up|down)_proj\.(weight|bias)")


def split_experts(
    tensors: Mapping[str, StoredTensor], is_interleaved: bool
) -> dict[str, StoredTensor]:
    """Replaces each fused tensor by views of its experts; it reads nothing."""
    result = {}
    for name, tensor in tensors.items():
        match = _FUSED.fullmatch(name)
        if match is None or len(tensor.stored_shape) != 3 - (match[3] == "_bias"):
            result[name] = tensor
            continue
        module, projections, suffix = match.groups()
        kind = "bias" if suffix == "_bias" else "weight"
        is_transposed = is_interleaved and not suffix
        experts, *shape = tensor.stored_shape
        outputs, *inputs = shape[::-1] if is_transposed else shape
        parts = projections.split("_")
        size = outputs // len(parts)
        for index, part in enumerate(parts):
            own = range(index * size, (index + 1) * size)
            if is_interleaved:
                own = range(index, outputs, len(parts))
            for expert in range(experts):
                compute = partial(_read_part, tensor, is_transposed, expert, own)
                view = tensor._replace(shape=[size, *inputs], compute=compute)
                result[f"{module}.{expert}.{part}_proj.{kind}"] = view
    return result


def _read_part(
    tensor: StoredTensor, is_transposed: bool, expert: int, own: range, rows: range
) -> np.ndarray:
    """Reads `rows` of the matrix that has an expert's outputs `own`."""
    experts, length, *rest = tensor.stored_shape
    stacked = tensor._replace(shape=[experts * length, *rest])
    start = expert * length
    outputs = own[rows.start : rows.stop]
    if is_transposed:
        whole = stacked.read(range(start, start + length)).T
        return whole[outputs.start : outputs.stop : outputs.step]
    span = range(start + outputs[0], start + outputs[-1] + 1)
    return stacked.read(span)[:: outputs.step]


def fuse_experts(
    tensors: Iterable[LazyTensor], is_interleaved: bool
) -> Iterator[LazyTensor]:
    """Inverts `split_experts`, for an export."""
    groups: dict[str, dict[tuple[int, str], LazyTensor]] = defaultdict(dict)
    for tensor in tensors:
        match = _SEPARATE.fullmatch(tensor[0])
        if match is None:
            yield tensor
            continue
        module, expert, part, kind = match.groups()
        projections = "down" if part == "down" else "gate_up"
        suffix = "_bias" if kind == "bias" else ""
        groups[f"{module}.{projections}_proj{suffix}"][int(expert), part] = tensor
    for name, group in groups.items():
        parts = [group[key] for key in sorted(group)]  # "gate" sorts before "up"
        experts = len({expert for expert, _ in group})
        size = sum(math.prod(shape) for _, shape, _ in parts)
        yield name, (size,), partial(_fetch_fused, parts, experts, is_interleaved)


def _fetch_fused(
    parts: list[LazyTensor], experts: int, is_interleaved: bool
) -> np.ndarray:
    stacked = np.stack([fetch() for _, _, fetch in parts])
    _, outputs, *inputs = stacked.shape
    by_expert = stacked.reshape(experts, -1, outputs, *inputs)
    if not is_interleaved:
        return by_expert.reshape(experts, -1, *inputs)
    fused = by_expert.swapaxes(1, 2).reshape(experts, -1, *inputs)
    return np.ascontiguousarray(fused.swapaxes(1, -1))
