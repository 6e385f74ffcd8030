"""Compares the convergence of data parallelism, DiLoCo, NoLoCo and local training.

    python -m benchmarks.noloco.convergence > convergence.json    # 8 replicas, 3 seeds
    python -m benchmarks.noloco.convergence --replicas 16 --seeds 0 1 2

All arms train the same byte-level GPT on the same tokens in the same order. Each step
has `rows` sequences per replica, and the data-parallel arm gets them all. Replicas are
simulated on one device by `jax.vmap`, with the same results as on separate devices. H
is the number of steps between exchanges.

The paper (arXiv 2506.10911) gives NoLoCo half the H of DiLoCo; here each H is an arm.
`loss` is that of the averaged weights and `replica_loss` the mean of the replicas'
losses, in nats per byte on held-out documents. `bytes` is a replica's traffic per step,
as a fraction of the float32 weights.
"""

import dataclasses
import json
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from benchmarks.common.report import print_report
from jaxlab import config, data, optim, optimizers
from jaxlab._compat import cpu_compiler_options
from jaxlab.cli import run_main
from jaxlab.core.state import parameter_count
from jaxlab.core.step import mean_gradient, summed_loss
from jaxlab.errors import ConfigError
from jaxlab.models import gpt
from jaxlab.system.flags import parse_options

NESTEROV = dict(momentum=0.6, nesterov=True)
ALL = dict(pairing="all", gamma=0.0)
INT8 = dict(wire_dtype="int8", error_feedback=True)
MOMENTS = dict(exchange_inner=("mu", "nu"))
ARMS: dict[str, dict[str, Any] | None] = {
    "dp": None,  # one model, one all-reduce a step
    "local": dict(inner_steps=None),
    "diloco H25": dict(inner_steps=25, **ALL),
    "diloco H25 nesterov": dict(inner_steps=25, **ALL, **NESTEROV),
    "diloco H25 int8 nesterov": dict(inner_steps=25, **ALL, **INT8, **NESTEROV),
    # These match NoLoCo's traffic at H 6 for 8 and 16 replicas, and then at H 25.
    "diloco H11 int8 nesterov": dict(inner_steps=11, **ALL, **INT8, **NESTEROV),
    "diloco H12 int8 nesterov": dict(inner_steps=12, **ALL, **INT8, **NESTEROV),
    "diloco H45 int8 nesterov": dict(inner_steps=45, **ALL, **INT8, **NESTEROV),
    "diloco H49 int8 nesterov": dict(inner_steps=49, **ALL, **INT8, **NESTEROV),
    "noloco H25": dict(inner_steps=25),
    "noloco H25 gamma 0": dict(inner_steps=25, gamma=0.0, check=False),
    "noloco H25 nesterov": dict(inner_steps=25, **NESTEROV),
    "noloco H25 nesterov moments": dict(inner_steps=25, **NESTEROV, **MOMENTS),
    "noloco H25 nesterov moments groups of 4": dict(
        inner_steps=25, group_size=4, **NESTEROV, **MOMENTS
    ),
    "noloco H6 int8 nesterov": dict(inner_steps=6, **INT8, **NESTEROV),
    "noloco H25 int8 nesterov": dict(inner_steps=25, **INT8, **NESTEROV),
}


@dataclasses.dataclass(frozen=True)
class Options:
    """Held-out loss of low-communication training on one small model, as JSON."""

    replicas: int = 8
    """replicas, simulated on one device"""
    seeds: tuple[int, ...] = (0, 1, 2)
    """seeds for initialization, data order and pairing"""
    arms: tuple[str, ...] = tuple(ARMS)
    """arms to run (keys of ARMS)"""
    steps: int = 1500
    """inner steps"""
    rows: int = 4
    """per-replica batch size, in sequences"""
    seq_len: int = 64
    """sequence length, in bytes"""
    lr: float = 4e-3
    """peak learning rate of AdamW: linear warm-up, cosine decay to a tenth"""
    layers: int = 2
    """number of transformer blocks"""
    width: int = 64
    """width of the model"""
    corpus: str = "pydocs"
    """text; see jaxlab.config.Data"""
    muon: bool = False
    """use Muon (MuLoCo, arXiv 2505.23725), scaled to AdamW's update size"""
    b1: float = 0.9
    """momentum of AdamW"""


