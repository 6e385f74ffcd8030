"""Writes this folder's sample with bitsandbytes, which the tests do not install.

python tests/models/hf/nf4/write.py
"""

from pathlib import Path

import numpy as np

SAMPLE = Path(__file__).with_name("model.safetensors")


def draw_matrix():
    """Returns the original, [out, in], whose scales fill more than a nested block."""
    values = np.random.default_rng(0).normal(size=(130, 128)).astype(np.float32)
    values[1, :64] = 0
    return values


def main():
    import torch
    from bitsandbytes import functional
    from safetensors.torch import save_file

    original = torch.tensor(draw_matrix()).bfloat16().float()
    tensors = {}
    for name, is_nested in ("plain", False), ("nested", True):
        packed, state = functional.quantize_4bit(
            original, quant_type="nf4", compress_statistics=is_nested
        )
        tensors[f"{name}.weight"] = packed
        for key, x in state.as_dict(packed=True).items():
            tensors[f"{name}.weight.{key}"] = x.clone()
        column = functional.dequantize_4bit(packed, state)[:, 63:65]
        tensors[f"{name}.expected"] = column.contiguous()
    save_file(tensors, SAMPLE)


if __name__ == "__main__":
    main()
