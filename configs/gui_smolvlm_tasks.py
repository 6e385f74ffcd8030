"""DART on the pretrained SmolVLM-256M: four MiniWoB++ tasks with one policy.

    jaxlab train gui_smolvlm_tasks

click-option takes two steps, and its second prompt names the label that was clicked
first. Only identify-shape needs the screenshot: for the other tasks, the instruction
and the labels from the DOM are enough.
"""

from dataclasses import replace

from jaxlab.config import load
from jaxlab.rl.config import RLRun

TASKS = ("identify-shape", "click-button", "click-link", "click-option")


def config() -> RLRun:
    """Returns the run's configuration."""
    run = load("gui_smolvlm")
    envs = replace(run.envs, tasks=TASKS, max_steps=2, tokens=64)
    # click-option rarely succeeds at first, so the policy's own successes are reused.
    curation = replace(run.curation, experience=True)
    out = "runs/gui_smolvlm_tasks"
    return replace(run, out=out, steps=48, envs=envs, curation=curation)
