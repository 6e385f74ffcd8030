"""Meshes over several GPU nodes and TPU slices, built by JAX from stand-in devices."""

import dataclasses
import itertools
import random

import jax
import numpy as np
import pytest

from jaxlab.config import MeshShape
from jaxlab.parallel.mesh import make_mesh
from jaxlab.parallel.slices import format_links
from tests.parallel.support.devices import Device, gpus


def tpus(slices, kind, torus):
    chips = list(itertools.product(*map(range, torus)))
    return [
        Device(100_000 * s + i, (s * len(chips) + i) // 4, s, "tpu", kind, coords)
        for s in range(slices)
        for i, coords in enumerate(chips)
    ]


def crossings(mesh):
    """Returns how many slices the groups of each axis span, where that is several."""
    grid = np.vectorize(lambda d: d.slice_index)(mesh.devices)
    spans = {
        name: int(np.apply_along_axis(lambda x: len(set(x)), axis, grid).max())
        for axis, name in enumerate(mesh.axis_names)
    }
    return {name: span for name, span in spans.items() if span > 1}


@pytest.mark.parametrize("nodes", [2, 3, 6, 32, 256])
@pytest.mark.parametrize("per_process", [1, 8])
def test_data_crosses_gpu_nodes(nodes, per_process):
    devices = gpus(nodes, per_process=per_process)
    mesh = make_mesh(MeshShape(fsdp=4, tensor=2), devices=devices)
    assert crossings(mesh) == {"data": nodes}
    assert list(mesh.devices.flat) == devices


@pytest.mark.parametrize(
    "devices, shape, expected",
    [
        (gpus(2), MeshShape(data=1, fsdp=-1, tensor=4), {"fsdp": 2}),
        (gpus(4), MeshShape(replica=4, fsdp=2), {"replica": 4}),
        (gpus(2), MeshShape(replica=4, tensor=2), {"replica": 2}),
        (gpus(8), MeshShape(2, 2, 8, stage=2), {"replica": 2, "stage": 2, "data": 2}),
        (gpus(6), MeshShape(replica=4, tensor=4), {"replica": 2, "data": 3}),
        (gpus(3), MeshShape(data=2, fsdp=3, tensor=4), {"fsdp": 3}),
        (gpus(2, 72, 4), MeshShape(fsdp=9, tensor=8), {"data": 2}),
        (gpus(2), MeshShape(tensor=16), {"tensor": 2}),
        (gpus(3)[2:-2], MeshShape(tensor=2), {"data": 3}),
        (tpus(2, "TPU v4", (4, 4, 4)), MeshShape(fsdp=32, tensor=2), {"data": 2}),
        (tpus(4, "TPU v5 lite", (4, 4, 1)), MeshShape(4, tensor=4), {"replica": 4}),
        (tpus(3, "TPU v5p", (2, 2, 2)), MeshShape(stage=3, tensor=8), {"stage": 3}),
        (tpus(2, "TPU v6 lite", (16, 16, 1)), MeshShape(1, 1, -1, 4), {"fsdp": 2}),
        (tpus(1, "TPU v6 lite", (4, 4, 1)), MeshShape(fsdp=8), {}),
    ],
)
def test_slow_links_go_to_the_axes_with_least_traffic(devices, shape, expected):
    shuffled = random.Random(0).sample(devices, len(devices))
    mesh = make_mesh(shape, devices=shuffled)
    assert crossings(mesh) == expected
    assert set(mesh.devices.flat) == set(devices)


@pytest.mark.slow
def test_tensor_stays_in_a_node_whenever_it_divides_one():
    rng = random.Random(0)
    for _ in range(100):
        nodes, tensor = rng.randint(2, 24), rng.choice([2, 4, 8])
        sizes, rest = {}, nodes * 8 // tensor
        for name in ("replica", "stage", "fsdp"):
            sizes[name] = rng.choice([n for n in range(1, rest + 1) if rest % n == 0])
            rest //= sizes[name]
        mesh = make_mesh(MeshShape(tensor=tensor, **sizes), devices=gpus(nodes))
        assert "tensor" not in crossings(mesh), (nodes, tensor, sizes)


def test_one_slice_keeps_the_order_of_jax():
    shape = MeshShape(data=2, fsdp=2, tensor=2)
    for devices in jax.devices(), gpus(1), tpus(1, "TPU v5 lite", (2, 4, 1)):
        mesh = make_mesh(shape, devices=devices)
        theirs = jax.make_mesh(mesh.axis_sizes, mesh.axis_names, devices=devices)
        assert mesh.devices.tolist() == theirs.devices.tolist()
        assert not list(format_links(mesh))


def test_cpu_hosts_keep_their_order():
    devices = [dataclasses.replace(d, platform="cpu") for d in gpus(3, 2, 2)]
    mesh = make_mesh(MeshShape(replica=2, data=3), devices=devices)
    assert list(mesh.devices.flat) == devices


@pytest.mark.parametrize("per_process", [1, 8])
def test_planning_moves_whole_nodes_away_from_a_slow_link(per_process):
    delay = np.full((32 // per_process,) * 2, 1e-3)
    delay[0, 8 // per_process] = 1.0  # from node 0 to node 1
    mesh = make_mesh(MeshShape(fsdp=4, tensor=2), delay, gpus(4, 8, per_process))
    ring = [device.slice_index for device in mesh.devices[0, :, 0, 0]]
    assert crossings(mesh) == {"data": 4}
    assert abs(ring.index(0) - ring.index(1)) == 2


def test_links_are_described():
    def describe(shape, devices):
        return list(format_links(make_mesh(shape, devices=devices)))

    assert describe(MeshShape(fsdp=8), gpus(4)) == [
        "4 nodes of 8 devices: data crosses 4 nodes, fsdp stays in a node"
    ]
    links, advice = describe(MeshShape(tensor=8), tpus(2, "TPU v4", (2, 2, 1)))
    assert links == "2 slices of 4 devices: tensor crosses 2 slices"
    assert "--mesh.tensor 8" in advice and advice.endswith("a divisor of 4")
