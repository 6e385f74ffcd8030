"""Arranges devices so that the mesh axes with the most traffic stay on fast links.

A slice is a group of devices with a fast interconnect, which JAX numbers by
`slice_index`: a TPU slice, or the GPUs of one node or NVLink domain. Slices are
connected by the much slower data-center network.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import numpy as np


def group_by_slice(devices: Sequence[Any]) -> list[list[Any]]:
    """Returns the devices of each slice; all CPU devices count as one slice."""
    slices: dict[int, list[Any]] = {}
    for device in devices:
        slices.setdefault(_slice_index(device), []).append(device)
    return [slices[index] for index in sorted(slices)]


def _slice_index(device: Any) -> int:
    return 0 if device.platform == "cpu" else getattr(device, "slice_index", None) or 0


def arrange_devices(
    devices: Sequence[Any], sizes: Sequence[int], delay: np.ndarray | None = None
) -> np.ndarray:
    """Arranges the devices in a grid whose first axes are the ones to cross slices.

    Args:
        devices: as many as the grid has cells.
        sizes: the grid's shape, from the axis with the least traffic to the most.
        delay: latencies in seconds, [process, process], by which the slices are
            ordered; None: by their indices.
    """
    from jax.experimental import mesh_utils

    slices = group_by_slice(devices)
    if len(slices) == 1:
        # JAX splits a torus's axes only if it must, as for 32 x 2 on 4 x 4 x 4.
        return mesh_utils.create_device_mesh(
            sizes, devices, allow_split_physical_axes=True
        )
    if len({len(members) for members in slices}) > 1:
        return _arrange_unequal(slices, sizes)
    across = _split_across_slices(sizes, len(slices))
    within = [size // count for size, count in zip(sizes, across, strict=True)]
    if delay is not None:
        slices = [slices[i] for i in _plan_slices(slices, across, delay)]
    return mesh_utils.create_hybrid_device_mesh(
        within,
        across,
        [device for members in slices for device in members],
        should_sort_granules_by_key=False,
        allow_split_physical_axes=True,
    )


def _split_across_slices(sizes: Sequence[int], slices: int) -> list[int]:
    """Returns for each mesh axis the number of slices that it spans.

    In the order of `sizes`, each axis takes the greatest common divisor of its size and
    the remaining number of slices. For example, sizes (2, 8) on 4 slices give [2, 2].
    """
    across = []
    for size in sizes:
        across.append(math.gcd(size, slices))
        slices //= across[-1]
    return across


def _arrange_unequal(slices: list[list[Any]], sizes: Sequence[int]) -> np.ndarray:
    """Fills the grid slice by slice, as when one node has lost a GPU.

    Slices that hold whole groups of the last axis come first, to keep those intact.
    """
    slices = sorted(slices, key=lambda members: len(members) % sizes[-1] != 0)
    return np.array([d for members in slices for d in members]).reshape(sizes)


def _plan_slices(
    slices: list[list[Any]], across: Sequence[int], delay: np.ndarray
) -> np.ndarray:
    """Returns an order of the slices in which neighbours avoid slow links."""
    from jaxlab.health.planning.topology import plan_grid

    processes = sorted({d.process_index for members in slices for d in members})
    if np.shape(delay) != (len(processes),) * 2:
        raise ValueError(
            f"delay has shape {np.shape(delay)}; there are {len(processes)} processes"
        )
    rows = [
        np.searchsorted(processes, [d.process_index for d in members])
        for members in slices
    ]
    # Two slices are as far apart as their slowest measured pair of processes.
    between = [
        [np.fmax.reduce(delay[np.ix_(a, b)], axis=None) for b in rows] for a in rows
    ]
    return plan_grid(between, across, noise=0.1).ravel()


def format_links(mesh: jax.sharding.Mesh) -> Iterator[str]:
    """Yields log lines on which mesh axes cross slices, with advice if that is slow.

    A mesh within a single slice yields nothing.
    """
    slices = group_by_slice(list(mesh.devices.flat))
    if len(slices) == 1:
        return
    unit = "slice" if slices[0][0].platform == "tpu" else "node"
    indices = np.vectorize(_slice_index, otypes=[int])(mesh.devices)
    spans = {}
    for axis, (name, size) in enumerate(mesh.shape.items()):
        if size > 1:
            groups = np.moveaxis(indices, axis, -1).reshape(-1, size)
            spans[name] = max(len(set(group)) for group in groups.tolist())
    counts = sorted({len(members) for members in slices})
    axes = ", ".join(
        f"{name} crosses {span} {unit}s" if span > 1 else f"{name} stays in a {unit}"
        for name, span in spans.items()
    )
    yield f"{len(slices)} {unit}s of {' or '.join(map(str, counts))} devices: {axes}"
    if spans.get("tensor", 1) > 1:
        yield (
            f"--mesh.tensor {mesh.shape['tensor']} sends every layer's activations "
            f"between {unit}s, which is slow; choose a divisor of {math.gcd(*counts)}"
        )
