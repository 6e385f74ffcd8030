"""DART on the pretrained SmolVLM-256M, without an expert: MiniWoB++'s identify-shape.

    jaxlab train gui_smolvlm      # needs the extra gui and Chromium
    jaxlab eval runs/gui_smolvlm --actors policy swapped
    jaxlab export runs/gui_smolvlm smolvlm-shapes

The prompt lists the labels of the page's buttons, which come from the DOM. The model
answers with one token of its whole vocabulary, and the label that begins with it is
clicked. So it learns to recognize the figure, not to locate a button.
"""

from jaxlab.config import AdamW, LoRA
from jaxlab.rl.config import Curation, Envs, Objective, RLRun, Rollout, WritingPolicy


def config() -> RLRun:
    """Returns the run's configuration."""
    return RLRun(
        out="runs/gui_smolvlm",
        steps=40,
        groups=4,
        policy=WritingPolicy(
            folder="HuggingFaceTB/SmolVLM-256M-Instruct",
            grammar="label",
            answer=1,
            pixels=256 * 256,
            lora=LoRA(rank=8, alpha=14.0, matrices="attention"),
            scan=True,
            cache_features=True,
            shared=8,
            part=32,  # four prompts at once
            image_adapter=0.3,
        ),
        envs=Envs(
            id="jaxlab/MiniWoB-v0",
            tasks=("identify-shape",),
            hosts=1,
            slots=8,
            max_steps=1,
            tokens=24,  # just this task's instruction and labels
        ),
        rollout=Rollout(workers=1, buckets=(8,), max_lag=1),
        # Groups are cheap at any size, since their rollouts share a forward pass. Those
        # with equal rewards are kept for the exploration bonus.
        curation=Curation(
            dynamic_rollouts=False,
            experience=False,
            entropy_quantile=0.0,
            keep_uninformative=True,
        ),
        objective=Objective(beta=0.0, entropy=0.3),
        optimizer=AdamW(
            lr=5e-4, b2=0.999, weight_decay=0.0, schedule="constant", warmup=0
        ),
    )
