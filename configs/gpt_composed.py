"""NoLoCo between four replicas, T3's collective matmuls inside each, and C4's monitor.

    jaxlab train gpt_composed
    jaxlab supervise --local 4 -- jaxlab train gpt_composed    (survives a kill -9)
    tensorboard --logdir runs/gpt_composed    (noloco/, overlap/, monitor/, health/)

It needs 8 devices; without accelerators, jaxlab creates virtual CPU devices. It takes
about two minutes on two CPU cores. See docs/composition.md.
"""

from jaxlab.config import (
    GPT,
    AdamW,
    Checkpoint,
    Evaluate,
    Health,
    MeshShape,
    NoLoCo,
    Parallel,
    Run,
)


def config() -> Run:
    """Returns the config."""
    return Run(
        out="runs/gpt_composed",
        steps=300,
        batch_size=16,
        seq_len=128,
        model=GPT(layers=4, width=128, heads=4, kv_heads=2, scan=True),
        optimizer=NoLoCo(
            inner=AdamW(lr=3e-3, b1=0.6, warmup=30),
            inner_steps=6,
            momentum=0.6,
            nesterov=True,
        ),
        mesh=MeshShape(replica=4, data=1, tensor=2),
        parallel=Parallel(overlap="ring"),
        health=Health(monitor=True),
        evaluate=Evaluate(batches=4),
        checkpoint=Checkpoint(every=25),
    )
