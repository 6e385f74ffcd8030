"""DART's recipe (arXiv 2509.23866): UI-TARS-1.5-7B on OSWorld; see docs/osworld.md.

    jaxlab train gui_osworld --engine ray --store postgresql://HOST/DATABASE

The trainer takes one host of 8 H100s, where Ray must be started with
XLA_PYTHON_CLIENT_MEM_FRACTION=0.95, and the rollout workers a second one. With LoRA,
both share one host:

    jaxlab train gui_osworld --policy.lora.rank 16 --mesh.fsdp 4 --rollout.workers 4

The settings are the paper's, and those that it leaves out are from its code.
"""

from jaxlab.config import AdamW, MeshShape
from jaxlab.rl.config import Curation, Envs, Objective, RLRun, Rollout, VLMPolicy

MAX_STEPS = 30


def config() -> RLRun:
    """Returns the run's configuration."""
    return RLRun(
        out="runs/gui_osworld",
        steps=200,
        groups=6,
        policy=VLMPolicy(
            model="ByteDance-Seed/UI-TARS-1.5-7B",
            action_format="ui-tars-1.5",
            prompt="ui-tars",
            history_length=5,
            history_responses=MAX_STEPS - 1,
            max_new_tokens=500,
            pixels=16384 * 28 * 28,  # the model's own limit, far above full HD
            dtype="bfloat16",
            remat="block",
            scan=True,
            micro_batch_size=1,
        ),
        envs=Envs(
            id="jaxlab/OSWorld-v0",
            python=".venv-osworld/bin/python",
            tasks=("evaluation_examples/test_all.json",),
            arguments={
                "provider_name": "docker",
                "headless": True,
                "fail_at_limit": True,
            },
            hosts=8,
            slots=4,
            max_steps=MAX_STEPS,
            tokens=1024,
            step_timeout=900.0,
        ),
        mesh=MeshShape(fsdp=8),
        rollout=Rollout(workers=8, buckets=(1, 2, 4), dtype="bfloat16"),
        curation=Curation(n_max=8, entropy_quantile=0.2, importance_cap=1.0),
        objective=Objective(clip_low=0.2, clip_high=0.28, beta=0.1),
        optimizer=AdamW(
            lr=1e-6, weight_decay=0.1, clip=2.0, schedule="constant", warmup=0
        ),
    )
