"""Training speed: jaxlab's loop, its bare jitted step, and PyTorch.

python -m benchmarks.training.throughput > throughput.json
python -m benchmarks.training.throughput --dtype bfloat16 --activation swiglu
python -m benchmarks.training.throughput --dtype both --no-loop --no-eager
python -m benchmarks.training.throughput --preset 124m --dtype bfloat16 --seq-len 2048
python -m benchmarks.training.throughput --torch-python .venv-peers/bin/python

All arms train the same weights on the same batches with the same mathematics:
RMSNorm, rotary embeddings, causal attention (torch: `scaled_dot_product_attention`),
tied output, clipping at 1 and AdamW (torch: fused; bf16 by autocast). Before
anything is timed, their losses over three steps must agree.

Each arm is a process of its own, and they take turns, so that each has its own
allocator and noise affects all of them. On CPU, `torch_*` is torch as its
users run it and `torch_*_tuned` has the malloc settings that jaxlab's scripts give
themselves (`jaxlab.system.allocator`). `mfu` is the model's FLOPs (PaLM, appendix B)
over the best matmul rate that any arm reached in the same run.

The default model has 6 layers of width 256, GELU and a vocabulary of 8,192, and a batch
has 16 sequences of 256 tokens. One CPU device computes jaxlab's step in micro-batches
of 1,024 tokens. Only jaxlab's full loop includes data loading, logging and the monitor.
Without bfloat16 instructions, a lead in bfloat16 only reflects PyTorch's slow
emulation.
"""

import contextlib
import dataclasses
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np

from benchmarks.common.report import print_report
from jaxlab import config
from jaxlab.cli import run_main
from jaxlab.errors import UserError
from jaxlab.system import allocator
from jaxlab.system.flags import parse_options

PRESETS = {
    "tiny": dict(layers=6, width=256, heads=4, vocab=8192),
    "124m": dict(layers=12, width=768, heads=12, vocab=50304),
    "350m": dict(layers=24, width=1024, heads=16, vocab=50304),
}
CHECKED_STEPS = 3
TOLERANCE = {"float32": 1e-4, "bfloat16": 1e-2}  # of the losses, relative
LR, DECAY = 3e-4, 0.1


@dataclasses.dataclass(frozen=True)
class Options:
    """Training throughput of jaxlab and PyTorch on one device, as JSON."""

    preset: Literal["tiny", "124m", "350m"] = "tiny"
    """size of the model"""
    activation: Literal["gelu", "swiglu"] = "gelu"
    """MLP of the model"""
    dtype: Literal["float32", "bfloat16", "both"] = "float32"
    """compute dtype; both: interleave their arms, and report each under its name"""
    batch_size: int = 16
    """sequences a step"""
    seq_len: int = 256
    """tokens a sequence"""
    rounds: int = 5
    """interleaved rounds; medians and extremes are reported"""
    steps: int = 4
    """steps of an arm in a round"""
    torch: bool = True
    """compare with torch, where it is installed"""
    loop: bool = True
    """also measure jaxlab's full loop"""
    eager: bool = True
    """also measure torch without torch.compile"""
    untuned: bool = True
    """on CPU, also measure torch without jaxlab's malloc settings"""
    first_step: bool = True
    """also measure the time to the first step, with a cold and a warm cache"""
    torch_python: str = ""
    """interpreter that has torch and jaxlab; default: the one that runs this"""


def model_of(options: Options) -> config.GPT:
    """Returns the config of the model that both frameworks build."""
    assert options.dtype != "both", "each worker has one dtype"
    shape = PRESETS[options.preset]
    model = config.GPT(**shape, activation=options.activation, dtype=options.dtype)
    return config.resolve_model(model, shape["vocab"])


def batch_of(options: Options, step: int) -> np.ndarray:
    """Returns a step's tokens, int32[batch, length + 1], from a skewed distribution."""
    random = np.random.default_rng(step)
    vocab = PRESETS[options.preset]["vocab"]
    uniform = random.random((options.batch_size, options.seq_len + 1))
    return (vocab * uniform**3).astype(np.int32)


# --------------------------------------------------------------- the workers


class Arm(NamedTuple):
    """The interface of a worker process."""

    step: Callable[[int], Any]
    """Dispatches a step on the batch with this index, and returns its loss."""
    wait: Callable[[Any], float]
    """Waits for all dispatched steps, and returns that loss as a float."""
    gemm: Callable[[int, int, int], Callable[[], Any]]
    """Returns a function that runs a matmul [m, k] @ [k, n] and waits for it."""
    memory: Callable[[], int]
    """Returns the peak memory in bytes: of the device, or on CPU of the process."""
    versions: dict[str, str]