class Setting:
    """The model, data and inner optimizer that all arms share."""

    def __init__(self, options: Options) -> None:
        tokens = data.open_tokens(data.prepare(options.corpus, "bytes"))
        shape = config.GPT(layers=options.layers, width=options.width, heads=4)
        self.options = options
        self.model = config.resolve_model(shape, tokens.tokenizer.vocab_size)
        self.apply = gpt.GPT(self.model).apply
        self.tokens = tokens
        held_out = data.eval_batches(
            tokens.eval, length=options.seq_len, batch=128, limit=16, spread=False
        )
        self.held_out = jax.tree.map(lambda *x: np.concatenate(x), *held_out)
        recipe = config.AdamW(options.lr, options.b1, warmup=100, warmup_from_zero=True)
        if options.muon:
            like_adamw = {"consistent_rms": 0.2, "weight_decay": 0.1}
            recipe = optimizers.Optax(
                "contrib.muon", like_adamw, options.lr, warmup=100
            )
        self.rate = recipe.learning_rate(options.steps)
        self.inner = recipe.build(options.steps)

    def batches(self, seed: int, chunk: int) -> Iterator[Any]:
        """Yields batches [step, replica, sequence, token], `chunk` steps at a time."""
        o = self.options
        dataset = data.train_batches(
            self.tokens.train,
            length=o.seq_len,
            batch=o.replicas * o.rows,
            seed=seed,
        )
        for first in range(0, o.steps, chunk):
            steps = [dataset[i] for i in range(first, min(first + chunk, o.steps))]
            shape = (len(steps), o.replicas, o.rows, o.seq_len)
            yield jax.tree.map(lambda *x, s=shape: np.stack(x).reshape(s), *steps)

    def loss(self, params: optax.Params) -> jax.Array:
        """Held-out loss of one model, nats per byte."""
        sums = partial(summed_loss, params, apply=self.apply, z_loss=0.0)
        _, (nll, count) = jax.lax.map(sums, self.held_out)
        return nll.sum() / count.sum()


Arm = tuple[Any, Any, Callable[[Any, Any], Any]]


def build_arm(setting: Setting, hyper: dict[str, Any] | None, seed: int) -> Arm:
    """Returns an arm's initial parameters and state, and its step function.

    All have a leading replica axis; the data-parallel arm has a single replica.
    """
    o = setting.options
    params = gpt.init_params(setting.model, jax.random.key(seed))
    gradient = partial(mean_gradient, apply=setting.apply)
    if hyper is None:
        state = jax.tree.map(lambda x: x[None], setting.inner.init(params))

        def central(params, state, batch):
            rows = jax.tree.map(lambda x: x.reshape(1, -1, x.shape[-1]), batch)
            single = jax.tree.map(lambda x: x[0], (params, state))
            grads, _ = gradient(single[0], rows)
            updates, state = setting.inner.update(grads, single[1], single[0])
            new = optax.apply_updates(single[0], updates), state
            return jax.tree.map(lambda x: x[None], new)

        return optim.replicate(params, 1), state, central

    outer = dict(axis_size=o.replicas, seed=seed) | hyper
    inner_steps = outer.pop("inner_steps")
    tx = optim.noloco(setting.inner, inner_steps=None, adopt_loaded=False, **outer)
    state = optim.replicate(tx.init(params), o.replicas)
    axes = optim.replica_axes(state)

    def local(params, state, batch):
        grads, _ = gradient(params, jax.tree.map(lambda x: x[None], batch))
        updates, state = tx.update(grads, state, params)
        params = optax.apply_updates(params, updates)
        if inner_steps is None:
            return params, state
        return optim.outer_step(params, state, inner_steps=inner_steps, **outer)

    step = jax.vmap(
        local, in_axes=(0, axes, 0), out_axes=(0, axes), axis_name="replica"
    )
    return optim.replicate(params, o.replicas), state, step


