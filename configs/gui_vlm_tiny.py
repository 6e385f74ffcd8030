"""DART with a small vision-language model, trained from scratch.

    jaxlab train gui_vlm_tiny
    jaxlab eval runs/gui_vlm_tiny

It has Qwen3-VL's architecture and UI-TARS's action format, `Action:
click(start_box='...')`. It clones a scripted expert on `EXPERT_TASKS`, and learns
`RL_ONLY_TASKS` by RL alone. 9 million parameters; two hours on 2 CPU cores.
"""

from jaxlab.config import Optax
from jaxlab.rl.config import (
    Cloning,
    Curation,
    Envs,
    Objective,
    RLRun,
    Rollout,
    VLMPolicy,
)

EXPERT_TASKS = ("color", "slider", "enter")
RL_ONLY_TASKS = ("click",)
MUON: dict = {"consistent_rms": 0.2, "preconditioning": "aol", "ns_steps": 3}
"""Scales Muon's updates to the size of AdamW's. On a CPU, the usual five `ns_steps`
would take longer than the gradient.
"""


def config() -> RLRun:
    """Returns the run's configuration."""
    return RLRun(
        out="runs/gui_vlm_tiny",
        steps=200,
        groups=4,
        policy=VLMPolicy(
            max_new_tokens=8,
            layers=6,
            width=320,
            heads=5,
            vision_layers=3,
            vision_width=128,
            vision_heads=4,
            micro_batch_size=16,
        ),
        envs=Envs(tasks=EXPERT_TASKS + RL_ONLY_TASKS, hosts=1, slots=8, max_steps=4),
        rollout=Rollout(workers=1, buckets=(8,)),
        cloning=Cloning(
            updates=1600,
            batch_size=32,
            episodes=20000,
            oversample_tasks=8 * ("color",) + 6 * ("enter",),
            optimizer=Optax("contrib.muon", MUON, lr=1e-3, schedule="wsd"),
            tasks=EXPERT_TASKS,
        ),
        curation=Curation(max_rejected=32),
        # No KL penalty: the reference policy has never seen the RL-only task.
        objective=Objective(beta=0.0),
        optimizer=Optax("contrib.muon", MUON, lr=1.5e-4, schedule="constant", warmup=5),
    )
