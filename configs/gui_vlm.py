"""DART with a pretrained vision-language model on desktop tasks, on 8 GPUs.

    jaxlab train gui_vlm --policy.model DIR

DIR is a Hugging Face Qwen3-VL checkpoint with its tokenizer. The settings are DART's
(arXiv 2509.23866 and its code): a history of five screenshots, eight rollouts per task,
thirty steps and a learning rate of 1e-7. The first GPU trains and the others serve
rollouts. `--policy.lora.rank 16` trains only LoRA adapters, in a quarter of the memory.
"""

from jaxlab.config import AdamW
from jaxlab.rl.config import (
    Curation,
    Envs,
    Objective,
    RLRun,
    Rollout,
    VLMPolicy,
)
from jaxlab.rl.envs import DESKTOP_TASKS


def config() -> RLRun:
    """Returns the run's configuration."""
    return RLRun(
        out="runs/gui_vlm",
        steps=200,
        groups=6,
        policy=VLMPolicy(
            model="Qwen3-VL-2B-Instruct",
            action_format="qwen3-vl",
            history_length=5,
            max_new_tokens=500,
            dtype="bfloat16",
            remat="block",
            micro_batch_size=1,
        ),
        envs=Envs(
            id="jaxlab/Desktop-v0",
            tasks=tuple(DESKTOP_TASKS),
            hosts=8,
            slots=4,
            max_steps=30,
            tokens=256,
            step_timeout=60.0,
        ),
        rollout=Rollout(workers=7, buckets=(1, 2, 4, 8)),
        curation=Curation(n_max=8, entropy_quantile=0.2, importance_cap=1.0),
        objective=Objective(beta=0.1),
        optimizer=AdamW(
            lr=1e-7, weight_decay=0.1, clip=2.0, schedule="constant", warmup=0
        ),
    )
