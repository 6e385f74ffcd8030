"""Models whose `blocks` list their layers: their config, and training them."""

import dataclasses
import json

import jax
import numpy as np
import pytest

from jaxlab import config, data, training
from jaxlab.cli import run_command
from jaxlab.core import stacks
from jaxlab.errors import ConfigError, UserError
from jaxlab.models import gpt, hf
from jaxlab.models.layer_sizes import (
    AttentionSizes,
    DeltaSizes,
    ExpertSizes,
    LayerSizes,
    MLPSizes,
    Rope,
)
from jaxlab.train import train
from tests.data.support.tokenizers import qwen
from tests.models.support.families import FAMILIES, choose_class, write_family
from tests.models.support.gpt import tokens
from tests.models.support.hf import torch_logits, write_conversations
from tests.support.cases import campaign, campaign_except
from tests.support.runs import losses, tiny

ATTENTION = AttentionSizes(2, 2, 8, Rope(4))
BLOCKS = (
    LayerSizes(DeltaSizes(2, 2, 4, 4), MLPSizes(8)),
    LayerSizes(ATTENTION, ExpertSizes(2, 1, 8)),
)
HYBRID = config.GPT(layers=4, width=16, blocks=BLOCKS * 2)


def test_blocks_are_shortened_to_their_period_and_survive_json():
    model = dataclasses.replace(HYBRID, layer_inputs=2).resolved(64)
    assert model.blocks == BLOCKS and model.list_layers() == BLOCKS * 2
    assert dataclasses.replace(model, layers=3).resolved(64).period == 3
    assert config.from_json(json.loads(json.dumps(config.to_json(model)))) == model


@pytest.mark.parametrize("period", [1, 2, 6])
def test_stacked_and_separate_names_invert_each_other(period):
    for layer in range(6):
        name = f"layer_{layer}/mlp/up/kernel"
        stacked, index = stacks.stack_name(name, period)
        assert stacks.unstack_name(stacked, 6, period)[name] == index


def test_settings_that_blocks_cannot_follow_are_refused():
    with pytest.raises(ConfigError, match=r"model\.rope_theta cannot be set"):
        dataclasses.replace(HYBRID, rope_theta=5.0).resolved(64)
    sharing = LayerSizes(dataclasses.replace(ATTENTION, shares_kv=True), MLPSizes(8))
    with pytest.raises(ConfigError, match=r"layer 0 .* no earlier layer"):
        dataclasses.replace(HYBRID, blocks=(sharing,)).resolved(64)
    model = HYBRID.resolved(64)
    with pytest.raises(ConfigError, match=r"mesh\.stage needs layers with equal"):
        model.check(config.MeshShape(data=1, stage=2))
    with pytest.raises(ConfigError, match=r"parallel\.overlap off"):
        model.build(64).apply_manual(2)
    assert model.family is None
    with pytest.raises(UserError, match="only the blocks of a loaded model"):
        hf.config.to_hf_config(model, None, "float32", 8)


@pytest.mark.slow
def test_resume_may_change_the_scan_of_a_pattern(tmp_path):
    def train_with(name, *scans):
        for steps, scan in zip(
            (6,) if len(scans) == 1 else (2, 4, 6), scans, strict=True
        ):
            run = tiny(
                tmp_path,
                out=str(tmp_path / name),
                steps=steps,
                model=dataclasses.replace(HYBRID, scan=scan),
                optimizer=config.Optax("sgd", lr=0.1, schedule="constant", warmup=0),
                mesh=config.MeshShape(data=2, fsdp=2, tensor=2),
                evaluate=config.Evaluate(every=0),
            )
            train(run, None)
        return losses(tmp_path / name)

    changed = train_with("changed", True, False, True)
    np.testing.assert_allclose(changed, train_with("kept", True), rtol=1e-4)


def write_base(kind, folder, **changes):
    """Writes a checkpoint with a tokenizer and a chat template."""
    folder.mkdir()
    qwen(folder)
    vocab = data.load_tokenizer(folder).vocab_size
    write_family(kind, folder, vocab_size=vocab + 2 + vocab % 2, **changes)
    return str(folder)


