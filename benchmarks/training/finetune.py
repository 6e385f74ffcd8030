"""LoRA fine-tuning on CPU: `jaxlab train finetune_hf` against TRL with peft.

python -m benchmarks.training.finetune > finetune.json
python -m benchmarks.training.finetune --batch-size 8 --seq-len 512 --rounds 1

Every measurement is a new process with empty compilation and token caches, and the arms
take turns. All train adapters on every matrix of the layers, in float32, on the same
conversations, with the loss on the answers, and with equally many tokens in a step.
Tokens/s counts no padding and leaves out the first step. Peak memory is that of the
entire process, which for jaxlab also evaluates and generates a sample.

`trl_default` has TRL's defaults: padded batches and gradient checkpointing.
`trl_tuned_N` has N threads, packs the conversations, computes one sequence at a time
without checkpointing, and gets jaxlab's malloc settings.
"""

import dataclasses
import importlib
import importlib.metadata
import inspect
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks.common.machine import median_and_range
from benchmarks.common.report import print_report
from jaxlab.cli import run_main
from jaxlab.errors import ConfigError, UserError
from jaxlab.system import allocator
from jaxlab.system.flags import parse_options

MODULES = """argparse ast calendar collections datetime decimal difflib functools
inspect itertools logging os pathlib random shutil socket statistics tarfile
threading""".split()
"""Standard library modules whose docstrings are the answers."""
PACKAGES = "jax", "torch", "transformers", "peft", "trl"
LR = 3e-4

Report = Callable[[float], None]
"""Records that a step has finished, with its number of real tokens."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Start-up time, tokens/s and peak memory of LoRA fine-tuning, as JSON."""

    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct"
    """name on the Hub"""
    rank: int = 16
    """LoRA rank"""
    batch_size: int = 4
    """packed sequences a step"""
    seq_len: int = 256
    """tokens a sequence"""
    steps: int = 4
    """steps of a run, the first included"""
    rounds: int = 3
    """interleaved rounds; medians and extremes are reported"""
    threads: tuple[int, ...] = ()
    """thread counts of the tuned TRL arms; empty: all cores, and half of them"""
    trl_default: bool = True
    """also measure TRL with its default settings"""
    torch_python: str = ""
    """interpreter that has TRL and jaxlab; default: the one that runs this"""


def make_conversations(count: int = 200) -> list[list[dict[str, str]]]:
    """Returns questions about the standard library, answered by its docstrings."""
    answers = {}
    for module in MODULES:
        for name, value in vars(importlib.import_module(module)).items():
            text = inspect.getdoc(value) if callable(value) else None
            if text and 60 <= len(text) <= 600:
                answers.setdefault(text, f"{module}.{name}")
    return [
        [
            {"role": "user", "content": f"What does `{answers[text]}` do in Python?"},
            {"role": "assistant", "content": text},
        ]
        for text in random.Random(0).sample(sorted(answers), count)
    ]


def train_jaxlab(options: Options, corpus: Path, report: Report) -> None:
    """Trains as `jaxlab train finetune_hf` does."""
    import jax

    from jaxlab import config
    from jaxlab.train import train

    flags = f"--init.path {options.model} --lora.rank {options.rank} "
    flags += f"--batch-size {options.batch_size} --seq-len {options.seq_len} "
    flags += f"--steps {options.steps} --optimizer.lr {LR}"
    run = config.parse(["finetune_hf", "--data.corpus", str(corpus), *flags.split()])

    def callback(step: int, state: Any, metrics: Any) -> None:
        jax.block_until_ready(state)
        report(options.batch_size * options.seq_len)

    train(run, callback=callback)


def packing_efficiency(options: Options, corpus: Path) -> float:
    """Returns the fraction of jaxlab's packed positions that are real tokens."""
    from jaxlab import data
    from jaxlab.data.packing import pack

    cache = str(corpus.parent / "tokens")
    tokens = data.open_tokens(data.prepare(str(corpus), options.model, cache=cache))
    flags = tokens.flags("train")
    assert flags is not None
    return 1 - pack(flags, options.seq_len).padding


