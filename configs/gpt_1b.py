"""A GPT of 1.1 B parameters, sharded over several accelerators.

    jaxlab train gpt_1b --mesh.fsdp 8 --data.corpus "/data/*.txt"
    jaxlab train gpt_1b --mesh.fsdp 4 --mesh.tensor 8 ...

TinyLlama's size: 22 layers of 2048, 32 attention heads and 8 key-value heads. A step
has 1 M tokens, in 8 micro-batches. Weights and optimizer take 13 GB (12 bytes a
parameter), sharded over the fsdp x tensor devices.
"""

from jaxlab.config import GPT, AdamW, Checkpoint, Data, Evaluate, MeshShape, Run, auto


def config() -> Run:
    """Returns the config."""
    return Run(
        out="runs/gpt_1b",
        steps=100_000,
        batch_size=512,
        grad_accum_steps=auto(8),
        seq_len=2048,
        z_loss=1e-4,
        model=GPT(
            layers=22,
            width=2048,
            heads=32,
            kv_heads=8,
            mlp=5632,
            tied=False,
            qk_norm=True,
            dtype=auto("bfloat16"),
            scan=True,
            remat=auto("block"),  # on a CPU or an island; the fit starts from "none"
        ),
        data=Data(corpus="linuxdocs", tokenizer="bpe:32768"),
        optimizer=AdamW(lr=4e-4, warmup=2000, schedule="wsd", end_factor=0.0),
        mesh=MeshShape(fsdp=-1, data=1),
        evaluate=Evaluate(batches=1024),
        checkpoint=Checkpoint(every=1000),
    )