def resident() -> int:
    """Returns this process's peak resident memory in bytes (Linux)."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def jaxlab_arm(options: Options, weights: Path) -> Arm:
    """Builds the arm of jaxlab's jitted step, and saves its weights for torch."""
    import jax
    import jax.numpy as jnp

    from jaxlab.data import Batch
    from jaxlab.parallel import cpu_dispatch
    from jaxlab.parallel.distributed import start_processes
    from jaxlab.training.program import build_program

    optimizer = config.AdamW(lr=LR, schedule="constant", warmup=0, weight_decay=DECAY)
    run = config.Run(
        model=model_of(options),
        optimizer=optimizer,
        batch_size=options.batch_size,
        seq_len=options.seq_len,
        mesh=config.MeshShape(data=1),
    )
    start_processes(run.distributed, run.mesh)
    program = build_program(run, PRESETS[options.preset]["vocab"])
    state, last_loss = [program.init()], [None]
    if not weights.exists():
        flat = jax.tree_util.tree_flatten_with_path(state[0].params)[0]
        arrays = {"/".join(k.key for k in path): np.asarray(x) for path, x in flat}
        np.savez(weights, **arrays)

    def step(index):
        nonlocal program
        tokens = batch_of(options, index)[None]
        ones = np.ones(tokens[..., 1:].shape, np.float32)
        batch = Batch(tokens[..., :-1], tokens[..., 1:], ones, None)
        with jax.set_mesh(program.mesh):
            if last_loss[0] is None and cpu_dispatch.is_synchronous():
                program = program._replace(
                    step=cpu_dispatch.compile_with_reused_memory(
                        program.step, state[0], batch
                    )
                )
            state[0], scalars = program.step(state[0], batch)
        jax.block_until_ready(last_loss)  # one step ahead, as the loop is; not more
        last_loss[0] = scalars["loss"]
        return scalars["loss"]

    def wait(loss):
        jax.block_until_ready(state[0])
        return float(loss)

    def gemm(m, k, n):
        a, b = jnp.ones((m, k), options.dtype), jnp.ones((k, n), options.dtype)
        matmul = jax.jit(jnp.matmul)
        return lambda: matmul(a, b).block_until_ready()

    def memory():
        stats = jax.devices()[0].memory_stats() or {}
        return stats.get("peak_bytes_in_use") or resident()

    device = jax.devices()[0]
    return Arm(
        step, wait, gemm, memory, {"jax": jax.__version__, "device": device.device_kind}
    )


def torch_arm(options: Options, weights: Path, compiled: bool) -> Arm:
    """Builds the PyTorch arm, with the weights that `jaxlab_arm` saved."""
    import torch

    from benchmarks.training.support import torch_gpt

    train = torch_gpt.make_step(
        model_of(options),
        weights,
        length=options.seq_len,
        lr=LR,
        weight_decay=DECAY,
        compiled=compiled,
    )

    def wait(loss):
        torch_gpt.synchronize()
        return float(loss)

    def gemm(m, k, n):
        dtype, device = getattr(torch, options.dtype), torch_gpt.DEVICE
        a, b = (torch.ones(s, dtype=dtype, device=device) for s in ((m, k), (k, n)))
        return lambda: (a @ b, torch_gpt.synchronize())

    def memory():
        cuda = torch_gpt.DEVICE.type == "cuda"
        return torch.cuda.max_memory_allocated() if cuda else resident()

    return Arm(
        lambda index: train(batch_of(options, index)),
        wait,
        gemm,
        memory,
        {"torch": torch.__version__},
    )


def loop_seconds(options: Options, folder: Path, nth: int) -> float:
    """Returns the step time of `jaxlab.train.train` in a short run's second half."""
    from jaxlab.train import train
    from jaxlab.training.metrics import read_jsonl

    run = loop_run(options, folder / f"loop_{nth}")
    train(run, log_fn=lambda line: None)
    return read_jsonl(Path(run.out) / "metrics.jsonl")[1]["time/step"]


def loop_run(options: Options, out: Path) -> config.Run:
    """Returns a run of the same shapes on the standard library's bytes."""
    return config.Run(
        out=str(out),
        steps=2 * options.steps,
        log_every=options.steps,
        batch_size=options.batch_size,
        seq_len=options.seq_len,
        model=model_of(options),
        optimizer=config.AdamW(lr=LR, schedule="constant", warmup=0),
        evaluate=config.Evaluate(every=0, batches=1),
        checkpoint=config.Checkpoint(every=0),
        sample=config.Sample(tokens=0),
        mesh=config.MeshShape(data=1),
    )


