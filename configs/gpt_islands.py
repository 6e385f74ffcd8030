"""One of several jobs that train a small GPT together, each on a machine of its own.

    jaxlab train gpt_islands --island.name a
    jaxlab train gpt_islands --island.name b --out runs/b    (on the same machine)

Every 20 steps each averages with a peer, overlapped with its next steps. Jobs may
join, leave and crash at any time. On separate machines they also need
`--island.rendezvous` and `--island.address`.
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
        optimizer=AdamW(lr=3e-3, warmup=50),
        island=Island(inner_steps=20, delay=2, momentum=0.6, nesterov=True),
        evaluate=Evaluate(every=100, batches=8),
        checkpoint=Checkpoint(every=50),
    )
