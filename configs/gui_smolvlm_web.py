"""The pretrained SmolVLM-256M on four MiniWoB++ tasks of two or three steps.

    jaxlab train gui_smolvlm_web      # needs the extra gui and Chromium
    jaxlab eval runs/gui_smolvlm_web --actors policy

The prompt holds a small screenshot, the instruction, and the page's elements and text.
The model responds with an action such as `click Submit`. It clones five demonstrations
of each task, and RL does the rest. A quarter of the problems, chosen by hash, occur
only in evaluation.
"""

from jaxlab.config import AdamW, Checkpoint, LoRA
from jaxlab.rl.config import (
    Cloning,
    Curation,
    Envs,
    Objective,
    RLRun,
    Rollout,
    VLMPolicy,
)

TASKS = ("enter-text", "click-option", "choose-list", "login-user")
# The backward pass ends at the lowest adapter, halfway through the 30 layers.
UPPER_LAYERS = r"layer_(1[5-9]|2\d)/"


def config() -> RLRun:
    """Returns the run's configuration."""
    return RLRun(
        out="runs/gui_smolvlm_web",
        steps=200,
        max_env_steps=1200,
        groups=2,
        policy=VLMPolicy(
            model="HuggingFaceTB/SmolVLM-256M-Instruct",
            action_format="element-name",
            pixels=128 * 128,  # four image tokens
            lora=LoRA(rank=8, alpha=16.0, target_modules=UPPER_LAYERS),
            cache_features=True,
            responses_per_prompt=8,
            micro_batch_size=4,  # one prompt of a group, or four demonstrated steps
        ),
        envs=Envs(
            id="jaxlab/MiniWoB-v0",
            tasks=TASKS,
            hosts=1,
            slots=8,
            max_steps=3,
            arguments={"held_out": 0.25},
            tokens=72,  # time is proportional to it; the longest pages lose their end
            max_actions=16,
        ),
        cloning=Cloning(
            updates=50,
            batch_size=4,
            episodes=5 * len(TASKS),
            optimizer=AdamW(lr=1e-3, b1=0.8, weight_decay=0.0, warmup=5),
        ),
        rollout=Rollout(workers=1, buckets=(8,), max_lag=1),
        # Rollouts go to the tasks that cloning left unsolved.
        curation=Curation(dynamic_tasks=True, max_rejected=8),
        objective=Objective(beta=0.0),
        optimizer=AdamW(lr=2e-4, weight_decay=0.0, schedule="constant", warmup=3),
        checkpoint=Checkpoint(every=4),
    )