def work(kind: str, options: Options, folder: Path) -> None:
    """Runs a worker, which answers each line of stdin with a line of JSON."""
    replies = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # what libraries print is not an answer
    if kind == "jaxlab_loop":
        seconds = [loop_seconds(options, folder, 0)]  # fills the caches
        print(json.dumps({}), file=replies)
        for nth, _ in enumerate(sys.stdin, 1):
            seconds = [loop_seconds(options, folder, nth)]
            print(
                json.dumps(
                    {
                        "seconds": seconds[0],
                        "cpu_seconds": None,
                        "gemm": 0.0,
                        "memory": resident(),
                    }
                ),
                file=replies,
            )
        return
    weights = folder / "weights.npz"
    arm = (
        jaxlab_arm(options, weights)
        if kind == "jaxlab_step"
        else torch_arm(options, weights, compiled="compile" in kind)
    )
    losses = [arm.wait(arm.step(index)) for index in range(CHECKED_STEPS)]
    print(json.dumps({"losses": losses, "versions": arm.versions}), file=replies)
    model, rows = model_of(options), options.batch_size * options.seq_len
    side = 2048 if options.preset == "tiny" else 8192
    matmuls = [
        (2 * m * k * n, arm.gemm(m, k, n))
        for m, k, n in ((side, side, side), (rows, model.width, model.mlp or 0))
    ]
    for _ in sys.stdin:
        seconds = cpu = 0.0
        for _ in ("awake", "measured"):  # memory of an idle process comes back slowly
            loss, cpu, begin = None, time.process_time(), time.perf_counter()
            for i in range(options.steps):
                loss = arm.step(CHECKED_STEPS + i)
            arm.wait(loss)
            seconds = (time.perf_counter() - begin) / options.steps
            cpu = (time.process_time() - cpu) / options.steps
        rate = max(flops / min(map(timed, [f] * 3)) for flops, f in matmuls)
        print(
            json.dumps(
                {
                    "seconds": seconds,
                    "cpu_seconds": cpu,
                    "gemm": rate,
                    "memory": arm.memory(),
                }
            ),
            file=replies,
        )


def timed(function: Callable[[], Any]) -> float:
    """Returns the duration of one call in seconds."""
    begin = time.perf_counter()
    function()
    return time.perf_counter() - begin


# ------------------------------------------------------------ the measurement


@contextlib.contextmanager
def worker(arm: str, options: Options, folder: Path) -> Iterator[Callable[[str], dict]]:
    """Starts a worker; yields a function that sends a line and returns the reply."""
    kind = arm.removesuffix("_tuned")
    environment = {**os.environ, "JAXLAB_CACHE": str(folder / "cache")}
    environment.pop("GLIBC_TUNABLES", None)
    environment.pop(allocator.MODE_ENV, None)
    if arm != kind or arm.startswith("jaxlab"):
        environment = allocator.tuned_environment(environment) or environment
    program = (
        "import sys, json; sys.path.insert(0, sys.argv[1]);"
        "from benchmarks.training import throughput as t; from pathlib import Path;"
        "t.work(sys.argv[2], t.Options(**json.loads(sys.argv[3])),"
        "Path(sys.argv[4]))"
    )
    torch_python = options.torch_python if kind.startswith("torch") else ""
    process = subprocess.Popen(
        [
            torch_python or sys.executable,
            "-c",
            program,
            str(Path(__file__).parents[2]),
            kind,
            json.dumps(dataclasses.asdict(options)),
            str(folder),
        ],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=environment,
    )
    assert process.stdin and process.stdout

    def ask(line: str) -> dict:
        if line:
            print(line, file=process.stdin, flush=True)
        answer = process.stdout.readline()
        if not answer:
            raise UserError(f"the worker {arm} ended (exit {process.wait()})")
        return json.loads(answer)

    try:
        yield ask
    finally:
        process.stdin.close()
        process.wait()


def first_step_seconds(options: Options, folder: Path, name: str) -> float:
    """Returns the seconds from `python scripts/train.py` to the first logged step."""
    run = dataclasses.replace(loop_run(options, folder / name), log_every=1)
    config.save(run, folder / f"{name}.json")
    script = Path(__file__).parents[2] / "scripts" / "train.py"
    begin = time.perf_counter()
    process = subprocess.Popen(
        [sys.executable, str(script), str(folder / f"{name}.json")],
        env={**os.environ, "JAXLAB_CACHE": str(folder / f"start_{options.dtype}")},
        stdout=subprocess.DEVNULL,
    )
    rows = folder / name / "metrics.jsonl"
    while not (rows.exists() and rows.stat().st_size):
        if process.poll():
            raise UserError(f"scripts/train.py failed (exit {process.returncode})")
        time.sleep(0.01)
    seconds = time.perf_counter() - begin
    process.wait()
    return seconds


