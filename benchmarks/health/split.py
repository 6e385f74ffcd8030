"""Compares the monitor's split of step time with what was injected, by kind of loop.

    python -m benchmarks.health.split > split.json     # 1 minute

Each loop trains an MLP, and gets a delay in one place:

- `input`, `host`: the loader sleeps, or Python spins, for a step's time between steps.
- `in_step`: the wrapped function sleeps for that long before it calls the jitted one.
- `hidden`: the loader sleeps for a third of that while the device runs, at no cost.

Except with `hidden`, the loop waits for each step. The reference is the delay by the
loop's own clock; the rest of the time is the device's, so a framework's own Python
counts against the monitor. An error is a fraction of the step time. Equinox is measured
if it is installed.
"""

import dataclasses
import importlib.util
import tempfile
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from flax import linen, nnx
from flax.training.train_state import TrainState

from benchmarks.common.report import print_report
from jaxlab.cli import run_main
from jaxlab.health import monitor
from jaxlab.health.detectors.step_times.step_log import read_times
from jaxlab.system.flags import parse_options

WIDTH = 512
CAUSE_BY_DELAY = dict(input="input", host="host", in_step="host", hidden="input")
Loop = tuple[Callable[[jax.Array], Any], Callable[[], Any]]
"""A step function, and a function that returns the current parameters."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Errors of the split of step time, as JSON."""

    steps: int = 20
    """steps of each trial"""
    batch: int = 2048
    """examples in a step"""
    quick: bool = False
    """a few small steps"""


def compute_loss(layer: Callable[..., Any], x: jax.Array) -> jax.Array:
    """Returns the loss of a layer that is applied twice."""
    return (layer(jnp.tanh(layer(x))) ** 2).mean()


def build_nnx() -> Loop:
    """Returns a step that updates its model in place, and returns None."""
    model = nnx.Linear(WIDTH, WIDTH, rngs=nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, optax.sgd(0.01), wrt=nnx.Param)

    @nnx.jit
    def train_step(model, optimizer, x):
        optimizer.update(model, nnx.grad(compute_loss)(model, x))

    return lambda x: train_step(model, optimizer, x), lambda: model


def build_linen() -> Loop:
    """Returns a step whose only output is a `TrainState`, which is donated."""
    model = linen.Dense(WIDTH)
    params = model.init(jax.random.key(0), jnp.ones(WIDTH))
    state = TrainState.create(apply_fn=model.apply, params=params, tx=optax.sgd(0.01))

    @jax.jit(donate_argnums=0)
    def train_step(state, x):
        grad = jax.grad(lambda p: compute_loss(lambda x: model.apply(p, x), x))
        return state.apply_gradients(grads=grad(state.params))

    def step(x):
        nonlocal state
        return (state := train_step(state, x))

    return step, lambda: state


def build_equinox() -> Loop:
    """Returns a step under `filter_jit`, which waits for its result."""
    eqx = importlib.import_module("equinox")
    model = eqx.nn.Linear(WIDTH, WIDTH, key=jax.random.key(0))

    @eqx.filter_jit
    def train_step(model, x):
        grads = eqx.filter_grad(lambda m: compute_loss(jax.vmap(m), x))(model)
        return jax.tree.map(lambda w, g: w - 0.01 * g, model, grads)

    def step(x):
        nonlocal model
        return (model := train_step(model, x))

    return step, lambda: model


def build_method() -> Loop:
    """Returns a method that keeps its state, and returns None."""
    grad = jax.grad(lambda w, x: compute_loss(lambda x: x @ w, x))
    update = jax.jit(lambda w, x: w - 0.01 * grad(w, x))

    class Trainer:
        w, key = jnp.eye(WIDTH), jax.random.key(0)

        def step(self, x):
            self.key, _ = jax.random.split(self.key)
            self.w = update(self.w, x)

    trainer = Trainer()
    return trainer.step, lambda: trainer.w


def run_trial(loop: Loop, where: str, options: Options) -> dict[str, float]:
    """Returns the step time, and the largest error of a cause."""
    (step, get_params), x = loop, jnp.ones((options.batch, WIDTH))
    delay, injected = 0.0, []
    for _ in range(3):
        start = time.monotonic()
        step(x)
        jax.block_until_ready(get_params())
        delay = (time.monotonic() - start) / (3 if where == "hidden" else 1)

    def inject(*places: str) -> None:
        if where in places:
            is_idle = all(w.is_ready() for w in jax.tree.leaves(get_params()))
            start = time.monotonic()
            while time.monotonic() < start + delay:
                if where != "host":
                    time.sleep(delay)
            injected.append((time.monotonic() - start) * is_idle)

    with tempfile.TemporaryDirectory() as folder:
        with monitor(folder, profile="never") as health:
            step_fn = health.wrap(lambda x: inject("in_step") or step(x))
            for number in range(options.steps):
                health.step(number)
                with health.section("input"):
                    inject("input", "hidden")
                inject("host")
                step_fn(x)
                if where != "hidden":
                    jax.block_until_ready(get_params())
            jax.block_until_ready(get_params())
        times = read_times(folder)
    total = float(times.seconds.sum())
    split = {name: float(x.sum()) for name, x in (times.causes or {}).items()}
    expected = {CAUSE_BY_DELAY[where]: sum(injected), "device": total - sum(injected)}
    error = max(abs(split.get(k, 0) - expected.get(k, 0)) for k in split | expected)
    return {"step": round(total / options.steps, 4), "error": round(error / total, 3)}


def main(arguments: list[str]) -> None:
    """Measures and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.health.split")
    options = Options(3, 64, True) if options.quick else options
    loops = {"nnx": build_nnx(), "linen": build_linen(), "method": build_method()}
    if importlib.util.find_spec("equinox"):
        loops["equinox"] = build_equinox()
    report = {
        "benchmark": "health_split",
        "options": dataclasses.asdict(options),
        "loops": {
            name: {where: run_trial(loop, where, options) for where in CAUSE_BY_DELAY}
            for name, loop in loops.items()
        },
    }
    print_report(report)


if __name__ == "__main__":
    run_main(main)
