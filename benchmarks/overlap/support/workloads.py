"""The programs that `links` times, each in the modes of `parallel.overlap`."""

import dataclasses
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np
from jax import P, lax

from jaxlab import config
from jaxlab._compat import cpu_compiler_options
from jaxlab.commands._overlap_tune import make_random_batch
from jaxlab.models import hf
from jaxlab.overlap import Policy, overlap
from jaxlab.parallel import collectives
from jaxlab.parallel.mesh import partition_spec
from jaxlab.training import build_program
from jaxlab.training.fit.footprint import abstract_batch

TOKENS, WIDTH, HIDDEN = 1024, 1024, 8192
TRAIN_FLAGS = (
    "gpt_bytes --model.layers 2 --model.scan --model.width 768 --model.heads 12 "
    "--model.kv-heads 12 --model.mlp 2048 --batch-size 8 --seq-len 128 --mesh.data 1"
)
PUBLIC_MODEL, PROMPT_TOKENS = "HuggingFaceTB/SmolLM2-135M-Instruct", 384
RESIZED_LAYERS = 4
WIDTHS = (576, 1152, 1728)
"""Multiples of the public model's width, so that three devices can share the heads."""


class Workload(NamedTuple):
    """A jitted function and its arguments."""

    fn: Any
    mesh: jax.sharding.Mesh
    abstract: tuple[Any, ...]
    make_args: Callable[[], tuple[Any, ...]]


def build_sublayer(gathers: bool, backward: bool, mode: str) -> Workload:
    """Builds all-gather + matmul, or matmul + reduce-scatter."""
    mesh = jax.sharding.Mesh(np.array(jax.devices()), ("t",))
    specs, k, n = (P("t"), P(None, "t")), WIDTH, HIDDEN
    if not gathers:
        specs, k, n = specs[::-1], n, k

    @jax.shard_map(mesh=mesh, in_specs=specs, out_specs=specs[1])
    def layer(x, w):
        if gathers:
            return lax.all_gather(x, "t", tiled=True) @ w
        return lax.psum_scatter(x @ w, "t", tiled=True)

    forward = _apply_mode(layer, mode)
    gradient = jax.grad(lambda x, w: (forward(x, w) ** 2).sum(), (0, 1))
    abstract = tuple(
        jax.ShapeDtypeStruct(shape, np.float32, sharding=jax.NamedSharding(mesh, spec))
        for shape, spec in zip([(TOKENS, k), (k, n)], specs, strict=True)
    )
    fn = _jit(gradient if backward else forward)
    return Workload(fn, mesh, abstract, lambda: tuple(map(_sample, abstract)))


def build_train_step(mode: str, fsdp: int = 1) -> Workload:
    """Builds the step of `jaxlab train`, with its loss and AdamW."""
    program = build_program(_parse_run(mode, fsdp), 256)

    def make_args():
        state = jax.tree.map(partial(_sample, scale=0.0), program.abstract)
        params = jax.tree.map(_sample, program.abstract.params)
        return state._replace(params=params), make_random_batch(program)

    abstract = program.abstract, abstract_batch(program)
    return Workload(program.step, program.mesh, abstract, make_args)


def resize_model(sizes: Any, width: int) -> Any:
    """Returns a model's sizes at another width, with few layers so that it stays fast.

    The vocabulary shrinks with the depth, which keeps the output head's share.
    """
    vocab = sizes.vocab * RESIZED_LAYERS // sizes.layers
    return dataclasses.replace(
        sizes,
        layers=RESIZED_LAYERS,
        width=width,
        heads=sizes.heads * width // sizes.width,
        kv_heads=sizes.kv_heads * width // sizes.width,
        mlp=sizes.mlp * width // sizes.width,
        vocab=vocab - vocab % jax.device_count(),
    )


def build_public_model(mode: str, width: int | None = None) -> Workload:
    """Builds the forward pass of a pretrained model on one sequence.

    With `width`, it is resized and has random weights.
    """
    sizes: Any = dataclasses.replace(hf.load_config(PUBLIC_MODEL), scan=True)
    if width is not None:
        sizes = resize_model(sizes, width)
    run = dataclasses.replace(_parse_run("off"), model=sizes)
    program: Any = build_program(run, sizes.vocab)
    model, mesh, weights = program.model, program.mesh, program.weight_shapes
    apply = model.apply if mode == "off" else model.apply_manual(mesh.size)
    forward = _apply_mode(lambda params, ids: apply(params, ids[0], None), mode)
    if mode != "off":
        specs = collectives.param_specs(model.logical_axes)
        logits = partition_spec(("batch", None, "vocab"))
        forward = collectives.shard_map_over_mesh(forward, specs, logits, mesh)
    ids = np.arange(PROMPT_TOKENS, dtype=np.int32).reshape(1, 1, -1)
    tokens = _place(ids, jax.NamedSharding(mesh, P()))

    def make_args():
        if width is not None:
            return jax.tree.map(_sample, weights), tokens
        shardings = jax.tree.map(lambda x: x.sharding, weights)
        return hf.load_params(PUBLIC_MODEL, sizes, shardings)[1], tokens

    return Workload(_jit(forward), mesh, (weights, tokens), make_args)


class Case(NamedTuple):
    """A row of the table."""

    build: Callable[[str], Workload]
    baselines: tuple[str, ...] = ("plain",)
    """The modes that use XLA's collectives."""
    processes: int = 4


CASES = {
    "gather": Case(partial(build_sublayer, True, False)),
    "scatter": Case(partial(build_sublayer, False, False)),
    "gather_gradient": Case(partial(build_sublayer, True, True)),
    "scatter_gradient": Case(partial(build_sublayer, False, True)),
    "train_step": Case(build_train_step, ("off", "plain")),
    "train_step_fsdp": Case(partial(build_train_step, fsdp=2), ("off", "plain")),
    "smollm2": Case(build_public_model, ("off", "plain"), 3),  # it has 3 KV heads
    **{
        f"width_{n}": Case(partial(build_public_model, width=n), ("off", "plain"), 3)
        for n in WIDTHS
    },
}


def _parse_run(mode: str, fsdp: int = 1) -> Any:
    tensor = jax.device_count() // fsdp
    flags = f"--mesh.fsdp {fsdp} --mesh.tensor {tensor} --parallel.overlap {mode}"
    return config.parse(f"{TRAIN_FLAGS} {flags}".split())


def _apply_mode(fn: Callable[..., Any], mode: Any) -> Callable[..., Any]:
    if mode in ("off", "plain"):
        return fn
    mode, _, chunks = mode.partition(":")
    form, _, variant = mode.partition("-")
    save_gathered = {"": None, "saved": True, "regather": False}[variant]
    policy = Policy(form, int(chunks or 1), save_gathered)
    return overlap(fn, policy=policy, on_skip="error")


def _jit(fn: Callable[..., Any]) -> Any:
    return jax.jit(fn, compiler_options=cpu_compiler_options("float32"))


def _sample(like: Any, scale: float = 0.03) -> jax.Array:
    values = np.random.default_rng(0).random(like.shape, np.float32) * 2 - 1
    return _place(np.asarray(values * scale, like.dtype), like.sharding)


def _place(values: np.ndarray, sharding: Any) -> jax.Array:
    return jax.make_array_from_callback(values.shape, sharding, values.__getitem__)
