"""The configs of the composition tests; their config files import everything here."""

import dataclasses
import os
import signal
from pathlib import Path

import jax
import jax.numpy as jnp

from jaxlab import config
from jaxlab.core import Layers, Model
from jaxlab.parallel import collectives

STEPS, INNER_STEPS, CRASH_STEP = 7, 3, 6
"""A run resumes within its second round, and its replicas differ at the end."""
WIDTH, LAYERS = 16, 2


@dataclasses.dataclass(frozen=True)
class Blocks:
    """A custom model of residual MLPs, with what every mesh axis needs of one."""

    def build(self, vocab):
        vocab += vocab % 2
        shapes = {
            "table": (vocab, WIDTH),
            "layers": {
                "up": (LAYERS, WIDTH, 2 * WIDTH),
                "down": (LAYERS, 2 * WIDTH, WIDTH),
                "scale": (LAYERS, WIDTH),
            },
        }
        layer_names = {
            "up": ("embed", "mlp"),
            "down": ("mlp", "embed"),
            "scale": (None,),
        }
        names = {
            "table": ("vocab", "embed"),
            "layers": {name: (None, *axes) for name, axes in layer_names.items()},
        }

        def init(key):
            def fill(shape):  # quicker to compile than random numbers
                index = jnp.arange(jax.ShapeDtypeStruct(shape, "int32").size)
                # Weights of a weak type would compile the step twice.
                return 0.3 * jnp.sin(jnp.float32(index * index % 1009).reshape(shape))

            return jax.tree.map(fill, shapes, is_leaf=lambda x: isinstance(x, tuple))

        def layer(weights, x, segments=None, index=None, manual=False):
            h = collectives.gather_sequence(x * weights["scale"][None, None], manual)
            y = jnp.tanh(h @ weights["up"]) @ weights["down"]
            return x + collectives.scatter_sequence(y, manual)

        def features(weights, tokens, segments=None, manual=False):
            if manual:
                weights = jax.tree.map(collectives.gather_weight, weights, names)
            x = collectives.embed_tokens(weights["table"], tokens, manual)
            for i in range(LAYERS):
                one = jax.tree.map(lambda w, i=i: w[i], weights["layers"])
                x = layer(one, x, manual=manual)
            return collectives.gather_sequence(x, manual), weights["table"]

        def logits(x, table):
            return x @ table.T

        def make_apply(manual):
            return lambda w, tokens, segments=None: logits(
                *features(w, tokens, manual=manual)
            )

        return Model(
            init,
            make_apply(False),
            names,
            apply_manual=lambda devices: make_apply(True),
            features=features,
            logits=logits,
            layers=Layers(
                "layers",
                before=lambda weights, tokens: weights["table"][tokens],
                layer=layer,
                after=lambda weights, x: (x, weights["table"]),
            ),
        )


@dataclasses.dataclass(frozen=True)
class KillOnce:
    """A logger that kills its process with SIGKILL, the first time at `CRASH_STEP`."""

    def build(self, folder):
        marker = Path(folder) / "killed"

        def log(step, values):
            if step == CRASH_STEP and not marker.exists():
                marker.touch()
                os.kill(os.getpid(), signal.SIGKILL)

        return log


@dataclasses.dataclass(frozen=True)
class OwnPolicy:
    """A custom policy."""

    def build(self, space):
        from jaxlab.rl.policies import tiny

        return tiny.build(4, space)


def make_run(name, custom, supervised):
    """Returns a shipped config with a few thousand weights, to run in this folder."""
    run = config.load(name)
    model = dataclasses.replace(run.model, layers=LAYERS, width=WIDTH, heads=2, mlp=32)
    # With a smaller eps, Adam turns the rounding of tiny gradients into full steps.
    optimizer = config.AdamW(lr=1e-2, eps=1e-4, warmup=2)
    if isinstance(run.optimizer, config.NoLoCo):
        optimizer = dataclasses.replace(run.optimizer, inner=optimizer)
    return dataclasses.replace(
        run,
        out="run",
        steps=STEPS,
        batch_size=8,
        seq_len=16,
        log_every=1,
        model=Blocks() if custom else model,
        optimizer=optimizer,
        data=config.Data("corpus", cache="cache", eval_fraction=0.2),
        evaluate=config.Evaluate(every=0, batches=1),
        checkpoint=config.Checkpoint(every=1),
        sample=config.Sample(tokens=0),
        loggers=(*run.loggers, KillOnce()) if supervised else ("jsonl",),
    )


def make_rl_run(custom, lora):
    """Returns the smallest RL run; LoRA needs a policy with a language model."""
    from jaxlab.rl import config as rl

    policy = OwnPolicy() if custom else rl.TinyPolicy()
    if lora:
        sizes = dict(vision_layers=1, vision_width=16, vision_heads=2, patch=16)
        policy = rl.VLMPolicy(max_new_tokens=8, layers=1, width=24, heads=2, **sizes)
    return rl.RLRun(
        out="run",
        steps=2,
        groups=2,
        policy=policy,
        envs=rl.Envs(hosts=1, slots=2, max_steps=2),
        rollout=rl.Rollout(workers=1, max_lag=0, buckets=(2,)),
        curation=rl.Curation(n_max=2, keep_uninformative=True),
        objective=rl.Objective(entropy=0.1),  # a gradient even if every rollout fails
        loggers=("jsonl",),
    )
