"""DART on sixteen MiniWoB++ tasks in Chromium, with one policy.

    jaxlab train gui_miniwob      # needs the extra gui and Chromium
    jaxlab eval runs/gui_miniwob --seeds 1000000:1000200

It starts with behavior cloning on 12800 expert episodes, collected in the browser (9
GiB of memory), and continues with RL. Clicks are on a 10-pixel grid, which misses a few
of the smallest links and boxes: an expert restricted to it fails 49 of 3200 episodes. A
5-pixel grid (`cell=5, pool=4`) doubles the update time.
"""

from jaxlab.config import AdamW
from jaxlab.rl.config import Cloning, Curation, Envs, Objective, PointerPolicy, RLRun

TASKS = (
    "click-button",
    "click-checkboxes",
    "click-collapsible-nodelay",
    "click-color",
    "click-dialog",
    "click-dialog-2",
    "click-link",
    "click-option",
    "click-tab",
    "click-test",
    "click-test-2",
    "click-widget",
    "enter-text",
    "focus-text",
    "focus-text-2",
    "identify-shape",
)
OVERSAMPLED = (
    *6 * ("click-link",),
    *4 * ("click-option",),
    *3 * ("click-checkboxes",),
    *2 * ("click-button",),
    "identify-shape",
)
"""Tasks that need more demonstrations, because the target word is random."""


def config() -> RLRun:
    """Returns the run's configuration."""
    return RLRun(
        out="runs/gui_miniwob",
        steps=60,
        groups=8,
        policy=PointerPolicy(cell=10, stride=5, patch=20),
        envs=Envs(id="jaxlab/MiniWoB-v0", tasks=TASKS, hosts=1, slots=4, max_steps=10),
        cloning=Cloning(
            updates=5000, batch_size=32, episodes=12800, oversample_tasks=OVERSAMPLED
        ),
        curation=Curation(max_rejected=32),
        objective=Objective(beta=0.01, passes=2),
        # At 3e-4, RL undoes some of the cloning, above all in identify-shape.
        optimizer=AdamW(lr=1e-4, weight_decay=0.0, schedule="constant", warmup=5),
    )
