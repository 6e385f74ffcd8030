"""On an H100, shipped configs repeat no matmul or attention, and store no logits."""

import dataclasses

import numpy as np
import pytest

from jaxlab import config
from jaxlab.commands.overlap import open_mesh
from jaxlab.overlap.analysis import aot
from jaxlab.system.package import shipped_configs
from jaxlab.training.fit import footprint, search
from jaxlab.training.program import build_valid_program
from tests.models.support.work import count_work

pytestmark = [pytest.mark.slow, pytest.mark.requires("jax_cuda13_plugin", "tokamax")]

CONFIGS = [name for name in shipped_configs() if not name.startswith("gui_")]


def draw_run(name, seed):
    """Returns a shipped config with two layers, and a drawn length, window and cap."""
    rng = np.random.default_rng([seed, CONFIGS.index(name)])
    run = config.load(name)
    length = int(rng.integers(65, 700))
    if run.parallel.overlap == "ring":
        length *= run.mesh.tensor
    model = dataclasses.replace(
        run.model,
        layers=2,
        dtype="bfloat16",
        window=[None, int(rng.integers(1, length))][rng.integers(2)],
        scales=config.Scales(attention_cap=[None, None, 50.0][rng.integers(3)]),
    )
    data = dataclasses.replace(run.data, isolate_documents=bool(rng.integers(2)))
    return dataclasses.replace(run, model=model, seq_len=length, data=data)


def check_least_work(run, mesh):
    program = build_valid_program(run, 2048, mesh)
    with aot.trace_for(mesh):
        batch = footprint.abstract_batch(program)
        work = count_work(program.step.trace(program.abstract, batch))
    c = program.run.model
    attention = 2 * (c.heads + c.kv_heads) * c.head_dim
    mlp = (2 if c.activation == "gelu" else 3) * c.mlp
    weights = c.layers * c.width * (attention + mlp)
    assert work["flops"] == 6 * weights * run.batch_size * run.seq_len
    assert work["forward"] == work["backward"] == c.layers * run.grad_accum_steps
    assert work["logits"] == 0


@pytest.mark.seeds(0)
@pytest.mark.parametrize("name", CONFIGS)
def test_the_first_candidate_does_the_least_work(name, seed):
    run = draw_run(name, seed)
    mesh = open_mesh("cuda:h100:8", run.mesh)
    check_least_work(next(search.list_candidates(run, mesh)), mesh)


@pytest.mark.parametrize(
    "flags, count",
    [
        ("--data.isolate-documents", 1),
        ("--model.window 99 --model.pattern window full", 2),
        ("--model.scales.attention-cap 50", 2),
    ],
)
def test_dots_repeats_only_elementwise_work(flags, count):
    sizes = "gpt_1b --model.layers 2 --batch-size 16 --seq-len 333 --model.remat dots"
    run = config.parse(f"{sizes} {flags}".split())
    check_least_work(run, open_mesh(f"cuda:h100:{count}", run.mesh))
