"""`gui_pix_explore` on MiniWoB++ in Chromium: six tasks with an expert, six without.

    jaxlab train gui_miniwob_explore      # needs the extra gui and Chromium

Behavior cloning is short and has an entropy bonus (`cloning.entropy`): a policy that is
confident on its six tasks never clicks a tab, and so never learns to.
"""

from jaxlab.config import Optax
from jaxlab.rl.config import Cloning, Curation, Envs, Objective, PointerPolicy, RLRun

EXPERT_TASKS = (
    *("click-button", "click-collapsible-nodelay", "click-dialog"),
    *("click-link", "click-test", "focus-text"),
)
RL_ONLY_TASKS = (
    *("click-color", "click-dialog-2", "click-option"),
    *("click-tab", "click-widget", "identify-shape"),
)
MUON: dict = {"consistent_rms": 0.2, "beta": 0.9}
"""Scales Muon's updates to the size of AdamW's."""


def config() -> RLRun:
    """Returns the run's configuration."""
    return RLRun(
        out="runs/gui_teach_web",
        steps=200,
        groups=4,
        policy=PointerPolicy(cell=10, stride=5, patch=20),
        envs=Envs(
            "jaxlab/MiniWoB-v0",
            EXPERT_TASKS + RL_ONLY_TASKS,
            hosts=1,
            slots=4,
            arguments={"words": 16},  # no instruction of these tasks is longer
        ),
        cloning=Cloning(
            updates=120,
            batch_size=32,
            episodes=600,
            optimizer=Optax("contrib.muon", MUON, lr=6e-3, schedule="wsd"),
            tasks=EXPERT_TASKS,
            entropy=0.25,
        ),
        curation=Curation(max_rejected=32),
        objective=Objective(beta=0.0, entropy=0.005),
        optimizer=Optax("contrib.muon", MUON, lr=2e-3, schedule="constant", warmup=5),
    )
