"""An epoch of LoRA on CPU: `jaxlab train finetune_hf` against TRL with peft.

    python -m benchmarks.training.finetune --corpus code_alpaca_20k.json
    python -m benchmarks.training.finetune --corpus test.jsonl.gz --rivals padded:1

Every measurement is a new process with empty compilation and token caches, and the arms
take turns. All train adapters on every matrix of the layers, in one dtype, on the same
sample of rows, and then save the adapters. Rows with `chosen` and `rejected` get DPO.

An epoch is the time of its steps, and of the reference's log-probabilities. jaxlab's
first step includes compilation and its last one padding, so its epoch is the mean time
of the later steps, times the sequences over the batch size. The whole command is the
time of the process, in which jaxlab also evaluates twice and generates a sample.

TRL gets jaxlab's malloc settings, no activation checkpointing, and a precomputed
reference. The rival `packed:N` packs rows into N tokens, or as many as the longest has,
and `padded:N` computes N rows of similar length at a time.
"""

import dataclasses
import gzip
import importlib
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
from jaxlab.cli import run_command, run_main
from jaxlab.errors import UserError
from jaxlab.system import allocator
from jaxlab.system.flags import parse_options

MODULES = """argparse ast calendar collections datetime decimal difflib functools
inspect itertools logging os pathlib random shutil socket statistics tarfile
threading""".split()
"""Standard library modules whose docstrings are the answers."""
PACKAGES = "jax", "torch", "transformers", "peft", "trl"
HELD_OUT_ROWS = 2
ROWS_PER_TRL_STEP = 8


@dataclasses.dataclass(frozen=True)
class Options:
    """The time of an epoch and of the whole command, and peak memory, as JSON."""

    corpus: str = ""
    """JSON or JSON Lines, with instruction, input and output, question and answer, or
    chosen and rejected; default: questions about the standard library"""
    as_text: bool = False
    """join each question and its answer to plain text, so that rows share nothing"""
    rows: int = 48
    """rows to train on"""
    seed: int = 1
    """seed of their sample; settings are chosen on seed 0"""
    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct"
    """name on the Hub"""
    dtype: str = "float32"
    """compute dtype of all arms"""
    rank: int = 16
    """LoRA rank"""
    batch_size: int = 4
    """jaxlab's packed sequences a step"""
    steps: int = 0
    """stop after so many steps, and extrapolate to the epoch; 0: run it all"""
    rounds: int = 3
    """interleaved rounds; medians and extremes are reported"""
    rivals: tuple[str, ...] = ("packed:512", "padded:1", "padded:4")
    """settings of TRL"""
    threads: int = 0
    """threads of TRL; 0: one for each core"""
    baseline: str = ""
    """a checkout of another version of jaxlab, to measure too"""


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


def read_rows(options: Options) -> list[dict[str, Any]]:
    """Returns a sample of the corpus in TRL's forms, the held-out rows first."""
    if not options.corpus:
        rows = [{"prompt": x[:-1], "completion": x[-1:]} for x in make_conversations()]
    else:
        open_file: Any = gzip.open if options.corpus.endswith(".gz") else open
        with open_file(options.corpus, "rt") as file:
            is_lines = ".jsonl" in options.corpus
            records = [*map(json.loads, file)] if is_lines else json.load(file)
        rows = [convert_record(record, options.as_text) for record in records]
    return random.Random(options.seed).sample(rows, HELD_OUT_ROWS + options.rows)


def convert_pair(record: dict[str, Any]) -> dict[str, Any]:
    """Turns three strings into messages, since TRL gives strings no chat template."""
    roles = {"prompt": "user", "chosen": "assistant", "rejected": "assistant"}
    if not all(isinstance(record.get(name), str) for name in roles):
        return record
    return {
        name: [{"role": role, "content": record[name]}] for name, role in roles.items()
    }


def convert_record(record: dict[str, Any], as_text: bool) -> dict[str, Any]:
    """Returns a pair, a text, or a conversation with the template's system prompt."""
    if "chosen" in record:
        return convert_pair(record)
    parts = (record.get(name) for name in ("question", "instruction", "input"))
    question = "\n\n".join(filter(None, parts))
    answer = record.get("answer") or record["output"]
    if as_text:
        return {"text": f"{question}\n{answer}"}
    return {
        "prompt": [{"role": "user", "content": question}],
        "completion": [{"role": "assistant", "content": answer}],
    }


