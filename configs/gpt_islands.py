"""One of several jobs that train a small GPT together, each on a machine of its own.

    jaxlab train gpt_islands --island.name a
    jaxlab train gpt_islands --island.name b --out runs/b    (on the same machine)

They exchange one-bit differences whenever their links are free, and never wait. Jobs
may join, leave and crash at any time. On separate machines they also need
`--island.rendezvous` and `--island.address`. Gossip has a momentum of its own, and
would remove most of a `b1` above this one.
"""

from jaxlab.config import GPT, AdamW, Checkpoint, Evaluate, Island, Run


def config() -> Run:
    """Returns the config."""
    return Run(
        out="runs/gpt_islands",
        steps=600,
        batch_size=8,
        seq_len=128,
        model=GPT(layers=4, width=128, heads=4, kv_heads=2),
        optimizer=AdamW(lr=2e-3, b1=0.3, warmup=50),
        island=Island(),
        evaluate=Evaluate(batches=4),
        checkpoint=Checkpoint(every=50),
    )
