"""The model of gpt_noloco, with an all-reduce of its replicas every 25 steps (DiLoCo).

jaxlab train gpt_diloco

With Nesterov momentum as in the paper (arXiv 2311.08105), where it is 0.9 in far longer
runs.
"""

from jaxlab.config import GPT, AdamW, Checkpoint, Evaluate, MeshShape, NoLoCo, Run


def config() -> Run:
    """Returns the config."""
    return Run(
        out="runs/gpt_diloco",
        steps=600,
        batch_size=32,
        seq_len=128,
        model=GPT(layers=4, width=128, heads=4, kv_heads=2),
        optimizer=NoLoCo(
            inner=AdamW(lr=3e-3, warmup=50),
            inner_steps=25,
            momentum=0.6,
            nesterov=True,
            pairing="all",
            gamma=0.0,
        ),
        mesh=MeshShape(replica=8, data=1),
        evaluate=Evaluate(batches=16),
        checkpoint=Checkpoint(every=100),
    )
