"""Presents the tensors of a checkpoint in FP8, MXFP4 or NF4 as floating point.

The layouts are those that transformers and bitsandbytes read. A tensor is dequantized
row by row, when it is read.
"""

import json
import math
from collections.abc import Callable, Mapping
from functools import partial

import numpy as np

from jaxlab.errors import UserError
from jaxlab.models.hf.fields import Fields
from jaxlab.models.hf.tensor_files import StoredTensor

Tensors = dict[str, StoredTensor]

_FP4_LEVELS = np.array([0, 0.5, 1, 1.5, 2, 3, 4, 6], np.float32)
"""The magnitudes of E2M1, whose fourth bit is the sign (OCP Microscaling Formats)."""
_E8M0_BIAS = 127
_NF4_STATE = ".quant_state.bitsandbytes__nf4"


def check_quantization(config: Fields) -> None:
    """Raises `UserError` unless a config.json has no quantization, or a known one."""
    settings = config.section("quantization_config")
    method = settings.get("quant_method")
    is_nf4 = (
        settings.get("load_in_4bit") and settings.get("bnb_4bit_quant_type") == "nf4"
    )
    if settings.values and not (method in ("fp8", "mxfp4") or is_nf4):
        raise UserError(
            f"{config.path}: quantization_config {method!r} is not supported; name a "
            "model that is not quantized, or is in fp8, mxfp4 or bitsandbytes' nf4"
        )


def dequantize(tensors: Mapping[str, StoredTensor], config: Fields) -> Tensors:
    """Replaces each quantized tensor and its scales by one that reads as float32."""
    settings = config.section("quantization_config")
    result = dict(tensors)
    for name, tensor in tensors.items() if settings.values else ():
        try:
            if name.endswith(".weight_scale_inv"):
                _replace_fp8(result, name.removesuffix("_scale_inv"), settings)
            elif name.endswith("_blocks"):
                _replace_mxfp4(result, name.removesuffix("_blocks"))
            elif name.endswith(_NF4_STATE):
                _replace_nf4(result, name.removesuffix(_NF4_STATE))
        except (LookupError, TypeError, ValueError) as error:
            raise UserError(
                f"{tensor.path}: {name} does not fit quantization_config ({error!r})"
            ) from None
    return result


def _as_float(
    tensor: StoredTensor, shape: list[int], compute: Callable[[range], np.ndarray]
) -> StoredTensor:
    """Returns a tensor of this shape, whose leading axes count as its rows."""
    rows = [math.prod(shape[:-1]), shape[-1]]
    return tensor._replace(dtype="F32", shape=rows, stored_shape=shape, compute=compute)


def _replace_fp8(tensors: Tensors, name: str, settings: Fields) -> None:
    """FP8 has one scale for the whole matrix, or for each block of it."""
    weight = tensors[name]
    scale = tensors.pop(f"{name}_scale_inv")
    tensors.pop(name.removesuffix("weight") + "activation_scale", None)
    outputs, inputs = weight.shape
    is_single = math.prod(scale.shape) == 1
    height, width = weight.shape if is_single else settings.get("weight_block_size")
    blocks = [-(-outputs // height), -(-inputs // width)]
    if not is_single and scale.shape != blocks:
        raise ValueError(f"it is {scale.shape} instead of {blocks}")

    def compute(rows: range) -> np.ndarray:
        scales = scale._replace(shape=blocks).values().astype(np.float32)
        by_row = scales[np.array(rows) // height].repeat(width, axis=1)[:, :inputs]
        return weight.read(rows).astype(np.float32) * by_row

    tensors[name] = _as_float(weight, weight.shape, compute)


def _replace_mxfp4(tensors: Tensors, name: str) -> None:
    """MXFP4 has two values in a byte, and a power of two for each block."""
    blocks = tensors.pop(f"{name}_blocks")
    scales = tensors.pop(f"{name}_scales")
    *outer, count, size = blocks.stored_shape
    if scales.stored_shape != [*outer, count] or {blocks.dtype, scales.dtype} != {"U8"}:
        raise ValueError("its scales have another shape or dtype")
    blocks = blocks._replace(shape=[math.prod(outer), count, size])
    scales = scales._replace(shape=[math.prod(outer), count, 1])
    pairs = _tabulate_bytes(np.concatenate([_FP4_LEVELS, -_FP4_LEVELS]))[:, ::-1]

    def compute(rows: range) -> np.ndarray:
        unit = pairs[blocks.read(rows)].reshape(len(rows), count, -1)
        exponents = scales.read(rows).astype(np.int32) - _E8M0_BIAS
        return np.ldexp(unit, exponents).reshape(len(rows), -1)

    tensors[f"{name}.weight"] = _as_float(blocks, [*outer, 2 * count * size], compute)


def _replace_nf4(tensors: Tensors, name: str) -> None:
    """NF4 has blocks of the flattened matrix, whose scales may be quantized again."""
    state = json.loads(tensors.pop(name + _NF4_STATE).values().tobytes())
    outputs, inputs = state["shape"]
    size = state["blocksize"]
    # The bytes may be declared as another dtype, for FSDP.
    packed = tensors[name]._replace(dtype="U8", shape=[(outputs * inputs + 1) // 2])
    levels = tensors.pop(f"{name}.quant_map")
    absmax = tensors.pop(f"{name}.absmax")
    read_scales = absmax.read
    if "nested_offset" in state:
        nested = [tensors.pop(f"{name}.nested_{x}") for x in ("quant_map", "absmax")]
        read_scales = partial(_read_nested_scales, state, absmax, *nested)

    def compute(rows: range) -> np.ndarray:
        first, last = rows.start * inputs, rows.stop * inputs
        blocks = range(first // size, -(-last // size))
        data = packed.read(range(blocks.start * size // 2, blocks.stop * size // 2))
        unit = _tabulate_bytes(levels.values())[data].ravel()
        values = unit * read_scales(blocks).repeat(size)[: len(unit)]
        return values[first % size :][: last - first].reshape(-1, inputs)

    tensors[name] = _as_float(packed, [outputs, inputs], compute)


def _read_nested_scales(
    state: Mapping,
    codes: StoredTensor,
    levels: StoredTensor,
    scales: StoredTensor,
    blocks: range,
) -> np.ndarray:
    own = scales.values()[
        np.arange(blocks.start, blocks.stop) // state["nested_blocksize"]
    ]
    return levels.values()[codes.read(blocks)] * own + np.float32(
        state["nested_offset"]
    )


def _tabulate_bytes(levels: np.ndarray) -> np.ndarray:
    """Returns the levels of the high and the low four bits of each byte, [256, 2]."""
    return levels[np.stack(np.divmod(np.arange(256), 16), axis=1)]
