"""The model of gpt_noloco with ordinary data parallelism: an all-reduce every step.

jaxlab train gpt_dp
"""

from jaxlab.config import GPT, AdamW, Checkpoint, Evaluate, MeshShape, Run


def config() -> Run:
    """Returns the config."""
    return Run(
        out="runs/gpt_dp",
        steps=600,
        batch_size=32,
        seq_len=128,
        model=GPT(layers=4, width=128, heads=4, kv_heads=2),
        optimizer=AdamW(lr=3e-3, warmup=50),
        mesh=MeshShape(data=8),
        evaluate=Evaluate(batches=16),
        checkpoint=Checkpoint(every=100),
    )
