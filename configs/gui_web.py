"""DART on six MiniWoB++ tasks of many steps, with actions by element.

    jaxlab train gui_web      # needs the extra gui and Chromium
    jaxlab eval runs/gui_web

The policy reads the page's elements with a frozen sentence encoder. A few
demonstrations give it a weak start, and RL does the rest. A quarter of the problems,
chosen by hash, occur only in evaluation. For your own application, replace `envs`.
"""

from jaxlab.config import AdamW, Checkpoint
from jaxlab.rl.config import (
    Cloning,
    Curation,
    ElementPolicy,
    Envs,
    Objective,
    RLRun,
    Rollout,
)

TASKS = (
    "click-checkboxes-large",
    "choose-date-nodelay",
    "use-spinner",
    "social-media-all",
    "social-media-some",
    "book-flight-nodelay",
)


def config() -> RLRun:
    """Returns the run's configuration."""
    return RLRun(
        out="runs/gui_web",
        steps=1000,
        max_env_steps=10_000,
        groups=4,
        policy=ElementPolicy(),
        envs=Envs(
            id="jaxlab/MiniWoB-v0",
            tasks=TASKS,
            hosts=1,
            slots=4,
            max_steps=24,
            arguments={"held_out": 0.25},
            screenshots="none",
            max_actions=64,
        ),
        cloning=Cloning(
            updates=20,
            episodes=4 * len(TASKS),
            entropy=0.3,  # keeps the alternatives to a replayed action alive
            optimizer=AdamW(lr=5e-3, weight_decay=0.0, schedule="constant", warmup=0),
        ),
        # At temperature 1, a policy with that much entropy rarely solves a long task.
        rollout=Rollout(workers=1, buckets=(4,), temperature=0.6),
        # Small groups cover more problems with the same number of steps.
        curation=Curation(n_max=4, max_rejected=8, own_seeds=True),
        objective=Objective(beta=0.0, passes=3, replay=64),
        optimizer=AdamW(lr=6e-3, weight_decay=0.3, schedule="constant", warmup=5),
        checkpoint=Checkpoint(every=50),
    )
