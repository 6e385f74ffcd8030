"""Data, meshes and checks for training loops with several replicas."""

import jax
import numpy as np
from jax.sharding import AxisType, Mesh

from jaxlab.overlap.analysis.hlo_collectives import collectives
from tests.optim.support.regression import (
    make_batches,
)

X, Y = make_batches(1)[0]


def make_mesh(kind=AxisType.Auto, **sizes):
    shape = tuple(sizes.values())
    devices = np.array(jax.devices()[: np.prod(shape)]).reshape(shape)
    return Mesh(devices, tuple(sizes), axis_types=(kind,) * len(shape))


def count_distinct(rows):
    return len(np.unique(np.asarray(rows), axis=0))


def check_collectives(lowered, devices_per_replica):
    """Checks that only conditional permutes cross replicas, and returns them."""

    def crosses(op):
        groups = [*op.pairs, *op.groups]
        replicas = [{d // devices_per_replica for d in group} for group in groups]
        return not groups or any(len(group) > 1 for group in replicas)

    across = [op for op in collectives(lowered.compile().as_text()) if crosses(op)]
    assert {(op.kind, op.conditional) for op in across} == {
        ("collective-permute", True)
    }
    return across
