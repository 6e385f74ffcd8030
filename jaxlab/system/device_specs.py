"""Peak rates and capabilities of accelerators, from the vendors' data sheets."""

import re
from typing import Any, Literal

# Dense peak TFLOP/s (bfloat16, float32) of one JAX device.
# NVIDIA: from the data sheets of A100, L4, L40S, H100, H200 and HGX B200 / GB200
# NVL72, whose tensor core figures "with sparsity" are halved. float32 is TF32, since
# JAX's default precision uses it for float32 matmuls on these GPUs.
# TPU: cloud.google.com/tpu/docs/v4, v5e, v5p and v6e. float32 is the same as
# bfloat16, since the default precision multiplies in one bfloat16 pass.
TFLOPS = {
    r"TPU v4": (275.0, 275.0),
    r"TPU v5( lite|e)": (197.0, 197.0),
    r"TPU v5p?": (459.0, 459.0),
    r"TPU v6( lite|e)": (918.0, 918.0),
    r"NVIDIA A100\b.*": (312.0, 156.0),
    r"NVIDIA L4": (121.0, 60.0),
    r"NVIDIA L40S": (362.0, 183.0),
    r"NVIDIA H100 PCIe": (756.0, 378.0),
    r"NVIDIA H[12]00 NVL": (835.5, 417.5),
    r"NVIDIA (H100|H200|GH200)\b.*": (989.5, 494.5),
    r"NVIDIA B200": (2250.0, 1100.0),
    r"NVIDIA GB200": (2500.0, 1250.0),
}
# Memory bandwidth of a GPU in GB/s, from the same data sheets.
GIGABYTES_PER_SECOND = {
    r"NVIDIA A100-.*-40GB": 1555.0,
    r"NVIDIA A100 80GB PCIe": 1935.0,
    r"NVIDIA A100-SXM4-80GB": 2039.0,
    r"NVIDIA L4": 300.0,
    r"NVIDIA L40S": 864.0,
    r"NVIDIA H100 PCIe": 2000.0,
    r"NVIDIA H100 NVL": 3900.0,
    r"NVIDIA H100 80GB HBM3": 3350.0,
    r"NVIDIA H200( NVL)?": 4800.0,
}


def read_compute_capability(device: Any) -> tuple[int, int] | None:
    """Returns an NVIDIA GPU's compute capability; None for any other device."""
    match = re.match(r"(\d+)\.(\d+)", str(getattr(device, "compute_capability", "")))
    return (int(match[1]), int(match[2])) if match else None


def is_before_ampere(device: Any) -> bool:
    """Returns whether a GPU lacks bfloat16 matmuls and flash attention, like a T4."""
    return (read_compute_capability(device) or (8, 0)) < (8, 0)


def choose_dtype(device: Any) -> Literal["float32", "bfloat16"]:
    """Returns the fastest of the supported compute dtypes for a `jax.Device`."""
    is_emulated = device.platform == "cpu" or is_before_ampere(device)
    return "float32" if is_emulated else "bfloat16"


def data_sheet_flops(device_kind: str, dtype: str) -> float | None:
    """Returns the vendor's peak FLOP/s for dense matmuls; None if unknown.

    `device_kind` is as in `jax.Device`, such as "NVIDIA H200". Only "bfloat16" and
    "float32" are known; the latter is at JAX's default precision (see `TFLOPS`).
    """
    if dtype in ("bfloat16", "float32") and "MIG" not in device_kind:
        for pattern, (bfloat16, float32) in TFLOPS.items():
            if re.fullmatch(pattern, device_kind):
                return 1e12 * (bfloat16 if dtype == "bfloat16" else float32)
    return None


def data_sheet_bandwidth(device_kind: str) -> float | None:
    """Returns the vendor's memory bandwidth in bytes a second; None if unknown."""
    for pattern, gigabytes in GIGABYTES_PER_SECOND.items():
        if re.fullmatch(pattern, device_kind):
            return 1e9 * gigabytes
    return None
