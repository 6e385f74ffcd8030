"""DART with a pointer policy on three tasks of the built-in Pix environment.

    jaxlab train gui_pix

It starts with behavior cloning of a scripted expert, and continues with RL.
"""

from jaxlab.config import AdamW
from jaxlab.rl.config import Cloning, Curation, Envs, Objective, PointerPolicy, RLRun


def config() -> RLRun:
    """Returns the run's configuration."""
    return RLRun(
        out="runs/gui_pix",
        steps=60,
        groups=16,
        policy=PointerPolicy(),
        envs=Envs(tasks=("click", "check", "enter"), max_steps=12),
        cloning=Cloning(updates=2000, batch_size=32, episodes=6000),
        curation=Curation(max_rejected=32),
        objective=Objective(beta=0.01, passes=2),
        optimizer=AdamW(lr=3e-4, weight_decay=0.0, schedule="constant", warmup=5),
    )
