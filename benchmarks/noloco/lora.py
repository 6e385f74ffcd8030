"""Compares gossip, NoLoCo, DiLoCo and data parallelism on LoRA for a pretrained model.

    python -m benchmarks.noloco.lora > lora.json

Each method is a run of `jaxlab train finetune_hf` on the same tokens (questions about
the standard library and their docstrings), with the same inner optimizer. Replicas are
virtual CPU devices. Data parallelism runs on one device, which gives the same update as
four; `base` is the pretrained model. `loss` is in nats per held-out token, and `bytes`
is what one replica sends in the entire run. `noloco` and `diloco` exchange in int8, and
`float32` is NoLoCo without compression. Runs resume from `--out`.
"""

import dataclasses
import json
import subprocess
import sys
from pathlib import Path
from typing import Any, Literal

from benchmarks.common.report import print_report
from benchmarks.training.finetune import make_conversations
from jaxlab import config, optim, training
from jaxlab.cli import run_main
from jaxlab.errors import UserError
from jaxlab.optimizers import choose_optimizer
from jaxlab.system.files import write_text
from jaxlab.system.flags import parse_options

Method = Literal["base", "gossip", "noloco", "float32", "diloco", "dp"]


@dataclasses.dataclass(frozen=True)
class Options:
    """Held-out loss and traffic of fine-tuning on several replicas, as JSON."""

    methods: tuple[Method, ...] = ("gossip", "noloco", "diloco", "dp", "base")
    """the methods to compare"""
    replicas: int = 4
    """number of replicas"""
    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct"
    """name on the Hub, or a folder"""
    rank: int = 16
    """LoRA rank; 0 trains all weights"""
    steps: int = 48
    """steps, each of one sequence per replica"""
    seq_len: int = 64
    """sequence length, in tokens"""
    inner_steps: int = 6
    """steps between exchanges (H)"""
    lr: float = 1e-3
    """peak learning rate of AdamW"""
    seed: int = 0
    """seed for the adapters, data order and pairing"""
    out: str = "runs/noloco_lora"
    """folder for the corpus and the runs"""


def build_run(method: str, options: Options) -> config.Run:
    """Returns a method's config."""
    flags = {
        "init.path": options.model,
        "out": Path(options.out, method),
        "data.corpus": Path(options.out, "docstrings.jsonl"),
        "data.eval-fraction": 0.1,
        "lora.rank": options.rank,
        "steps": 1 if method == "base" else options.steps,
        "batch-size": options.replicas,
        "seq-len": options.seq_len,
        "seed": options.seed,
        "optimizer.lr": 1e-12 if method == "base" else options.lr,
        "model.remat": "none",
        "evaluate.every": 0,
        "evaluate.batches": 2,
        "checkpoint.every": 24,
        "sample.tokens": 0,
    }
    run: Any = config.parse(["finetune_hf", *(f"--{k}={v}" for k, v in flags.items())])
    if method in ("base", "dp"):
        return run
    outer = config.NoLoCo(
        run.optimizer, options.inner_steps, comm_dtype="int8", error_feedback=True
    )
    if method == "float32":
        outer = config.NoLoCo(run.optimizer, options.inner_steps)
    if method == "diloco":
        outer = dataclasses.replace(outer, pairing="all", gamma=0.0)
    if method == "gossip":
        outer = choose_optimizer(run.optimizer, "gossip")
    mesh = config.MeshShape(replica=options.replicas, data=1)
    return dataclasses.replace(run, optimizer=outer, mesh=mesh)


def train(method: str, options: Options) -> dict[str, Any]:
    """Trains in a new process, and returns the last value of each metric."""
    run, path = build_run(method, options), Path(options.out, f"{method}.json")
    config.save(run, path)
    command = [sys.executable, "-m", "jaxlab", "train", str(path)]
    if subprocess.run(command, stdout=sys.stderr).returncode:
        raise UserError(f"training with {method} failed; see its output above")
    rows = training.read_jsonl(Path(run.out, "metrics.jsonl"))
    return {tag: value for row in rows for tag, value in row.items()}


def main(arguments: list[str]) -> None:
    """Trains with each method, and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.noloco.lora")
    texts = ("\n".join(x["content"] for x in talk) for talk in make_conversations(400))
    Path(options.out).mkdir(parents=True, exist_ok=True)
    write_text(
        Path(options.out, "docstrings.jsonl"),
        "".join(json.dumps({"text": text}) + "\n" for text in texts),
    )
    metrics = {method: train(method, options) for method in options.methods}
    _, adapters = training.load_trainable(Path(options.out, options.methods[0]))
    all_reduce = optim.exchange_bytes(
        adapters, axis_size=options.replicas, pairing="all"
    )
    sent = {"base": 0, "dp": options.steps * all_reduce}
    rows = [
        {
            "method": method,
            "loss": round(last["eval/loss"], 4),
            "replica_loss": last.get("noloco/eval_loss_mean"),
            "bytes": sent[method] if method in sent else int(last["noloco/bytes"]),
        }
        for method, last in metrics.items()
    ]
    report = {
        "benchmark": "noloco_lora",
        "options": dataclasses.asdict(options),
        "rows": rows,
    }
    print_report(report)


if __name__ == "__main__":
    run_main(main)