def relative_traffic(setting: Setting, hyper: dict[str, Any] | None) -> float:
    """Returns a replica's traffic per step, as a fraction of the float32 weights."""
    outer = hyper or dict(inner_steps=1, **ALL)
    if outer["inner_steps"] is None:
        return 0.0
    params = jax.eval_shape(partial(gpt.init_params, setting.model), jax.random.key(0))
    sent = optim.exchange_bytes(
        params, axis_size=setting.options.replicas, inner=setting.inner, **outer
    )
    return sent / outer["inner_steps"] / (4 * parameter_count(params))


def replica_std(params: optax.Params) -> jax.Array:
    """Standard deviation between replicas, root mean square over the weights."""
    leaves = jax.tree.leaves(params)
    squares = sum(jnp.sum(jnp.var(x, axis=0)) for x in leaves)
    return jnp.sqrt(squares / sum(x[0].size for x in leaves))


def train(setting: Setting, name: str, seed: int, chunk: int = 25) -> dict[str, Any]:
    """Trains one arm with one seed."""
    params, state, step = build_arm(setting, ARMS[name], seed)
    options = (
        cpu_compiler_options("float32") if jax.default_backend() == "cpu" else None
    )

    @partial(jax.jit, donate_argnums=(0, 1), compiler_options=options)
    def run_chunk(params, state, batches):
        def scan_step(carry, batch):
            params, state = step(*carry, batch)
            return (params, state), replica_std(params)

        (params, state), std = jax.lax.scan(scan_step, (params, state), batches)
        return params, state, std

    mean_loss = jax.jit(lambda p: setting.loss(optim.mean_params(p)))
    each_loss = jax.jit(lambda p: jax.lax.map(setting.loss, p))
    begin, stds = time.perf_counter(), []
    for batches in setting.batches(seed, chunk):
        params, state, std = run_chunk(params, state, batches)
        stds += np.asarray(std).tolist()
    peak = max(stds)
    rates = [float(setting.rate(i)) for i in range(len(stds))]
    after = slice(150, None, 25)  # after the warm-up, at a fixed phase of the rounds
    correlation = None
    if peak > 1e-6 and len(stds) > 300:
        correlation = float(np.corrcoef(stds[after], rates[after])[0, 1])
    return {
        "arm": name,
        "seed": seed,
        "loss": float(mean_loss(params)),
        "replica_loss": float(jnp.mean(each_loss(params))),
        "bytes": relative_traffic(setting, ARMS[name]),
        "std_peak": peak,
        "std_last": stds[-1],
        "std_lr_correlation": correlation,
        "seconds": time.perf_counter() - begin,
    }


def summarize(results: list[dict[str, Any]]) -> dict[str, Any]:
    """Mean and standard deviation over the seeds of each arm."""
    table = {}
    for arm in dict.fromkeys(r["arm"] for r in results):
        rows = [r for r in results if r["arm"] == arm]
        losses = [r["loss"] for r in rows]
        table[arm] = {
            "loss": statistics.mean(losses),
            "loss_sd": statistics.stdev(losses) if len(losses) > 1 else None,
            "replica_loss": statistics.mean(r["replica_loss"] for r in rows),
            "bytes": rows[0]["bytes"],
            "std_peak": statistics.mean(r["std_peak"] for r in rows),
            "std_last": statistics.mean(r["std_last"] for r in rows),
        }
    return table


def main(arguments: list[str]) -> None:
    """Trains all arms, seed by seed, and prints JSON."""
    options = parse_options(
        Options, arguments, "python -m benchmarks.noloco.convergence"
    )
    for arm in options.arms:
        if arm not in ARMS:
            raise ConfigError(f"unknown arm {arm!r}; choose from {', '.join(ARMS)}")
    setting = Setting(options)
    results = []
    for seed in options.seeds:
        for arm in options.arms:
            results.append(train(setting, arm, seed))
            print(json.dumps(results[-1]), file=sys.stderr, flush=True)
    num_params = parameter_count(gpt.init_params(setting.model, jax.random.key(0)))
    report = {
        "options": dataclasses.asdict(options),
        "parameters": num_params,
        "summary": summarize(results),
        "runs": results,
    }
    print_report(report, "optax")


if __name__ == "__main__":
    run_main(main)