def train_trl(options: Options, corpus: Path, report: Report, tuned: bool) -> None:
    """Trains with TRL's `SFTTrainer`."""
    datasets, peft, transformers, trl = map(
        importlib.import_module, ("datasets", "peft", "transformers", "trl")
    )
    talks = [json.loads(line)["messages"] for line in corpus.read_text().splitlines()]
    tokenizer = transformers.AutoTokenizer.from_pretrained(options.model)
    lengths = [*map(len, tokenizer.apply_chat_template(talks)["input_ids"])]
    per_step = round(options.batch_size * options.seq_len * len(talks) / sum(lengths))
    settings: dict[str, Any] = {"per_device_train_batch_size": per_step}
    if tuned:
        settings = {
            "packing": True,
            "per_device_train_batch_size": 1,
            "gradient_accumulation_steps": options.batch_size,
            "gradient_checkpointing": False,
        }
    counts = []

    class Trainer(trl.SFTTrainer):
        def training_step(self, model: Any, inputs: Any, *rest: Any) -> Any:
            mask = inputs.get("attention_mask")  # packed sequences have no padding
            real = inputs["input_ids"].numel() if mask is None else mask.sum()
            counts.append(int(real))
            return super().training_step(model, inputs, *rest)

    class Callback(transformers.TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            report(sum(counts))
            counts.clear()

    Trainer(
        options.model,
        trl.SFTConfig(
            "out",
            max_steps=options.steps,
            max_length=options.seq_len,
            learning_rate=LR,
            use_cpu=True,
            bf16=False,
            model_init_kwargs={"dtype": "float32"},
            report_to="none",
            **settings,
        ),
        train_dataset=datasets.Dataset.from_list(
            [{"prompt": talk[:-1], "completion": talk[-1:]} for talk in talks]
        ),
        processing_class=tokenizer,
        peft_config=peft.LoraConfig(
            r=options.rank,
            lora_alpha=32,
            target_modules="all-linear",
            task_type="CAUSAL_LM",
        ),
        callbacks=[Callback()],
    ).train()


def work(arm: str, settings: str, corpus: str) -> None:
    """Runs an arm, and prints a line of JSON after each step."""
    replies = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # what libraries print is not an answer

    def report(tokens: float) -> None:
        print(json.dumps([time.time(), time.process_time(), tokens]), file=replies)

    options = Options(**json.loads(settings))
    if arm == "jaxlab":
        train_jaxlab(options, Path(corpus), report)
    else:
        train_trl(options, Path(corpus), report, tuned=arm != "trl_default")


def run_arm(
    arm: str, options: Options, corpus: Path, efficiency: float
) -> dict[str, float]:
    """Measures one run; `efficiency` is the real fraction of its reported tokens."""
    environment = {**os.environ, "JAX_PLATFORMS": "cpu", "HF_HUB_OFFLINE": "1"}
    for name in ("GLIBC_TUNABLES", allocator.MODE_ENV, "OMP_NUM_THREADS"):
        environment.pop(name, None)
    if arm != "trl_default":
        environment = allocator.tuned_environment(environment) or environment
    if arm.startswith("trl_tuned"):
        environment["OMP_NUM_THREADS"] = arm.rpartition("_")[2]
    program = (
        "import sys; sys.path.insert(0, sys.argv[1]);"
        "from benchmarks.training.finetune import work; work(*sys.argv[2:])"
    )
    settings = json.dumps(dataclasses.asdict(options))
    arguments = [str(Path(__file__).parents[2]), arm, settings, str(corpus)]
    python = sys.executable
    if arm != "jaxlab" and options.torch_python:
        python = os.path.abspath(options.torch_python)
    with tempfile.TemporaryDirectory() as folder:
        begin = time.time()
        with subprocess.Popen(
            [python, "-c", program, *arguments],
            stdout=subprocess.PIPE,
            env=environment | {"JAXLAB_CACHE": folder},
            cwd=folder,
        ) as process:
            steps = [json.loads(line) for line in process.stdout or ()]
            _, status, usage = os.wait4(process.pid, 0)
    if status or len(steps) != options.steps:
        raise UserError(f"{arm} failed after {len(steps)} steps; its output is above")
    (first, first_cpu, _), (last, last_cpu, _) = steps[0], steps[-1]
    tokens = efficiency * sum(count for *_, count in steps[1:])
    return {
        "first_step_seconds": first - begin,
        "first_step_cpu_seconds": first_cpu,
        "tokens_per_step": tokens / (options.steps - 1),
        "tokens_per_second": tokens / (last - first),
        "tokens_per_cpu_second": tokens / (last_cpu - first_cpu),
        "peak_memory_gib": usage.ru_maxrss / 2**20,
    }


def measure(options: Options, folder: Path) -> dict[str, Any]:
    """Measures all arms in interleaved rounds."""
    from jaxlab.data import hub

    hub.resolve(options.model, files=hub.WEIGHTS)  # downloads are not timed
    corpus = folder / "talks.jsonl"
    rows = (json.dumps({"messages": talk}) + "\n" for talk in make_conversations())
    corpus.write_text("".join(rows))
    cores = len(os.sched_getaffinity(0))
    threads = options.threads or sorted({cores, max(cores // 2, 1)}, reverse=True)
    peers = ["trl_default"] if options.trl_default else []
    peers += [f"trl_tuned_{count}" for count in threads]
    arms = {"jaxlab": packing_efficiency(options, corpus)} | dict.fromkeys(peers, 1.0)
    rounds = []
    for _ in range(options.rounds):
        rounds.append({})
        for arm, efficiency in arms.items():
            rounds[-1][arm] = run_arm(arm, options, corpus, efficiency)
            print(arm, json.dumps(rounds[-1][arm]), file=sys.stderr)

    def summarize(value: Callable[[dict, str], float]) -> dict[str, Any]:
        names = rounds[0]["jaxlab"]
        return {k: median_and_range([value(row, k) for row in rounds]) for k in names}

    return {
        "options": dataclasses.asdict(options),
        "arms": {arm: summarize(lambda row, k, arm=arm: row[arm][k]) for arm in arms},
        # Per round, not of the medians: both arms had the same noise.
        "jaxlab_over": {
            arm: summarize(lambda row, k, arm=arm: row["jaxlab"][k] / row[arm][k])
            for arm in peers
        },
    }


def main(arguments: list[str]) -> None:
    """Measures and prints JSON."""
    options = parse_options(Options, arguments, "benchmarks/training/finetune.py")
    if options.steps < 2:
        raise ConfigError(f"--steps is {options.steps}, and must be at least 2")
    with tempfile.TemporaryDirectory() as folder:
        print_report(measure(options, Path(folder)), *PACKAGES)


if __name__ == "__main__":
    run_main(main)
