"""A GPT of GPT-2 small's size, on one accelerator.

    jaxlab train gpt_124m --data.corpus "/data/text/*.txt"

It has 135 M parameters, since the embeddings are untied, and 0.5 M tokens a
step. The default corpus is small (`pydocs`, from a Debian package): enough to measure
the speed, not to train a model of this size. On a CPU it takes far too long.
"""

from jaxlab.config import GPT, AdamW, Checkpoint, Data, Evaluate, Run, auto


def config() -> Run:
    """Returns the config."""
    return Run(
        out="runs/gpt_124m",
        steps=20_000,
        batch_size=256,
        grad_accum_steps=auto(8),
        seq_len=2048,
        z_loss=1e-4,
        model=GPT(
            layers=12,
            width=768,
            heads=12,
            head_dim=64,
            mlp=2048,
            tied=False,
            qk_norm=True,
            dtype=auto("bfloat16"),
            remat=auto("dots"),  # on a CPU or an island; the fit starts from "none"
        ),
        data=Data(corpus="pydocs", tokenizer="bpe:32768"),
        optimizer=AdamW(lr=1e-3, warmup=1000, schedule="wsd", end_factor=0.0),
        evaluate=Evaluate(batches=512),
        checkpoint=Checkpoint(every=500),
    )
