"""Measures how much longer a model takes to trace with `overlap` than without.

    python -m benchmarks.overlap.tracing > tracing.json     # a minute

The model has unrolled transformer layers on 4 CPU devices, with automatic, explicit or
manual axes. Both sides start with JAX's caches empty, and take turns. Times are CPU
seconds of `jax.jit(f).trace(...)`, and of that and lowering; nothing is compiled.
"""

import dataclasses
import functools
import statistics
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from benchmarks.common.machine import median_and_range
from benchmarks.common.report import print_report
from jaxlab.cli import run_main
from jaxlab.overlap import Policy, overlap
from jaxlab.overlap.transform import plan_rewrite
from jaxlab.system.flags import parse_options

STYLES = "automatic", "explicit", "manual"
TOKENS, COLUMNS, ROWS = P(None, "t"), P(None, "t"), P("t")
WEIGHTS = {
    **dict.fromkeys("qkv", ((64, 8, 8), COLUMNS)),
    "out": ((8, 8, 64), ROWS),
    **dict.fromkeys(("gate", "up"), ((64, 128), COLUMNS)),
    "down": ((128, 64), ROWS),
}


@dataclasses.dataclass(frozen=True)
class Options:
    """Options of the benchmark."""

    layers: int = 16
    """unrolled layers"""
    repeats: int = 3
    """measurements of each side"""


def apply_layer(style: str, x_btd: jax.Array, w: dict[str, jax.Array]) -> jax.Array:
    """Applies attention and a gated MLP with sequence parallelism."""

    def normalize_and_gather(x: jax.Array) -> jax.Array:
        x *= lax.rsqrt(jnp.mean(x * x, -1, keepdims=True) + 1e-6)
        if style == "manual":
            return lax.all_gather(x, "t", axis=1, tiled=True)
        annotate = jax.reshard if style == "explicit" else lax.with_sharding_constraint
        return annotate(x, P())

    def project(subscripts: str, x: jax.Array, w: jax.Array) -> jax.Array:
        if style == "explicit":
            return jnp.einsum(subscripts, x, w, out_sharding=TOKENS)
        y = jnp.einsum(subscripts, x, w)
        if style == "manual":
            return lax.psum_scatter(y, "t", scatter_dimension=1, tiled=True)
        return lax.with_sharding_constraint(y, TOKENS)

    if style == "automatic":
        w = {k: lax.with_sharding_constraint(w[k], WEIGHTS[k][1]) for k in w}
    h = normalize_and_gather(x_btd)
    q, k, v = (jnp.einsum("btd,dhk->bthk", h, w[name]) for name in "qkv")
    scores = jnp.einsum("bthk,bshk->bhts", q, k) / 8**0.5
    mask = jnp.tril(jnp.ones(scores.shape[-2:], bool))[None, None]
    attention = jax.nn.softmax(jnp.where(mask, scores, -1e9))
    mixed = jnp.einsum("bhts,bshk->bthk", attention, v)
    x_btd += project("bthk,hkd->btd", mixed, w["out"])
    h = normalize_and_gather(x_btd)
    hidden = jax.nn.silu(h @ w["gate"]) * (h @ w["up"])
    return x_btd + project("btf,fd->btd", hidden, w["down"])


def build_loss(style: str, layers: int) -> Callable[..., jax.Array]:
    """Returns a loss of all layers' weights and an input."""

    def model(weights: Any, x: jax.Array) -> jax.Array:
        return functools.reduce(functools.partial(apply_layer, style), weights, x)

    if style == "manual":
        specs = [{name: spec for name, (_, spec) in WEIGHTS.items()}] * layers
        model = jax.shard_map(model, in_specs=(specs, TOKENS), out_specs=TOKENS)
    return lambda weights, x: jnp.sum(model(weights, x) ** 2)


def time_tracing(fn: Callable[..., Any], args: Any) -> tuple[float, float]:
    """Returns the CPU seconds to trace, and to trace and lower."""
    jax.clear_caches()
    start = time.process_time()
    traced = jax.jit(fn).trace(*args)
    tracing = time.process_time() - start
    traced.lower()
    return tracing, time.process_time() - start


def measure(style: str, options: Options) -> dict[str, Any]:
    """Times the forward pass and the gradient in one style."""
    kind = AxisType.Explicit if style == "explicit" else AxisType.Auto
    mesh = jax.make_mesh((4,), ("t",), axis_types=(kind,))

    def array(shape: tuple[int, ...], spec: P) -> jax.ShapeDtypeStruct:
        return jax.ShapeDtypeStruct(
            shape, "float32", sharding=NamedSharding(mesh, spec)
        )

    weights = [{name: array(*form) for name, form in WEIGHTS.items()}] * options.layers
    args, ring = (weights, array((2, 16, 64), TOKENS)), Policy(mode="ring")
    loss = build_loss(style, options.layers)
    overlapped = overlap(loss, policy=ring, on_skip="error")
    with jax.set_mesh(mesh):
        report = plan_rewrite(loss, *args, policy=ring)
        results: dict[str, Any] = {"forward_rings": len(report.rewritten)}
        for name, wrap in {"forward": lambda f: f, "gradient": jax.grad}.items():
            runs = [
                [time_tracing(wrap(f), args) for f in (loss, overlapped)]
                for _ in range(options.repeats)
            ]
            for i, stage in enumerate(("trace", "trace_and_lower")):
                before, after = ([run[side][i] for run in runs] for side in (0, 1))
                results[f"{name}_{stage}"] = {
                    "baseline_seconds": median_and_range(before),
                    "overlap_seconds": median_and_range(after),
                    "ratio": statistics.median(after) / statistics.median(before),
                }
    return results


def main(arguments: list[str]) -> None:
    """Measures all styles and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.overlap.tracing")
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", 4)
    setup = dataclasses.asdict(options)
    results = {style: measure(style, options) for style in STYLES}
    print_report(setup | results)


if __name__ == "__main__":
    run_main(main)
