"""Llama 3 8B's architecture at 8,192 tokens, for 8 to 64 H100s.

    jaxlab train llama3_8b --data.corpus "/data/*.jsonl" --data.tokenizer tokenizer.json
    jaxlab train llama3_8b --grad-accum-steps 1 ...    # on 32 or 64 GPUs

A step has 1 M tokens, in 4 micro-batches on one node of 8 GPUs. Each node shards
weights and optimizer state over its GPUs (FSDP), and the nodes are data-parallel. The
vocabulary has Llama 3's size, so any tokenizer of up to 128,256 tokens fits.
docs/results/clusters.md has the compiler's memory figures.
"""

from jaxlab.config import GPT, AdamW, Checkpoint, Data, Evaluate, MeshShape, Run, auto


def config() -> Run:
    """Returns the config."""
    return Run(
        out="runs/llama3_8b",
        steps=100_000,
        batch_size=128,
        grad_accum_steps=auto(4),
        seq_len=8192,
        model=GPT(
            vocab=128_256,
            layers=32,
            width=4096,
            heads=32,
            kv_heads=8,
            mlp=14_336,
            tied=False,
            rope_theta=500_000.0,
            dtype=auto("bfloat16"),
            scan=True,
            remat=auto("block"),  # on a CPU or an island; the fit starts from "none"
        ),
        data=Data(corpus="linuxdocs", tokenizer="bpe:32768"),
        optimizer=AdamW(lr=3e-4, warmup=2000),
        mesh=MeshShape(data=-1, fsdp=8),
        evaluate=Evaluate(every=1000, batches=64),
        checkpoint=Checkpoint(every=500),
    )
