"""DART on ten Pix tasks, six of them without any demonstrations.

    jaxlab train gui_pix_explore

The policy clones a scripted expert on `EXPERT_TASKS`, and learns `RL_ONLY_TASKS` from
its own rollouts alone.
"""

from jaxlab.config import Optax
from jaxlab.rl.config import Cloning, Curation, Envs, Objective, PointerPolicy, RLRun

EXPERT_TASKS = ("click", "check", "enter", "load")
"""`load` covers the interface's whole vocabulary; the others a third of it."""
RL_ONLY_TASKS = ("color", "radio", "choose", "tab", "delete", "popup")
MUON: dict = {"consistent_rms": 0.2, "beta": 0.9}
"""Scales Muon's updates to the size of AdamW's."""


def config() -> RLRun:
    """Returns the run's configuration."""
    return RLRun(
        out="runs/gui_teach",
        steps=400,
        groups=4,
        policy=PointerPolicy(),
        envs=Envs(tasks=EXPERT_TASKS + RL_ONLY_TASKS, max_steps=6),
        cloning=Cloning(
            updates=1000,
            batch_size=32,
            episodes=8000,
            oversample_tasks=("load",),
            optimizer=Optax("contrib.muon", MUON, lr=6e-3, schedule="wsd"),
            tasks=EXPERT_TASKS,
        ),
        curation=Curation(max_rejected=32),
        # No KL penalty: the reference policy has never seen the RL-only tasks.
        # An entropy bonus of 0.1 makes it forget everything.
        objective=Objective(beta=0.0, entropy=0.02),
        optimizer=Optax("contrib.muon", MUON, lr=1e-3, schedule="constant", warmup=5),
    )
