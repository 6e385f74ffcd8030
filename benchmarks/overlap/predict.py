"""Predicts the time of train steps on 8 H100s, with and without `overlap`.

    make bench BENCH=benchmarks/overlap/predict.py    # needs the CUDA plugin

Each step is compiled ahead of time, and `support.timeline` times the schedule by rates
that are fitted to published measurements. Nothing is run. See docs/results/overlap.md.

- `default`: XLA inserts the collectives, with its default options.
- `maxtext`: the same program with MaxText's options.
- `ring`: rings everywhere, with `compiler_options("cuda")`, as in the trainer. Its
  schedule is also timed with permutes by the copy engines.
"""

import dataclasses
import inspect
import json
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import jax

from benchmarks.common.report import print_report
from benchmarks.overlap.calibrate import H100_COPY_ENGINES
from benchmarks.overlap.schedule import GPU
from benchmarks.overlap.support.cost_model import H100
from benchmarks.overlap.support.timeline import predict_time
from jaxlab import config
from jaxlab.cli import run_main
from jaxlab.commands import overlap as command
from jaxlab.errors import UserError
from jaxlab.overlap.tuning.xla_options import maxtext_options
from jaxlab.system.flags import parse_options

H100_CAPABILITY = 9, 0
COMPILE_ONLY = {
    "xla_backend_optimization_level": 0,
    "xla_gpu_disable_gpuasm_optimizations": True,
    "xla_llvm_disable_expensive_passes": True,
}
"""Autotuning needs a device. The rest shorten code generation, after scheduling."""

Step = tuple[Any, tuple[Any, ...], Any]
"""A jitted step, its abstract arguments, and its mesh."""


def build_trainer_step(flags: str, mode: str) -> Step:
    """Builds the step of `jaxlab train FLAGS`, without its compiler options."""
    from jaxlab.training.program import build_program

    run = config.parse([*flags.split(), "--parallel.overlap", mode])
    mesh = command.open_mesh(GPU, run.mesh)
    program = build_program(run, command.vocab_size(run), mesh=mesh)
    shardings = jax.tree.map(lambda x: x.sharding, program.abstract)
    step = jax.jit(
        inspect.unwrap(program.step), donate_argnums=0, out_shardings=(shardings, None)
    )
    return step, (program.abstract, command.abstract_batch(program)), mesh


