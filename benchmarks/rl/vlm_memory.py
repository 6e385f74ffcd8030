"""Estimates the memory use of `gui_osworld` on H100s, by ahead-of-time compilation.

    python -m benchmarks.rl.vlm_memory > vlm_memory.json    # needs the extra `peers`

Compiles the update of the largest batch, for full fine-tuning on the config's mesh and
for LoRA on a smaller one, and `act` for a worker's largest batch. No weights are loaded
and nothing is run.
"""

import dataclasses
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Literal

import chex
import jax
import numpy as np

from benchmarks.common.report import print_report
from jaxlab import config
from jaxlab.cli import run_main
from jaxlab.core.state import parameter_count, with_shardings
from jaxlab.models.vlm import model as vlm_model
from jaxlab.models.vlm.image_processing import ImageConfig, smart_resize
from jaxlab.models.vlm.vision_encoder import VisionSizes
from jaxlab.overlap import aot_compile, target_mesh
from jaxlab.overlap.analysis.aot import trace_for
from jaxlab.rl.config import RLRun, resolve_trainer_mesh
from jaxlab.rl.data_manager.trajectory import Batch
from jaxlab.rl.policies.api import ObservationHistory, Policy, build_act
from jaxlab.rl.policies.vlm import policy, prompts
from jaxlab.rl.policies.vlm.config import VLMSizes
from jaxlab.rl.training import update as training_update
from jaxlab.rl.training.minibatches import Minibatch
from jaxlab.rl.training.sharding import fsdp_shardings
from jaxlab.system.flags import parse_options

XLA = {
    "xla_gpu_enable_triton_gemm": False,
    "xla_disable_hlo_passes": "triton-softmax-rewriter",
    "xla_backend_optimization_level": 0,
    "xla_gpu_disable_gpuasm_optimizations": True,
}
"""Without a GPU to tune on, Triton's kernels compile slowly or not at all. Optimizing
the other kernels takes long too, and comes after the buffers are assigned."""
MODELS = {
    "gui_vlm": vlm_model.VisionGPT(  # Qwen3-VL-2B
        config.GPT(
            layers=28, width=2048, heads=16, kv_heads=8, mlp=6144, qk_norm=True
        ).resolved(151_936),
        VisionSizes(layers=24, width=1024, mlp=4096, out=2048, deep=(5, 11, 17)),
    ),
    "gui_vlm_7b": vlm_model.VisionGPT(  # Qwen2.5-VL-7B, the base of UI-TARS-1.5-7B
        config.GPT(
            layers=28,
            width=3584,
            heads=28,
            kv_heads=4,
            mlp=18944,
            tied=False,
            biases=("qkv",),
        ).resolved(152_064),
        VisionSizes(
            layers=32,
            width=1280,
            mlp=3420,
            out=3584,
            patch=14,
            places=0,
            deep=(),
            norm="rms",
            activation="swiglu",
            window=112,
            full=(7, 15, 23, 31),
        ),
        sections=(16, 24, 24),
        interleaved=False,
    ),
}
MODELS["gui_osworld"] = MODELS["gui_vlm_7b"]


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints the memory use of a config's programs in GiB per GPU, as JSON."""

    config: Literal["gui_vlm", "gui_vlm_7b", "gui_osworld"] = "gui_osworld"
    """the shipped config"""
    screen: tuple[int, int] = (1080, 1920)
    """height and width of a screenshot; the desktop tasks have 480 640"""
    system: int = 500
    """length of jaxlab's system prompt in tokens, unless policy.prompt replaces it"""
    ranks: tuple[int, ...] = (0, 16)
    """LoRA ranks; 0: full fine-tuning"""
    devices: int | None = None
    """GPUs of the trainer; None: the config's"""
    lora_devices: int = 4
    """GPUs of the trainer with LoRA, at most"""
    act: bool = True
    """also compile a rollout worker's program"""


def build_policy(sizes: VLMSizes, rank: int, options: Options) -> Policy:
    """Builds the config's policy without a tokenizer, for compilation only."""
    model = MODELS[options.config]
    text = dataclasses.replace(
        model.text, dtype=sizes.dtype, remat=sizes.remat, scan=sizes.scan
    )
    model = dataclasses.replace(model, text=text)
    images = ImageConfig(model.vision.patch, max_pixels=sizes.pixels)
    head = 14 if sizes.prompt else options.system
    prompt = prompts.PromptTemplate(
        *(np.ones(n, np.int32) for n in (head, 1, 6, 4)),
        older_response_prefix=np.ones(4, np.int32),
    )
    size = smart_resize(*options.screen, images)
    spec = policy.VLMSpec(
        model, images, size, prompt, -1, 0, text.vocab, sizes.max_new_tokens
    )
    spec = spec._replace(max_screens=sizes.history_length, exact=bool(sizes.prompt))

    def init(key: jax.Array) -> Any:
        params = vlm_model.init_params(model, key)
        text = policy.add_lora(model.text, params["text"], config.LoRA(rank), key)
        return params | {"text": text}

    act = build_act(partial(policy.prefill, spec), partial(policy.decode, spec))
    score = partial(policy.score, spec)
    return Policy(
        init,
        act,
        score,
        None,
        None,
        micro_batch_size=sizes.micro_batch_size,
        find_bucket=partial(policy.find_bucket, spec),
    )


