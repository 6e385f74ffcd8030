"""DART on the pretrained SmolVLM-256M, without an expert: MiniWoB++'s identify-shape.

    jaxlab train gui_smolvlm      # needs the extra gui and Chromium
    jaxlab eval runs/gui_smolvlm --actors policy swapped
    jaxlab export runs/gui_smolvlm smolvlm-shapes

The prompt lists the labels of the page's buttons, which come from the DOM. The model
answers with one token of its whole vocabulary, and the label that begins with it is
clicked. So it learns to recognize the figure, not to locate a button.
"""

from jaxlab.config import AdamW, LoRA
from jaxlab.rl.config import Curation, Envs, Objective, RLRun, Rollout, VLMPolicy


def config() -> RLRun:
    """Returns the run's configuration."""
    return RLRun(
        out="runs/gui_smolvlm",
        steps=40,
        groups=4,  # of rollouts on the same problem, per update
        policy=VLMPolicy(
            model="HuggingFaceTB/SmolVLM-256M-Instruct",
            action_format="label",  # the response names the button to click
            max_new_tokens=1,
            pixels=256 * 256,  # area of the resized screenshot
            lora=LoRA(rank=8, alpha=14.0, target_modules="attention"),
            scan=True,  # over the layers, which compiles faster
            cache_features=True,  # encode each distinct screenshot once
            responses_per_prompt=8,  # a group shares the prompt's forward pass
            micro_batch_size=32,  # four prompts at once
            image_adapter=0.3,  # scale of a trained linear map on the image features
        ),
        envs=Envs(
            id="jaxlab/MiniWoB-v0",
            tasks=("identify-shape",),
            hosts=1,  # processes
            slots=8,  # browser tabs per process
            max_steps=1,
            tokens=24,  # prompt length: just this task's instruction and labels
        ),
        # Inference runs in batches of 8, with weights at most one update old.
        rollout=Rollout(workers=1, buckets=(8,), max_lag=1),
        # Groups are cheap at any size, since their rollouts share a forward pass. Those
        # with equal rewards are kept for the exploration bonus.
        curation=Curation(
            dynamic_rollouts=False,
            experience=False,
            entropy_quantile=0.0,
            keep_uninformative=True,
        ),
        objective=Objective(beta=0.0, entropy=0.3),  # KL penalty, exploration bonus
        optimizer=AdamW(
            lr=5e-4, b2=0.999, weight_decay=0.0, schedule="constant", warmup=0
        ),
    )
