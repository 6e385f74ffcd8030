"""A byte-level GPT: no tokenizer to train, and longer sequences.

jaxlab train gpt_bytes

The corpus is that of `gpt_tiny`, the source of Python's standard library.
"""

from jaxlab.config import GPT, AdamW, Checkpoint, Data, Evaluate, Run


def config() -> Run:
    """Returns the config."""
    return Run(
        out="runs/gpt_bytes",
        steps=600,
        batch_size=16,
        seq_len=256,
        model=GPT(layers=4, width=192, heads=6, kv_heads=2),
        data=Data(corpus="stdlib", tokenizer="bytes"),
        optimizer=AdamW(lr=3e-3, warmup=50),
        evaluate=Evaluate(batches=16),
        checkpoint=Checkpoint(every=100),
    )
