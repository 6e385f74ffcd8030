"""Eight replicas of a small GPT that exchange 2 bits a parameter in every step.

    jaxlab train gpt_gossip

There is no all-reduce, and the exchange overlaps with the gradient. `gpt_diloco`,
`gpt_noloco` and `gpt_dp` train the same model on the same tokens; see
docs/results/noloco.md.
"""

from jaxlab.config import GPT, AdamW, Checkpoint, Evaluate, Gossip, MeshShape, Run


def config() -> Run:
    """Returns the config."""
    return Run(
        out="runs/gpt_gossip",
        steps=600,
        batch_size=32,
        seq_len=128,
        model=GPT(layers=4, width=128, heads=4, kv_heads=2),
        optimizer=Gossip(inner=AdamW(lr=3e-3, b1=0.0, warmup=50)),
        mesh=MeshShape(replica=8, data=1),
        evaluate=Evaluate(batches=16),
        checkpoint=Checkpoint(every=100),
    )
