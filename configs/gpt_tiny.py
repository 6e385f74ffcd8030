"""A small GPT on the source of Python's standard library: a few minutes on two cores.

    jaxlab train gpt_tiny        (or: make train)

docs/results/training.md explains how the sizes were chosen.

`--model.scales.embedding 8` lowered the loss by 0.09 on one seed. It is not the
default, because no Hugging Face architecture has that multiplier with this model's
other options, so the model could not be exported.
"""

from jaxlab.config import GPT, AdamW, Checkpoint, Data, Evaluate, Run, Sample


def config() -> Run:
    """Returns the config."""
    return Run(
        out="runs/gpt_tiny",
        steps=1000,
        batch_size=8,
        seq_len=128,
        model=GPT(
            layers=3, width=128, heads=2, tied=False, qk_norm=True, rope_theta=300.0
        ),
        data=Data(corpus="stdlib", tokenizer="bpe:2048"),
        optimizer=AdamW(
            lr=5e-3,
            b1=0.6,
            b2=0.99,
            schedule="wsd",
            warmup=100,
            decay_fraction=0.6,
            end_factor=0.0,
        ),
        evaluate=Evaluate(batches=4),
        checkpoint=Checkpoint(every=200),
        sample=Sample(
            prompt="class Reader:\n    def __init__(self", temperature=0.6, top_p=0.9
        ),
    )
