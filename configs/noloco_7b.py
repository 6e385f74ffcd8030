"""The NoLoCo paper's largest model (6.8 B), with one replica on each node of 8 H100s.

    jaxlab train noloco_7b --data.corpus "/data/*.jsonl" --data.tokenizer tokenizer.json
    jaxlab train noloco_7b --dry-run --target cuda:h100:2x8

Sizes, batch and optimizer follow table 1 of arXiv 2506.10911. With embeddings for
Llama 3's vocabulary, the model has 7.5 B parameters. A replica is sharded over its node
by FSDP, where the paper uses a pipeline. docs/results/training.md has its memory.
"""

from jaxlab.config import GPT, AdamW, Checkpoint, Data, Evaluate, MeshShape, NoLoCo, Run


def config() -> Run:
    """Returns the config."""
    return Run(
        out="runs/noloco_7b",
        steps=25_000,
        batch_size=2048,
        seq_len=1024,
        model=GPT(
            vocab=128_256,
            layers=32,
            width=4096,
            heads=32,
            mlp=16_384,
            activation="gelu",
            tied=False,
            scan=True,
        ),
        data=Data(corpus="linuxdocs", tokenizer="bpe:32768"),
        optimizer=NoLoCo(AdamW(lr=1.2e-4, b2=0.999, weight_decay=0.0, warmup=1000)),
        mesh=MeshShape(replica=-1, data=1, fsdp=8),
        evaluate=Evaluate(every=1000, batches=128),
        checkpoint=Checkpoint(every=500),
    )