def train_jaxlab(options: Options) -> float:
    """Trains and exports as the commands do; returns the seconds of an epoch."""
    import jax

    from jaxlab import config
    from jaxlab.train import train

    flags = f"finetune_hf --init.path {options.model} --lora.rank {options.rank} "
    flags += "--out run --data.corpus ../rows.jsonl --data.validation ../others.jsonl "
    flags += f"--batch-size {options.batch_size} --model.dtype {options.dtype} "
    flags += f"--steps {options.steps}" if options.steps else "--epochs 1"
    times: dict[Any, float] = {}

    def log(line: str) -> None:
        print(line, file=sys.stderr)
        times[line.partition(":")[0]] = time.monotonic()

    def callback(step: int, state: Any, metrics: Any) -> None:
        jax.block_until_ready(state)
        times[step] = time.monotonic()

    steps = int(train(config.parse(flags.split()), log, callback).step)
    run_command(["export", "run", "adapter", "--adapter"])
    logged = [*map(json.loads, Path("run/metrics.jsonl").read_text().splitlines())]
    epochs_per_step = next(x["train/epoch"] for x in logged if "train/epoch" in x)
    step_seconds = (times[steps] - times[1]) / (steps - 1)
    # The held-out pairs come first, and compile the function.
    reference_seconds = times.get("reference train", 0) - times.get("reference eval", 0)
    return step_seconds / epochs_per_step + reference_seconds


def train_trl(options: Options, rival: str) -> float:
    """Trains and saves with TRL; returns the seconds of an epoch."""
    datasets, peft, transformers, trl = map(
        importlib.import_module, ("datasets", "peft", "transformers", "trl")
    )
    rows = [*map(json.loads, Path("../rows.jsonl").read_text().splitlines())]
    tokenizer = transformers.AutoTokenizer.from_pretrained(options.model)
    has_pairs = "chosen" in rows[0]
    spans = []

    def record(function: Callable[..., Any], *arguments: Any) -> Any:
        begin = time.monotonic()
        result = function(*arguments)
        spans.append(time.monotonic() - begin)
        return result

    class DPOTrainer(trl.DPOTrainer):
        def _precompute_ref_logps(self, *arguments: Any) -> Any:
            return record(super()._precompute_ref_logps, *arguments)

    settings = choose_trl_settings(options, rival, rows, tokenizer)
    trainer = (DPOTrainer if has_pairs else trl.SFTTrainer)(
        options.model,
        args=(trl.DPOConfig if has_pairs else trl.SFTConfig)("run", **settings),
        train_dataset=datasets.Dataset.from_list(rows),
        processing_class=tokenizer,
        peft_config=peft.LoraConfig(
            r=options.rank,
            lora_alpha=32,
            target_modules="all-linear",
            task_type="CAUSAL_LM",
        ),
    )
    record(trainer.train)
    trainer.save_model("adapter")
    return sum(spans[:-1]) + spans[-1] / trainer.state.epoch