def update_once(run: RLRun, vlm: Policy, state: Any, batch: Batch) -> Any:
    """Runs an update of one pass as a single program."""
    options = {"score": vlm.score, "run": run, "size": vlm.micro_batch_size}
    options["find_bucket"] = vlm.find_bucket
    constants = training_update.precompute_batch(state, batch, **options)
    tx = run.optimizer.build(run.steps)
    minibatch = Minibatch(constants, batch)
    return training_update.dart_step(state, minibatch, tx=tx, **options)


def measure_memory(
    function: Callable[..., Any],
    shape: config.MeshShape,
    state: chex.ArrayTree,
    *inputs: chex.ArrayTree,
) -> dict[str, float]:
    """Returns GiB per GPU for a function of a sharded state and replicated inputs."""
    target = f"cuda:h100:{shape.data * shape.fsdp}"
    mesh = target_mesh(target, shape.axes())
    replicated = jax.NamedSharding(mesh, jax.P())
    shapes = (
        with_shardings(state, fsdp_shardings(state, mesh)),
        *jax.tree.map(lambda x: x.update(sharding=replicated), inputs),
    )
    with trace_for(mesh):
        memory = aot_compile(function, shapes, target, options=XLA).memory_analysis()
    results = memory.output_size_in_bytes - memory.alias_size_in_bytes
    sizes = {
        "arguments": memory.argument_size_in_bytes,
        "temporary": memory.temp_size_in_bytes + results,
    }
    sizes = {name: round(size / 2**30, 1) for name, size in sizes.items()}
    print(sizes, file=sys.stderr, flush=True)
    return sizes


def main(arguments: list[str]) -> None:
    """Compiles and prints JSON."""
    options = parse_options(Options, arguments, "benchmarks.rl.vlm_memory")
    run, struct = config.load(options.config), jax.ShapeDtypeStruct
    screens, answer, words = (
        run.policy.history_length,
        run.policy.max_new_tokens,
        run.envs.tokens,
    )
    history_steps = policy.count_history_steps(run.policy)
    steps = training_update.padded_batch_size(
        run.groups * run.curation.n_max * run.envs.max_steps
    )
    batch = Batch(
        struct((steps, *options.screen, 3), "uint8"),
        struct((steps, words), "int32"),
        *(struct((steps, answer), dtype) for dtype in ("int32", "bool", "float32")),
        *(
            struct((steps,), dtype)
            for dtype in ("float32", "float32", "int32", "int32")
        ),
        struct((steps, history_steps), "int32"),
    )
    report = {"benchmark": "rl_vlm_memory", "options": dataclasses.asdict(options)}
    cast = partial(training_update.cast_matrices, dtype=run.rollout.dtype)
    for rank in options.ranks:
        vlm_policy = build_policy(run.policy, rank, options)
        params = jax.eval_shape(vlm_policy.init, jax.random.key(0))
        init, _ = training_update.build_learner(run, vlm_policy)
        state = jax.eval_shape(init, params)
        update = jax.jit(partial(update_once, run, vlm_policy), donate_argnums=0)
        mesh = resolve_trainer_mesh(run)
        mesh = dataclasses.replace(mesh, fsdp=options.devices or mesh.fsdp)
        if rank:
            mesh = dataclasses.replace(mesh, fsdp=min(mesh.fsdp, options.lora_devices))
        memory = measure_memory(update, mesh, state, batch)
        version = jax.tree.leaves(jax.eval_shape(cast, state.train.params))
        report[f"update, rank {rank}"] = memory | {
            "devices": mesh.data * mesh.fsdp,
            "weights": parameter_count(params),
            "version": round(
                sum(x.size * x.dtype.itemsize for x in version) / 2**30, 2
            ),
        }
    batch_size = run.rollout.buckets[-1]
    history = ObservationHistory(
        struct((batch_size, screens, *options.screen, 3), "uint8"),
        struct((batch_size, history_steps - 1, answer), "int32"),
    )
    inputs = (
        history,
        struct((batch_size, words), "int32"),
        struct((batch_size, 2), "uint32"),
        struct((), "float32"),
    )
    if options.act:
        vlm_policy = build_policy(run.policy, max(options.ranks, default=0), options)
        params = jax.eval_shape(lambda: cast(vlm_policy.init(jax.random.key(0))))
        one = config.MeshShape(data=1)
        report["act"] = measure_memory(vlm_policy.act, one, params, *inputs)
    print_report(report)


if __name__ == "__main__":
    run_main(main)
