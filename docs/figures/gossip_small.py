"""The config of the model-led study: four replicas of a tiny GPT, with gossip."""

from jaxlab.config import (
    GPT,
    AdamW,
    Checkpoint,
    Data,
    Evaluate,
    Gossip,
    MeshShape,
    Run,
    Sample,
)


def config() -> Run:
    """Returns the config."""
    return Run(
        out="runs/gossip_small",
        steps=150,
        batch_size=16,
        seq_len=32,
        model=GPT(layers=1, width=48, heads=2),
        data=Data(corpus="pydocs", tokenizer="bytes"),
        optimizer=Gossip(inner=AdamW(lr=1e-2, b1=0.0, warmup=20)),
        mesh=MeshShape(replica=4, data=1),
        evaluate=Evaluate(every=50, batches=16),
        checkpoint=Checkpoint(every=150),
        sample=Sample(tokens=0),
    )
