"""`gui_vlm` at the size of DART's policy, UI-TARS-1.5-7B, with FSDP over 8 GPUs.

    jaxlab train gui_vlm_7b --engine ray --store postgresql://HOST/DATABASE

The trainer takes one host of 8 H100s, and the rollout workers a second one. With
`--policy.lora.rank 16`, both fit on one host and need no Ray.
"""

from dataclasses import replace

from jaxlab.config import MeshShape, load
from jaxlab.rl.config import RLRun


def config() -> RLRun:
    """Returns the run's configuration."""
    run = load("gui_vlm")
    model = "ByteDance-Seed/UI-TARS-1.5-7B"
    return replace(
        run,
        out="runs/gui_vlm_7b",
        policy=replace(run.policy, model=model, action_format="ui-tars-1.5", scan=True),
        mesh=MeshShape(fsdp=8),
        rollout=replace(run.rollout, workers=8, dtype="bfloat16"),
    )
