"""Fine-tunes a Hugging Face language model on your own text or conversations.

    jaxlab train finetune_hf --init.path MODEL --data.corpus TEXT --epochs 1

MODEL is a name on the Hub, or a folder with config.json, .safetensors and
tokenizer.json; model and tokenizer are the checkpoint's. TEXT is a folder, a glob, a
.txt, .jsonl or .parquet file. The first loss is the checkpoint's own on that text: 1 to
4 for a pretrained model; ten or so means that the tokenizer does not match the weights.
Training needs 16 bytes a parameter and the activations; --mesh.fsdp 8 shards them over
8 devices. Adding

    --lora.rank 16

trains small adapters and freezes the weights, which then take 2 bytes a parameter (4 on
a CPU), 1 with --frozen-dtype int8, or 0.56 with --frozen-dtype nf4.

Unless flags set them, the layers are scanned, a CPU computes in float32, LoRA has a
learning rate of 3e-4, the warmup is shorter in short runs, and a sequence holds the
longest conversation, or 512 tokens of plain text.

Rows with `chosen` and `rejected` are trained by DPO, at a tenth of the learning rate.

docs/huggingface.md shows how to save the result for transformers.
"""

import re
from dataclasses import replace

from jaxlab.config import (
    GPT,
    AdamW,
    Checkpoint,
    Data,
    Evaluate,
    Gossip,
    NoLoCo,
    Optax,
    Run,
    Sample,
    auto,
)

LORA_LR = auto(3e-4)


def config() -> Run:
    """Returns the config."""
    return Run(
        out="runs/finetune_hf",
        steps=500,
        batch_size=auto(8),
        seq_len=auto(512),
        # "dots" holds on a CPU or an island; the fit starts from "none".
        model=GPT(dtype=auto("bfloat16"), remat=auto("dots")),
        data=Data(
            corpus="stdlib",
            tokenizer="init",
            eval_fraction=auto(0.01),
            isolate_documents=True,
        ),
        optimizer=AdamW(
            lr=auto(2e-5), b2=0.99, weight_decay=0.0, warmup=20, end_factor=0.0
        ),
        evaluate=Evaluate(batches=64),
        checkpoint=Checkpoint(every=100),
        sample=Sample(prompt="def ", tokens=100),
    )


def adapt_to_flags(run: Run, previous: Run | None, on_cpu: bool) -> Run:
    """Returns `run` with the defaults that suit its flags and the machine.

    A run that resumes keeps the layout and dtype of `previous`, and its schedule.
    """
    model, optimizer = run.model, get_inner(run)
    assert isinstance(model, GPT) and isinstance(optimizer, AdamW | Optax)
    # Scanned layers are one array, in which a pattern cannot select a layer.
    patterns = f"{run.trainable or ''} {run.lora.target_modules or ''}"
    scan = not re.search(r"layer(?!s)|\d|\\d", patterns)
    dtype = auto("float32") if on_cpu else model.dtype
    lr = LORA_LR if run.lora.rank else optimizer.lr
    # Adapters start at zero and need no warmup. The steps of an epoch are unknown here.
    warmup = (
        0 if run.lora.rank or run.epochs else min(optimizer.warmup, run.steps // 10)
    )

    if previous and (previous.lora, previous.trainable) == (run.lora, run.trainable):
        if isinstance(previous.model, GPT):
            scan, dtype = previous.model.scan, auto(previous.model.dtype)
        if isinstance(before := get_inner(previous), AdamW | Optax):
            warmup = before.warmup
    optimizer = replace(optimizer, lr=lr, warmup=warmup)
    if isinstance(run.optimizer, Gossip | NoLoCo):
        optimizer = replace(run.optimizer, inner=optimizer)
    return replace(
        run, model=replace(model, scan=scan, dtype=dtype), optimizer=optimizer
    )


def get_inner(run: Run) -> object:
    """Returns the run's optimizer, or that of each replica."""
    return (
        run.optimizer.inner
        if isinstance(run.optimizer, Gossip | NoLoCo)
        else run.optimizer
    )