@pytest.mark.slow
@pytest.mark.requires("torch", "transformers", "peft")
@pytest.mark.parametrize("kind", campaign_except(FAMILIES, "qwen3_5", "gemma4"))
def test_lora_on_nf4_is_exported_as_it_was_trained(tmp_path, kind):
    import peft

    wide = {"hidden_size": 64} | ({"head_dim": 16} if kind == "phi3" else {})
    if kind == "phi3":
        wide["rope_parameters"] = {"rope_type": "default", "rope_theta": 500.0}
    base = write_base(kind, tmp_path / "base", initializer_range=0.1, **wide)
    out = str(tmp_path / "run")
    flags = f"""--init.path {base} --out {out} --steps 3 --optimizer.lr 0.01
        --lora.rank 2 --frozen-dtype nf4
        --data.corpus {write_conversations(tmp_path / "talks.jsonl")}
        --data.cache {tmp_path / "cache"} --data.eval-fraction 0.3 --sample.tokens 2
        --trainable-tokens --batch-size 8 --mesh.fsdp 2 --mesh.tensor 1 --log-every 1"""
    run_command(["train", "finetune_hf", *flags.split()])
    assert losses(out)[-1] < losses(out)[0]
    trained = training.load_trained(out)
    x = tokens(2, 24)
    model = config.load(f"{out}/config.json").model
    expected = jax.jit(gpt.GPT(model).apply)({"params": trained.params}, x)

    run_command(["export", out, str(tmp_path / "merged")])
    merged = choose_class(kind).from_pretrained(
        tmp_path / "merged", attn_implementation="eager"
    )
    np.testing.assert_allclose(torch_logits(merged, x), expected, atol=2e-4)

    export_adapter = ["export", out, str(tmp_path / "adapter"), "--adapter"]
    if model.has_experts:
        with pytest.raises(UserError, match="export the whole model"):
            run_command(export_adapter)
        return
    run_command(export_adapter)
    # peft subtracts the adapter from the merged model, which leaves the NF4 base.
    adapted = peft.PeftModel.from_pretrained(merged, tmp_path / "adapter")
    for module in adapted.modules():
        if isinstance(module, peft.tuners.lora.Linear):
            module.base_layer.weight.data -= module.get_delta_weight("default")
    assert any("lora_B" in name and x.any() for name, x in adapted.named_parameters())
    np.testing.assert_allclose(torch_logits(adapted, x), expected, atol=2e-4)


@pytest.mark.slow
@pytest.mark.requires("torch", "transformers")
@pytest.mark.parametrize(
    ("kind", "flags"),
    [
        # XLA has aborted on the embedding's lookup in this mesh.
        ("qwen3_5_moe", "--mesh.replica 2 --mesh.tensor 2 --optimizer gossip"),
        campaign("qwen3_5", "--mesh.replica 2 --mesh.fsdp 2 --optimizer gossip"),
        campaign("gpt_oss", "--mesh.replica 2 --optimizer gossip"),
        campaign("gemma4", "--mesh.replica 2 --optimizer gossip"),
        campaign("gpt_oss", "--mesh.fsdp 2 --mesh.tensor 2"),
        campaign("gemma4", "--mesh.fsdp 2 --mesh.tensor 2"),
        campaign("gemma4_text", "--mesh.fsdp 2"),
        campaign("mistral3", "--mesh.stage 2"),
        campaign("phi3", "--mesh.tensor 2"),
        campaign("olmo3", "--mesh.tensor 2"),
    ],
)
def test_dpo_of_all_weights_starts_at_a_tie_and_learns(tmp_path, kind, flags):
    base = write_base(kind, tmp_path / "base")
    rows = (
        {"prompt": f"why {i}", "chosen": "so", "rejected": "no no"} for i in range(60)
    )
    (tmp_path / "pairs.jsonl").write_text("".join(json.dumps(x) + "\n" for x in rows))
    out = tmp_path / "run"
    flags += f""" --init.path {base} --out {out} --steps 3 --log-every 1 --batch-size 8
        --data.corpus {tmp_path / "pairs.jsonl"} --data.cache {tmp_path / "cache"}
        --sample.tokens 0"""
    run_command(["train", "finetune_hf", *flags.split()])
    first, *_, last = losses(out)
    assert first == pytest.approx(np.log(2), abs=1e-5) and last < first - 1e-5
