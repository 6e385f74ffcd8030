"""Times the preparation of conversations in jaxlab and in TRL's `SFTTrainer`.

python -m benchmarks.training.conversations > conversations.json

Both start from one folder of `save_to_disk` and a loaded tokenizer, with no cached
result, and end with token ids and labels on disk. Rounds alternate after a warm-up.
TRL runs in one process and with one for each core, and does not truncate or pack. For
`messages` it computes no loss mask, which needs `{% generation %}` in the template.
"""

import contextlib
import json
import os
import random
import sys
import tempfile
import time
from dataclasses import dataclass
from functools import partial
from pydoc_data.topics import topics
from typing import Any

from benchmarks.common.machine import median_and_range
from benchmarks.common.report import print_report
from jaxlab import data
from jaxlab.cli import run_main
from jaxlab.data import hub
from jaxlab.system.flags import parse_options

SHAPES = {"completion": (1, 60), "short": (1, 6), "chat": (3, 100), "long": (10, 30)}
"""The responses in a conversation, and the mean number of words in a message."""


@dataclass(frozen=True)
class Options:
    """Times the preparation of conversations in jaxlab and in TRL."""

    tokenizer: str = "HuggingFaceTB/SmolLM2-135M-Instruct"
    """folder or Hub name of a tokenizer with a chat template"""
    responses: int = 3000
    """responses in each dataset"""
    rounds: int = 3
    """timed repetitions"""


def make_rows(shape: str, responses: int) -> list[dict[str, Any]]:
    """Returns conversations whose messages are passages of Python's help texts."""
    rng, words = random.Random(0), " ".join(topics.values()).split()
    turns, length = SHAPES[shape]

    def make_message(role: str) -> dict[str, str]:
        start = rng.randrange(len(words) - 2 * length)
        passage = words[start : start + rng.randrange(1, 2 * length)]
        return {"role": role, "content": " ".join(passage)}

    roles = ["user", "assistant"] * turns
    talks = [[*map(make_message, roles)] for _ in range(responses // turns)]
    if shape == "completion":
        return [{"prompt": talk[:-1], "completion": talk[-1:]} for talk in talks]
    return [{"messages": talk} for talk in talks]


def time_jaxlab(tokenizer: str, folder: str) -> tuple[float, int]:
    """Returns the seconds that `data.load` takes, and the number of tokens."""
    with tempfile.TemporaryDirectory() as cache:
        start = time.perf_counter()
        tokens = data.load(folder, tokenizer, cache=cache)
        return time.perf_counter() - start, len(tokens.train) + len(tokens.eval)


def time_trl(tokenizer: Any, processes: int | None, folder: str) -> tuple[float, int]:
    """Returns the seconds of the trainer's preparation, and the number of tokens."""
    import datasets  # pyright: ignore[reportMissingImports]
    import transformers  # pyright: ignore[reportMissingImports]
    import trl  # pyright: ignore[reportMissingImports]

    class Trainer(trl.SFTTrainer):
        def _prepare_dataset(self, *args: Any, **kwargs: Any) -> Any:
            start = time.perf_counter()
            prepared = super()._prepare_dataset(*args, **kwargs)
            self.seconds = time.perf_counter() - start
            return prepared

    model = transformers.LlamaForCausalLM(
        transformers.LlamaConfig(
            hidden_size=8,
            intermediate_size=8,
            num_hidden_layers=1,
            num_attention_heads=1,
        )
    )
    with tempfile.TemporaryDirectory() as out:
        config = trl.SFTConfig(
            out,
            max_length=None,
            dataset_num_proc=processes,
            use_cpu=True,
            bf16=False,
            report_to="none",
        )
        rows = datasets.load_from_disk(folder)
        trainer = Trainer(model, config, train_dataset=rows, processing_class=tokenizer)
    return trainer.seconds, sum(map(len, trainer.train_dataset[:]["input_ids"]))


def measure(options: Options) -> dict[str, Any]:
    """Returns each side's throughput for each shape, in MB of JSON a second."""
    import datasets  # pyright: ignore[reportMissingImports]
    import transformers  # pyright: ignore[reportMissingImports]

    datasets.disable_caching()
    datasets.disable_progress_bars()
    path = str(hub.resolve(options.tokenizer, files=hub.TOKENIZER).folder)
    tokenizer = transformers.AutoTokenizer.from_pretrained(path)
    sides = {
        "jaxlab": partial(time_jaxlab, path),
        "trl": partial(time_trl, tokenizer, None),
        "trl_all_cores": partial(time_trl, tokenizer, os.cpu_count()),
    }
    results = {}
    for shape in SHAPES:
        rows = make_rows(shape, options.responses)
        megabytes = len(json.dumps(rows)) / 1e6
        with tempfile.TemporaryDirectory() as folder:
            datasets.Dataset.from_list(rows).save_to_disk(folder)
            count = options.rounds + (not results)  # the very first is the warm-up
            rounds = [
                {k: run(folder) for k, run in sides.items()} for _ in range(count)
            ]
        results[shape] = {"rows": len(rows), "megabytes": megabytes}
        for side in sides:
            rates = [megabytes / x[side][0] for x in rounds[-options.rounds :]]
            results[shape][side] = {
                "tokens": rounds[0][side][1],
                "megabytes_per_second": median_and_range(rates),
            }
    return results


def main(arguments: list[str]) -> None:
    """Prints the results as JSON."""
    options = parse_options(
        Options, arguments, "python -m benchmarks.training.conversations"
    )
    with contextlib.redirect_stdout(sys.stderr):
        results = measure(options)
    print_report(results, "trl")


if __name__ == "__main__":
    run_main(main)
