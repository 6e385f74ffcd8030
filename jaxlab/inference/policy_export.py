"""Exports an RL run's VLM policy as a Hugging Face checkpoint or a peft adapter."""

import contextlib
import dataclasses
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import jax
from jax.tree_util import KeyPath

from jaxlab.core.param_types import split_adapters
from jaxlab.errors import UserError
from jaxlab.inference.export_options import Export
from jaxlab.inference.rounding import describe_rounding
from jaxlab.models.hf.config import is_checkpoint
from jaxlab.models.vlm import hf_checkpoint, peft_export
from jaxlab.rl.config import RLRun, VLMPolicy
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.evaluation.evaluate import load_policy
from jaxlab.system.files import require_local
from jaxlab.system.logs import Sink


def export_policy(options: Export, run: RLRun, warn: Sink) -> None:
    """Exports the weights that `jaxlab eval` evaluates: the latest published ones.

    The arguments are as in `export.export_language_model`.
    """
    folder = require_local(options.run, "the folder of an RL run")
    sizes = cast(VLMPolicy, run.policy)  # see export.load_exportable_run
    base = options.base or str(sizes.model)
    if not is_checkpoint(base):
        raise UserError(f"the base model is not in {base}; pass its folder as --base")
    run = dataclasses.replace(run, policy=dataclasses.replace(sizes, model=base))
    envs = dataclasses.replace(run.envs, tokenizer=base)
    with contextlib.closing(make_env(envs)) as env:
        policy, params, version = load_policy(folder, run, env.observation_space)
    assert policy.export
    checkpoint = policy.export(params)
    card = _format_card(checkpoint, run, version.step)
    if options.adapter:
        peft_export.save_adapter(options.folder, checkpoint, card, warn)
        return

    hf_checkpoint.save(
        options.folder,
        checkpoint.model,
        checkpoint.params,
        base,
        dtype="float32" if options.dtype == "auto" else options.dtype,
        max_shard_size=int(options.shard_size * 1e9),
        image_config=checkpoint.image_config,
        card=card,
    )
    if options.dtype == "bfloat16":
        warn(_describe_rounding(checkpoint))


def _describe_rounding(checkpoint: hf_checkpoint.Checkpoint) -> str:
    """Returns a line on how much of the policy's update bfloat16 loses."""
    model = checkpoint.model
    _, unadapted = split_adapters(checkpoint.params)
    stored = dict(jax.tree.leaves_with_path(unadapted or checkpoint.params))

    def map_base(fn: Callable[[KeyPath, Any], object]) -> object:
        # The cast with which the run has stored a weight is no part of its update.
        return hf_checkpoint.read_params(
            checkpoint.base,
            model,
            lambda path, x: fn(path, x.astype(stored[path].dtype)),
        )

    params = hf_checkpoint.merge_adapters(checkpoint.params)
    mapping_fn = partial(hf_checkpoint.get_export_mapping, model=model)
    return describe_rounding(params, map_base, mapping_fn)


def _format_card(checkpoint: hf_checkpoint.Checkpoint, run: RLRun, step: int) -> str:
    """Returns a README.md with what the processor lacks: the prompt and the actions."""
    sizes = cast(VLMPolicy, run.policy)
    layout = "The user's turn is the instruction, then the screenshot. System prompt:"
    if checkpoint.model.vision.siglip:
        layout = "The user's turn is the screenshot, then this text:"
    if sizes.prompt is not None:
        layout = "The user's first turn is this text, then the screenshot:"
    responses = ""
    if sizes.history_responses is not None:
        responses = f"- Earlier responses in a prompt: {sizes.history_responses}\n"
    return (
        f"# A GUI agent\n\n`{checkpoint.base}` after {step} updates of reinforcement "
        f"learning with jaxlab, on {', '.join(run.envs.tasks)} of `{run.envs.id}`.\n\n"
        f"{layout}\n\n```text\n{checkpoint.prompt}\n```\n\n"
        "The instruction is the `text` of the environment's observation.\n\n"
        "- Screenshots in a prompt, each with the response to it: "
        f"{sizes.history_length}\n{responses}"
        f"- Action format: `{sizes.action_format}`\n"
        f"- Decoding: `do_sample=False, max_new_tokens={sizes.max_new_tokens}`\n"
    )
