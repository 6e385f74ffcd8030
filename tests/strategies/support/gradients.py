"""Computes a small model's gradient on a mesh and on one device."""

from functools import partial

import jax
import numpy as np
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from jaxlab import config
from jaxlab.core.step import mean_gradient
from jaxlab.data import Batch
from jaxlab.models import gpt
from jaxlab.parallel import collectives
from jaxlab.parallel.host_batch import batch_sharding
from jaxlab.parallel.mesh import AXES, partition_spec

SMALL = config.GPT(layers=2, width=32, heads=8, kv_heads=8, mlp=64, vocab=64)


def mesh_of(**sizes):
    shape = [sizes.get(name, 1) for name in AXES]
    devices = jax.devices()[: int(np.prod(shape))]
    kinds = (AxisType.Auto,) * len(AXES)
    return jax.make_mesh(shape, AXES, axis_types=kinds, devices=devices)


def make_batch(a=1, b=4, t=16, segments=False, seed=0):
    rng = np.random.default_rng(seed)
    random_ints = lambda n: rng.integers(0, n, (a, b, t), np.int32)  # noqa: E731
    mask = (rng.random((a, b, t)) > 0.2).astype(np.float32)
    return Batch(
        random_ints(64),
        random_ints(64),
        mask,
        np.sort(random_ints(3)) if segments else None,
    )


def manual_gradient(model, mesh, **options):
    """Returns the jitted `mean_gradient` with manual collectives, on global arrays."""
    names = gpt.param_axis_names(model)
    specs = collectives.param_specs(names)
    per_device_model = gpt.GPT(
        gpt.per_device_config(model, mesh.shape["tensor"]), by_hand=True
    )
    gradient = partial(
        mean_gradient,
        apply=per_device_model.apply,
        row_axes=collectives.get_batch_axes(independent_replicas=False),
        **options,
    )
    mapped = collectives.shard_map_over_mesh(gradient, specs, (specs, P()), mesh)
    shardings = jax.tree.map(
        lambda n: NamedSharding(mesh, partition_spec(n)),
        names,
        is_leaf=lambda n: isinstance(n, tuple),
    )

    def run(params, batch):
        with jax.set_mesh(mesh):
            params = jax.device_put(params, shardings)
            batch = jax.device_put(batch, batch_sharding(mesh))
            return jax.jit(mapped, out_shardings=(shardings, None))(params, batch)

    return run


def on_one_device(model, **options):
    return jax.jit(partial(mean_gradient, apply=gpt.GPT(model).apply, **options))


def draw_weights(shapes):
    """Returns random weights, none of them at a special value."""
    rng = np.random.default_rng(0)

    def draw(path, x):
        mean, deviation = (1, 0.1) if path[-1].key == "scale" else (0, 0.2)
        return np.float32(rng.normal(mean, deviation, x.shape))

    return jax.tree.map_with_path(draw, shapes)


def weights(model):
    return draw_weights(gpt.param_shapes(model))


def draw_state(program):
    """Returns a first state, without compiling the model's slow initializers."""
    shardings = jax.tree.map(lambda x: x.sharding, program.abstract)
    # The outer `jit` does not donate, which would warn of weights that are quantized.
    create = jax.jit(lambda w: program.from_params(w), out_shardings=shardings)
    return create(draw_weights(program.weight_shapes))


def close(actual, expected, tolerance):
    """Asserts that each array is within `tolerance` of its largest entry."""

    def check(path, a, b):
        a, b = np.asarray(a), np.asarray(b)
        worst = np.abs(a - b).max() / np.abs(b).max()
        assert worst <= tolerance, f"{jax.tree_util.keystr(path)}: {worst:.1e}"

    jax.tree.map_with_path(check, actual, expected)
