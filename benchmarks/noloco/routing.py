"""Measures how random routing between pipeline stages keeps replicas together.

    python -m benchmarks.noloco.routing > routing.json

It runs the trainer's step on four replicas of a small GPT, with one stage and with two.
As in the paper's ablation (arXiv 2506.10911), there is no exchange unless `inner_steps`
is set. `std` is the standard deviation across replicas (RMS over weights), `loss` the
training loss in nats per byte for each tenth of the run, and `own` the replicas' mean
held-out loss.
"""

import dataclasses
import json
import sys
from typing import Any

import jax
import numpy as np

from benchmarks.common.report import print_report
from benchmarks.noloco.convergence import replica_std
from jaxlab import config, data
from jaxlab.cli import run_main
from jaxlab.parallel.distributed import use_cpu_devices
from jaxlab.parallel.mesh import make_mesh
from jaxlab.system.flags import parse_options
from jaxlab.training import program
from jaxlab.training.inputs import load_tokens

ARMS = ((1, "fixed"), (2, "fixed"), (2, "step"))
"""(pipeline stages, routing)."""
REPLICAS, BATCH, LENGTH = 4, 16, 64


@dataclasses.dataclass(frozen=True)
class Options:
    """Replica loss and divergence, with and without random routing, as JSON."""

    steps: int = 600
    """training steps per arm"""
    inner_steps: int = 0
    """steps between exchanges; 0: no exchange"""
    seed: int = 0
    """seed for initialization, data order and routes"""


def train(stages: int, routing: Any, options: Options) -> dict[str, Any]:
    """Trains one arm."""
    every = options.inner_steps or options.steps + 1
    run = config.Run(
        steps=options.steps,
        seed=options.seed,
        model=config.GPT(layers=2, width=64, heads=4, scan=True),
        optimizer=config.NoLoCo(config.AdamW(lr=4e-3), every, routing=routing),
        mesh=config.MeshShape(replica=REPLICAS, stage=stages),
    )
    tokens = load_tokens(run.data, run.data.corpus)
    text = data.train_batches(tokens.train, length=LENGTH, batch=BATCH, seed=run.seed)
    held_out = data.eval_batches(
        tokens.eval, length=LENGTH, batch=128, limit=4, spread=False
    )
    mesh = make_mesh(run.mesh, devices=jax.devices()[: REPLICAS * stages])
    built: Any = program.build_program(run, tokens.tokenizer.vocab_size, mesh=mesh)
    result: dict[str, Any] = dict(stages=stages, routing=routing, loss=[], std=[])
    with jax.set_mesh(mesh):
        state = built.init()
        for tenth in np.array_split(np.arange(run.steps), 10):
            losses = []
            for step in tenth.tolist():
                state, metrics = built.step(state, text[step])
                losses.append(np.asarray(metrics["loss"]))
            result["loss"].append(round(float(np.mean(losses)), 4))
            result["std"].append(round(float(jax.jit(replica_std)(state.params)), 5))
        sums = [built.evaluate_each(state.params, batch, None) for batch in held_out]
    return result | {"own": built.strategy.eval_metrics(sums)["noloco/eval_loss_mean"]}


def main(arguments: list[str]) -> None:
    """Trains and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.noloco.routing")
    use_cpu_devices(config.MeshShape(replica=REPLICAS, stage=2))
    rows = []
    for arm in ARMS:
        rows.append(train(*arm, options))
        print(json.dumps(rows[-1]), file=sys.stderr, flush=True)
    report = {"benchmark": "noloco_routing", "options": dataclasses.asdict(options)}
    print_report(report | {"rows": rows})


if __name__ == "__main__":
    run_main(main)
