"""Optimizers, metrics and counters at sizes beyond 2**31; only shapes are traced."""

import jax
import numpy as np
import pytest

from jaxlab import config
from jaxlab.health import fingerprint
from jaxlab.islands.streaming.arrays import Programs
from jaxlab.training import run_info
from jaxlab.training.fit.footprint import abstract_batch
from jaxlab.training.program import build_program
from tests.support.cases import campaign_except

pytestmark = pytest.mark.slow

SIZES = {
    8: "",
    70: "--model.layers 80 --model.width 8192 --model.heads 64 --model.mlp 28672",
}
REPLICAS = "--mesh.replica 2 --optimizer"
INT8 = "--optimizer.comm-dtype int8 --optimizer.error-feedback"
OPTIMIZERS = {
    "adamw": "--ema 0.99",
    "muon": "--optimizer muon",
    "lora": "--lora.rank 16 --frozen-dtype int8",
    "noloco": f"{REPLICAS} noloco {INT8} --optimizer.exchange-inner mu nu",
    "gossip": f"{REPLICAS} gossip",
    "diloco": f"{REPLICAS} diloco {INT8}",
}


def build(billions, flags=""):
    arguments = f"llama3_8b --mesh.fsdp 4 {SIZES[billions]} {flags}".split()
    return build_program(config.parse(arguments), 128_256)


@pytest.mark.parametrize("billions", campaign_except(SIZES, 70))
@pytest.mark.parametrize(
    "optimizer",
    campaign_except(OPTIMIZERS, "adamw", "muon", "lora", "noloco", "gossip"),
)
def test_step_and_its_metrics(optimizer, billions):
    program = build(billions, OPTIMIZERS[optimizer])
    with jax.set_mesh(program.mesh):
        _, shapes = program.step.eval_shape(program.abstract, abstract_batch(program))
    weights = run_info.count_weights(program)
    assert weights // 10**9 == billions
    assert program.model.flops(8192) > 5 * weights
    if program.outer:
        values = {name: np.ones(x.shape, x.dtype) for name, x in shapes.items()}
        scalars = program.strategy.step_metrics(program.abstract, 50_000, values)
        assert scalars["noloco/bytes"] > 1000 * weights


@pytest.mark.parametrize("billions", campaign_except(SIZES, 70))
def test_island_exchange_and_corruption_check(billions):
    shapes = build(billions).weight_shapes
    params = jax.tree.leaves(shapes)
    programs = Programs(params, donate=True)
    index = np.int32(0)

    def exchange(params):
        theta = programs.take(params, index)
        sent = programs.encode(params, index, theta, np.float32(1), theta)
        rates = np.ones(4, np.float32)
        arguments = rates, theta, (sent, sent), np.float32(0.5)
        theta, *_ = programs.exchange(params, index, theta, *arguments)
        return fingerprint(programs.put(params, index, theta))

    with jax.set_mesh(programs.mesh):
        assert jax.eval_shape(exchange, params).shape == ()
