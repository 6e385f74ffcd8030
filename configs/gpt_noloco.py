"""Eight replicas of a small GPT that average in pairs every 6 steps (NoLoCo).

    jaxlab train gpt_noloco

There is no all-reduce. Weights are sent in int8, so that an exchange every 6 steps
sends as much as one every 25 in float32. `gpt_diloco` and `gpt_dp` train the same model
on the same tokens.
"""

from jaxlab.config import GPT, AdamW, Checkpoint, Evaluate, MeshShape, NoLoCo, Run


def config() -> Run:
    """Returns the config."""
    return Run(
        out="runs/gpt_noloco",
        steps=600,
        batch_size=32,
        seq_len=128,
        model=GPT(layers=4, width=128, heads=4, kv_heads=2),
        optimizer=NoLoCo(
            inner=AdamW(lr=3e-3, b1=0.6, warmup=50),
            inner_steps=6,
            momentum=0.6,
            nesterov=True,
            comm_dtype="int8",
            error_feedback=True,
        ),
        mesh=MeshShape(replica=8, data=1),
        evaluate=Evaluate(batches=16),
        checkpoint=Checkpoint(every=100),
    )
