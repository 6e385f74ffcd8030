"""Lookups in sharded tables next to NoLoCo's manual axis, on which XLA can abort."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxlab import config
from jaxlab.data import Batch
from jaxlab.parallel.host_batch import local_rows, put_batch
from jaxlab.parallel.mesh import make_mesh
from jaxlab.training.program import build_program
from tests.strategies.support.gradients import draw_state
from tests.support.cases import campaign_except

pytestmark = pytest.mark.slow

VOCAB = 320
BATCH_SIZE = 16


@dataclasses.dataclass(frozen=True)
class Bigram:
    """A custom model with a plain lookup."""

    table_axes: tuple[str | None, str | None]

    def build(self, vocab):
        def init(key):
            return {"table": jax.random.normal(key, (vocab, 32)) / 8}

        def apply(weights, tokens):
            return jnp.tanh(weights["table"][tokens]) @ weights["table"].T

        return init, apply, {"table": self.table_axes}


def gpt(**fields):
    return config.GPT(layers=1, width=32, heads=4, mlp=64, vocab=VOCAB, **fields)


def train(shape, fields):
    """Returns the trainable weights and the gradient norms after two steps."""
    run = config.Run(
        mesh=shape,
        batch_size=BATCH_SIZE,
        seq_len=16,
        optimizer=config.NoLoCo(inner=config.AdamW(lr=1e-2, warmup=1), inner_steps=2),
        **fields,
    )
    devices = jax.devices()[: np.prod([*shape.axes().values()])]
    mesh = make_mesh(shape, devices=devices)
    program = build_program(run, VOCAB, mesh=mesh)
    tokens = np.random.default_rng(0).integers(0, 300, (1, BATCH_SIZE, 17), np.int32)
    mask = np.ones(tokens[..., 1:].shape, np.float32)
    batch = Batch(tokens[..., :-1], tokens[..., 1:], mask, None)
    with jax.set_mesh(mesh):
        is_gpt = isinstance(run.model, config.GPT)
        state = draw_state(program) if is_gpt else program.init()
        batch = put_batch(mesh, batch, BATCH_SIZE, local_rows(mesh, BATCH_SIZE))
        for _ in range(2):
            state, metrics = program.step(state, batch)
    return jax.device_get((state.params, metrics["grad_norm"]))


FSDP_TENSOR = config.MeshShape(replica=2, data=1, fsdp=2, tensor=2)
DATA_TENSOR = config.MeshShape(replica=2, data=2, tensor=2)
DATA_FSDP = config.MeshShape(replica=2, data=2, fsdp=2)
TRAINABLE_TOKENS = dict(
    model=gpt(tied=False), lora=config.LoRA(rank=2), trainable_tokens=(3, 200)
)
CASES = {
    "experts": (DATA_TENSOR, dict(model=gpt(experts=4))),
    "trainable-tokens": (FSDP_TENSOR, TRAINABLE_TOKENS),
    "custom": (FSDP_TENSOR, dict(model=Bigram(("vocab", "embed")))),
    "custom-unnamed": (FSDP_TENSOR, dict(model=Bigram((None, "embed")))),
    "custom-no-tensor": (DATA_FSDP, dict(model=Bigram(("vocab", "embed")))),
}


@pytest.mark.parametrize("case", campaign_except(CASES, "trainable-tokens", "custom"))
def test_sharded_replicas_train_like_unsharded_ones(case):
    shape, fields = CASES[case]
    actual = train(shape, fields)
    expected = train(config.MeshShape(replica=2, data=1), fields)
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=2e-3, atol=2e-4),
        actual,
        expected,
    )