def choose_trl_settings(
    options: Options, rival: str, rows: list[dict[str, Any]], tokenizer: Any
) -> dict[str, Any]:
    """Returns the arguments of TRL's config for a rival such as `packed:512`."""
    method, _, number = rival.partition(":")
    size = int(number)
    settings = {
        "num_train_epochs": 1,
        "max_steps": options.steps or -1,
        "max_length": None,
        "per_device_train_batch_size": size,
        "gradient_accumulation_steps": max(ROWS_PER_TRL_STEP // size, 1),
        "activation_checkpointing": False,
        "use_cpu": True,
        "bf16": options.dtype == "bfloat16",
        "model_init_kwargs": {"dtype": options.dtype},
        "report_to": "none",
        "save_strategy": "no",
    }
    if "chosen" in rows[0]:
        return settings | {"precompute_ref_log_probs": True}
    if method == "padded":
        return settings | {"train_sampling_strategy": "group_by_length"}

    def count_tokens(row: dict[str, Any]) -> int:
        if "text" in row:
            return len(tokenizer.encode(row["text"])) + 1
        talk = row["prompt"] + row["completion"]
        return len(tokenizer.apply_chat_template(talk)["input_ids"])

    return settings | {
        "packing": True,
        "max_length": max(size, *map(count_tokens, rows)),
        "per_device_train_batch_size": 1,
        "gradient_accumulation_steps": options.batch_size,
    }


def work(arm: str, settings: str) -> None:
    """Runs an arm, and writes the seconds of its epoch to a file."""
    options = Options(**json.loads(settings))
    seconds = train_trl(options, arm) if ":" in arm else train_jaxlab(options)
    Path("epoch.json").write_text(json.dumps(seconds))


def run_arm(arm: str, options: Options, folder: Path) -> dict[str, float]:
    """Measures one run on the rows in `folder`."""
    environment = {**os.environ, "JAX_PLATFORMS": "cpu", "HF_HUB_OFFLINE": "1"}
    for name in ("GLIBC_TUNABLES", allocator.MODE_ENV):
        environment.pop(name, None)
    environment = allocator.tuned_environment(environment) or environment
    environment["OMP_NUM_THREADS"] = str(options.threads or os.process_cpu_count())
    root = options.baseline if arm == "baseline" else Path(__file__).parents[2]
    environment["PYTHONPATH"] = os.path.abspath(root)
    program = "import runpy, sys; runpy.run_path(sys.argv[1])['work'](*sys.argv[2:])"
    arguments = [__file__, arm, json.dumps(dataclasses.asdict(options))]
    with tempfile.TemporaryDirectory(dir=folder) as own:
        begin = time.monotonic()
        with subprocess.Popen(
            [sys.executable, "-c", program, *arguments],
            stdout=sys.stderr,
            env=environment | {"JAXLAB_CACHE": own},
            cwd=own,
        ) as process:
            _, status, usage = os.wait4(process.pid, 0)
        if status:
            raise UserError(f"{arm} failed; its output is above")
        return {
            "epoch_seconds": json.loads(Path(own, "epoch.json").read_text()),
            "command_seconds": time.monotonic() - begin,
            "command_cpu_seconds": usage.ru_utime + usage.ru_stime,
            "peak_memory_gib": usage.ru_maxrss / 2**20,
        }


def measure(options: Options, folder: Path) -> dict[str, Any]:
    """Measures all arms in interleaved rounds."""
    from jaxlab.data import hub

    # Downloads are not timed.
    hub.resolve(options.model, files=hub.CONFIG + hub.TOKENIZER + hub.WEIGHTS)
    lines = [json.dumps(row) + "\n" for row in read_rows(options)]
    (folder / "others.jsonl").write_text("".join(lines[:HELD_OUT_ROWS]))
    (folder / "rows.jsonl").write_text("".join(lines[HELD_OUT_ROWS:]))
    peers = [*["baseline"] * bool(options.baseline), *options.rivals]
    rounds = []
    for _ in range(options.rounds):
        rounds.append({})
        for arm in "jaxlab", *peers:
            rounds[-1][arm] = run_arm(arm, options, folder)
            print("result", arm, json.dumps(rounds[-1][arm]), file=sys.stderr)

    def summarize(value: Callable[[dict, str], float]) -> dict[str, Any]:
        names = rounds[0]["jaxlab"]
        return {k: median_and_range([value(row, k) for row in rounds]) for k in names}

    return {
        "options": dataclasses.asdict(options),
        "arms": {x: summarize(lambda row, k, x=x: row[x][k]) for x in rounds[0]},
        # Per round, not of the medians: both arms had the same noise.
        "over_jaxlab": {
            x: summarize(lambda row, k, x=x: row[x][k] / row["jaxlab"][k])
            for x in peers
        },
    }


def main(arguments: list[str]) -> None:
    """Measures and prints JSON."""
    options = parse_options(Options, arguments, "benchmarks/training/finetune.py")
    with tempfile.TemporaryDirectory() as folder:
        print_report(measure(options, Path(folder)), *PACKAGES)


if __name__ == "__main__":
    run_main(main)
