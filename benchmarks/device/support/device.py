"""Describes the device that the workers get."""

from typing import Any

import jax

from jaxlab.system import device_specs


def describe_device() -> dict[str, Any]:
    """Returns its name and its data sheet's rates, which are None if unknown."""
    device = jax.devices()[0]
    kind = device.device_kind
    return {
        "platform": device.platform,
        "kind": kind,
        "flops": device_specs.data_sheet_flops(kind, "bfloat16"),
        "bytes_per_second": device_specs.data_sheet_bandwidth(kind),
    }