def arms_of(options: Options) -> list[str]:
    """Returns the names of the arms that this machine can run."""
    import importlib.util
    import shutil

    arms = ["jaxlab_step"]
    if options.loop:
        arms.append("jaxlab_loop")
    if options.torch and (options.torch_python or importlib.util.find_spec("torch")):
        peers = ["torch_eager"] if options.eager else []
        if shutil.which("c++") or shutil.which("g++"):
            peers.append("torch_compile")
        on_cpu = allocator.is_cpu_only(os.environ)
        arms += peers if options.untuned or not on_cpu else []
        arms += [f"{peer}_tuned" for peer in peers if on_cpu]
    return arms


class Workers(NamedTuple):
    """The running arms of one dtype, and their replies so far."""

    options: Options
    folder: Path
    ask: dict[str, Callable[[str], dict]]
    losses: dict[str, list[float]]
    versions: dict[str, str]
    rounds: list[dict[str, dict]]


def start_workers(
    options: Options, folder: Path, stack: contextlib.ExitStack
) -> Workers:
    """Starts the arms of one dtype, and checks that their losses agree."""
    ask, checked, versions = {}, {}, {}
    for arm in arms_of(options):
        ask[arm] = stack.enter_context(worker(arm, options, folder))
        ready = ask[arm]("")
        checked |= {arm: ready["losses"]} if ready else {}
        versions |= ready.get("versions", {})
    for arm, losses in checked.items():
        error = np.max(np.abs(np.divide(losses, checked["jaxlab_step"]) - 1))
        if not error < TOLERANCE[options.dtype]:
            raise UserError(
                f"{arm} computes something else: losses {losses}, "
                f"and jaxlab's are {checked['jaxlab_step']}"
            )
    return Workers(options, folder, ask, checked, versions, rounds=[])


def measure(options: Options, folder: Path) -> dict[str, Any]:
    """Measures all arms of all dtypes in interleaved rounds."""
    dtypes = list(TOLERANCE) if options.dtype == "both" else [options.dtype]
    by_dtype = {}
    with contextlib.ExitStack() as stack:
        for dtype in dtypes:
            (folder / dtype).mkdir()
            one_dtype = dataclasses.replace(options, dtype=dtype)
            by_dtype[dtype] = start_workers(one_dtype, folder / dtype, stack)
        for _ in range(options.rounds):
            for dtype, workers in by_dtype.items():
                row = {arm: ask("go") for arm, ask in workers.ask.items()}
                workers.rounds.append(row)
                print(dtype, json.dumps(row), file=sys.stderr)
    reports = {dtype: summarize(workers) for dtype, workers in by_dtype.items()}
    return reports if options.dtype == "both" else reports[options.dtype]


def summarize(workers: Workers) -> dict[str, Any]:
    """Returns the report of one dtype; measures its first step, if that is enabled."""
    from jaxlab.models.gpt import train_flops_per_token

    options, folder, arms, checked, versions, rounds = workers
    tokens = options.batch_size * options.seq_len
    flops = train_flops_per_token(model_of(options), options.seq_len)
    gemm = max(answer["gemm"] for row in rounds for answer in row.values())
    results = {}
    for arm in arms:
        rates = [tokens / row[arm]["seconds"] for row in rounds]
        cpu = [row[arm]["cpu_seconds"] for row in rounds]
        # Per round, not of the medians: both arms had the same noise.
        ratios = [row[arm]["seconds"] / row["jaxlab_step"]["seconds"] for row in rounds]
        results[arm] = {
            "tokens_per_second": statistics.median(rates),
            "spread": [min(rates), max(rates)],
            "cpu_seconds_per_step": statistics.median(cpu) if cpu[0] else None,
            "mfu": statistics.median(rates) * flops / gemm,
            "peak_memory_bytes": rounds[-1][arm]["memory"],
            "jaxlab_step_over_this": statistics.median(ratios),
            "ratio_spread": [min(ratios), max(ratios)],
        }
    return {
        "options": dataclasses.asdict(options),
        "worker_versions": versions,
        "losses": checked,
        "gemm_flops": gemm,
        "flops_per_token": flops,
        "arms": results,
        "first_step_seconds": {
            name: first_step_seconds(options, folder, name)
            for name in ("nothing_cached", "warm")
            if options.first_step
        },
    }


def main(arguments: list[str]) -> None:
    """Measures and prints JSON."""
    options = parse_options(Options, arguments, "benchmarks/training/throughput.py")
    with tempfile.TemporaryDirectory() as folder:
        print_report(measure(options, Path(folder)))


if __name__ == "__main__":
    run_main(main)
