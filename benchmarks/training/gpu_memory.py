"""Fits some runs to their GPUs, as `jaxlab train --dry-run --target` does.

Nothing runs on a GPU: the figures are the compiler's. The base models are folders with
only a config.json of the published sizes, so nothing is downloaded.
"""

import json
import sys
import tempfile
from pathlib import Path

from benchmarks.common.report import print_report
from jaxlab import config
from jaxlab.commands import _dry_run
from jaxlab.data.tokenizer import byte_tokenizer
from jaxlab.training.fit.search import format_flags

SIZES = (
    *("vocab_size", "num_hidden_layers", "hidden_size", "intermediate_size"),
    *("num_attention_heads", "num_key_value_heads", "tie_word_embeddings"),
)
MODELS = {
    "Llama-3-8B": (128_256, 32, 4096, 14_336, 32, 8, False),
    "SmolLM2-1.7B": (49_152, 24, 2048, 8192, 32, 32, True),
    "Llama-3-70B": (128_256, 80, 8192, 28_672, 64, 8, False),
}
LORA = "--lora.rank 16"
QLORA = f"{LORA} --frozen-dtype nf4"
RUNS = (
    ("SmolLM2-1.7B", LORA, "cuda:t4:1"),
    ("Llama-3-8B", QLORA, "cuda:t4:1"),
    ("Llama-3-8B", LORA, "cuda:rtx4090:1"),
    ("SmolLM2-1.7B", "", "cuda:h100:1"),
    ("Llama-3-70B", QLORA, "cuda:h100:1"),
    ("noloco_7b", "", "cuda:h100:2x8"),
)
"""The model or config, its flags, and the GPUs."""


def make_arguments(name: str, folder: Path) -> list[str]:
    """Returns the arguments of `jaxlab train`; writes any base model to `folder`."""
    if name not in MODELS:
        return [name]
    fields = dict(zip(SIZES, MODELS[name], strict=True))
    (folder / "config.json").write_text(json.dumps({"model_type": "llama", **fields}))
    byte_tokenizer().save(folder / "tokenizer.json")
    return ["finetune_hf", "--init.path", str(folder)]


def main() -> None:
    """Prints the settings and memory of each run."""
    rows = []
    for name, flags, target in RUNS:
        with tempfile.TemporaryDirectory() as folder:
            run = config.parse(make_arguments(name, Path(folder)) + flags.split())
            prediction = _dry_run.predict(run, target)
        fit = prediction.fit
        sizes = _dry_run.list_memory(prediction) | {"budget": fit.budget}
        row = {
            "run": name,
            "flags": flags,
            "target": target,
            "settings": format_flags(fit.program.run),
            "attention": fit.footprint.attention,
            "gib": {purpose: round(x / 2**30, 2) for purpose, x in sizes.items()},
            "fits": prediction.fits,
        }
        print(row, file=sys.stderr, flush=True)
        rows.append(row)
    print_report({"runs": rows})


if __name__ == "__main__":
    main()
