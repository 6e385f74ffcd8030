"""A small model that sees the screen and writes what it does (DART), from nothing.

    jaxlab train gui_vlm_tiny
    jaxlab eval runs/gui_vlm_tiny

It has the parts of Qwen3-VL, and says `Action: click(start_box='...')` like UI-TARS.
First it imitates a scripted expert on `SHOWN`. On `HELD_BACK` it has no example, only
its own episodes. It has 9 million weights: on 2 CPU cores, allow two hours.
"""

from jaxlab.optimizers import Optax
from jaxlab.rl.config import (
    Cloning,
    Curation,
    Envs,
    Objective,
    RLRun,
    Rollout,
    WritingPolicy,
)

SHOWN = ("color", "slider", "enter")
HELD_BACK = ("click",)
MUON: dict = {"consistent_rms": 0.2, "preconditioning": "aol", "ns_steps": 3}
"""updates of the size that AdamW's have; the usual five `ns_steps` would take a CPU
longer than the gradient does"""


def config() -> RLRun:
    """The run."""
    return RLRun(
        out="runs/gui_vlm_tiny",
        steps=200,
        groups=4,
        policy=WritingPolicy(
            answer=8,
            layers=6,
            width=320,
            heads=5,
            eye_layers=3,
            eye_width=128,
            eye_heads=4,
            part=16,
        ),
        envs=Envs(tasks=SHOWN + HELD_BACK, hosts=1, slots=8, max_steps=4),
        rollout=Rollout(workers=1, buckets=(8,)),
        cloning=Cloning(
            updates=1600,
            batch=32,
            episodes=20000,
            again=8 * ("color",) + 6 * ("enter",),
            optimizer=Optax("contrib.muon", MUON, lr=1e-3, schedule="wsd"),
            tasks=SHOWN,
        ),
        curation=Curation(dynamic_tasks=True, own_seeds=True, max_rejected=32),
        # No KL: what the policy started from knows nothing of the task held back.
        objective=Objective(beta=0.0),
        optimizer=Optax("contrib.muon", MUON, lr=1.5e-4, schedule="constant", warmup=5),
    )