def build_layers_step(
    mode: str,
    *,
    width: int,
    hidden: int,
    heads: int,
    batch: int,
    tensor: int,
    length: int = 2048,
    shard_width: bool = False,
) -> Step:
    """Builds an SGD step of four scanned, rematerialized, auto-sharded Llama layers.

    Activations are sharded along the sequence, or with `shard_width` along the width,
    as by MaxText's `tensor` axis. The devices that `tensor` leaves are used for FSDP.
    """
    import jax.numpy as jnp
    from jax import lax

    from jaxlab import overlap

    layers, kv_heads, head_dim = 4, 8, 128
    mesh = overlap.target_mesh(GPU, {"f": 8 // tensor, "t": tensor})
    stream = ("f", None, "t") if shard_width else ("f", "t", None)
    columns, rows = ("f", "t"), ("t", "f")
    weights = {
        "q": ((width, heads * head_dim), columns),
        "k": ((width, kv_heads * head_dim), columns),
        "v": ((width, kv_heads * head_dim), columns),
        "out": ((heads * head_dim, width), rows),
        "gate": ((width, hidden), columns),
        "up": ((width, hidden), columns),
        "down": ((hidden, width), rows),
    }

    def constrain(x, *spec):
        return lax.with_sharding_constraint(x, jax.NamedSharding(mesh, jax.P(*spec)))

    def normalize(x):
        wide = x.astype(jnp.float32)
        wide *= lax.rsqrt(jnp.mean(wide * wide, -1, keepdims=True) + 1e-6)
        y = constrain(wide.astype(x.dtype), *stream)
        return y if shard_width else constrain(y, "f", None, None)

    def project(x, w):
        return constrain(x @ w, "f", None, "t")

    def layer(x, w):
        w = {name: constrain(w[name], *spec) for name, (_, spec) in weights.items()}
        y = normalize(x)
        q, k, v = (project(y, w[n]).reshape(batch, length, -1, head_dim) for n in "qkv")
        y = jax.nn.dot_product_attention(
            q, k, v, is_causal=True, implementation="cudnn"
        )
        y = constrain(y.reshape(batch, length, -1), "f", None, "t")
        x += constrain(y @ w["out"], *stream)
        y = normalize(x)
        y = jax.nn.silu(project(y, w["gate"])) * project(y, w["up"])
        return x + constrain(y @ w["down"], *stream), None

    def loss(params, x):
        body = jax.checkpoint(layer, prevent_cse=False)
        y = lax.scan(body, constrain(x, *stream), params)[0]
        return jnp.mean(y.astype(jnp.float32) ** 2)

    policy = overlap.Policy("ring", save_gathered=True)
    objective = overlap.overlap(loss, policy=policy) if mode != "off" else loss

    def step(params, x):
        value, grads = jax.value_and_grad(objective)(params, x)
        return jax.tree.map(lambda p, g: p - 1e-3 * g, params, grads), value

    def array(shape, spec):
        sharding = jax.NamedSharding(mesh, jax.P(*spec))
        return jax.ShapeDtypeStruct(shape, jnp.bfloat16, sharding=sharding)

    params = {
        name: array((layers, *shape), (None, *spec))
        for name, (shape, spec) in weights.items()
    }
    shardings = jax.tree.map(lambda x: x.sharding, params)
    jitted = jax.jit(step, donate_argnums=0, out_shardings=(shardings, None))
    return jitted, (params, array((batch, length, width), stream)), mesh


def build_mlp_step(mode: str) -> Step:
    """Builds the gradients of a sequence-parallel MLP of Llama 3 70B's size."""
    import jax.numpy as jnp

    from jaxlab import overlap

    tokens, width, hidden = 8192, 8192, 28672
    mesh = overlap.target_mesh(GPU, {"t": 8})
    rows, columns, replicated = (
        jax.NamedSharding(mesh, spec)
        for spec in (jax.P("t"), jax.P(None, "t"), jax.P())
    )

    def loss(x, up, down):
        x = jax.lax.with_sharding_constraint(x, replicated)
        y = jax.lax.with_sharding_constraint(jax.nn.gelu(x @ up) @ down, rows)
        return jnp.mean(y.astype(jnp.float32) ** 2)

    shardings = rows, columns, rows
    jit = partial(jax.jit, in_shardings=shardings, out_shardings=(None, shardings))
    step = jax.value_and_grad(loss, (0, 1, 2))
    if mode != "off":
        policy = overlap.Policy("ring")
        step = overlap.overlap(jit(step), policy=policy)
    shapes = (tokens, width), (width, hidden), (hidden, width)
    avals = tuple(jax.ShapeDtypeStruct(shape, jnp.bfloat16) for shape in shapes)
    return jit(step), avals, mesh


_LLAMA_70B = partial(
    build_layers_step, width=8192, hidden=28672, heads=64, batch=4, tensor=8
)
_LLAMA_8B = partial(build_layers_step, width=4096, hidden=14336, heads=32, batch=8)
_TENSOR_8 = "--mesh.data 1 --mesh.fsdp 1 --mesh.tensor 8"
CASES: dict[str, Callable[[str], Step]] = {
    "llama3_70b_trainer": partial(
        build_trainer_step,
        "llama3_8b --model.layers 8 --model.width 8192 --model.heads 64 "
        "--model.mlp 28672 --batch-size 4 --seq-len 2048 "
        f"--grad-accum-steps 1 {_TENSOR_8}",
    ),
    "llama3_70b_layers": _LLAMA_70B,
    "llama3_70b_layers_one_sequence": partial(_LLAMA_70B, batch=1, length=8192),
    "llama3_70b_mlp": build_mlp_step,
    "llama3_8b_layers_fsdp": partial(_LLAMA_8B, tensor=4, shard_width=True),
    "gpt_1b": partial(build_trainer_step, f"gpt_1b {_TENSOR_8}"),
    "gpt_124m": partial(
        build_trainer_step, "gpt_124m --mesh.data 2 --mesh.tensor 4 --model.scan"
    ),
}
MODES = {"default": "off", "maxtext": "off", "ring": "ring-saved"}
COLUMNS = tuple(MODES)


@dataclasses.dataclass(frozen=True)
class Options:
    """Predicted step times on 8 H100s, with and without `overlap`, as JSON."""

    cases: tuple[str, ...] = tuple(CASES)
    """the steps to compile"""


def predict_case(case: str, columns: tuple[str, ...]) -> dict[str, dict[str, Any]]:
    """Compiles and summarizes one row of the table."""
    from jaxlab.overlap import compiler_options
    from jaxlab.overlap._compat import absent_gpu_options, assume_cudnn

    row = {}
    for column in columns:
        with assume_cudnn(H100_CAPABILITY):
            step, avals, mesh = CASES[case](MODES[column])
            with jax.set_mesh(mesh):
                lowered = step.lower(*avals)
        options = {} if column == "default" else maxtext_options("gpu")
        if MODES[column] != "off":
            options = compiler_options(GPU)
        options = options | absent_gpu_options() | COMPILE_ONLY
        with assume_cudnn(
            H100_CAPABILITY
        ):  # the partitioner lowers cuDNN's calls again
            row[column] = summarize(lowered.compile(options))
        print(case, column, json.dumps(row[column]), file=sys.stderr, flush=True)
    return row


def summarize(compiled: Any) -> dict[str, Any]:
    """Returns a compiled step's predicted time, traffic and memory per device."""
    from jaxlab.overlap import schedule_report

    report = schedule_report(compiled)
    assert report.temporary_bytes
    predicted = predict_time(compiled, H100)
    by_copies = predict_time(compiled, H100_COPY_ENGINES).seconds
    return {
        "predicted_ms": round(predicted.seconds * 1e3, 2),
        "predicted_ms_with_copy_engines": round(by_copies * 1e3, 2),
        "model_error": H100.error,
        "predicted_exposed_ms": round(predicted.exposed_seconds * 1e3, 2),
        "sent_gib": round(report.sent_bytes / 2**30, 2),
        "temporary_gib": round(report.temporary_bytes / 2**30, 2),
        "matmuls": report.n_dots,
        "not_analyzed": report.unknown,
    }


def main(arguments: list[str]) -> None:
    """Compiles all cases and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.overlap.predict")
    if unknown := [case for case in options.cases if case not in CASES]:
        raise UserError(f"there is no case {unknown[0]}; choose from {list(CASES)}")
    jax.config.update("jax_platforms", "cpu")  # else the CUDA plugin looks for a GPU

    cases = {case: predict_case(case, COLUMNS) for case in options.cases}
    report = {"what": "prediction", "target": GPU}
    print_report(report | {"cases": cases})


if __name__ == "__main__":
    run_main(main)
