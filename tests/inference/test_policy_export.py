"""`jaxlab export` of RL runs: transformers and peft act as the policy does."""

import dataclasses
import json
import re
import shutil

import jax
import numpy as np
import pytest

from jaxlab import config
from jaxlab.commands.export import main as export_command
from jaxlab.commands.generate import main as generate_command
from jaxlab.core.param_types import LowRank
from jaxlab.data import load_tokenizer
from jaxlab.errors import UserError
from jaxlab.models import vlm
from jaxlab.models.vlm import hf_checkpoint, peft_export
from jaxlab.rl.config import Envs, RLRun, VLMPolicy
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.policies.vlm.policy import add_lora
from jaxlab.rl.rollout_service.weight_store import save_weights
from tests.models.support.smolvlm import encode_question, save_tiny_smolvlm
from tests.models.support.vlm import (  # noqa: F401
    IMAGE_CONFIG,
    batch,
    random_images,
    reference,
    torch_inputs,
)
from tests.support.cases import campaign

pytestmark = [pytest.mark.requires("torch", "transformers", "peft"), pytest.mark.slow]


def train_adapters(params):
    """Gives the adapters random values, in place of training."""
    rng = np.random.default_rng(0)

    def perturb(x):
        if not isinstance(x, LowRank):
            return x
        return dataclasses.replace(x, b=np.float32(rng.normal(0, 0.1, x.b.shape)))

    return jax.tree.map(perturb, params, is_leaf=lambda x: isinstance(x, LowRank))


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    """Writes a SmolVLM run with LoRA, an image adapter and half-size screens.

    Returns its folder, and a screen with the policy's greedy response to it.
    """
    base, folder = tmp_path_factory.mktemp("base"), tmp_path_factory.mktemp("run")
    save_tiny_smolvlm(base)
    sizes = VLMPolicy(
        model=str(base),
        action_format="label",
        max_new_tokens=4,
        pixels=16 * 16,
        lora=config.LoRA(2, alpha=3.0),
        scan=True,
        cache_features=True,
        image_adapter=0.3,
    )
    run = RLRun(out=str(folder), policy=sizes, envs=Envs(tokenizer=str(base)))
    config.save(run, folder / "config.json")
    with make_env(run.envs) as env:
        policy = sizes.build(env.observation_space)
    params = train_adapters(policy.init(jax.random.key(0)))
    with Store(folder) as store:
        path = "weights/1.safetensors"
        store.publish(1, 7, path, save_weights(folder / path, params))
    (screen,) = random_images((16, 16))  # resizing would round unlike Pillow
    instruction = load_tokenizer(base).encode("a b c")[None] + 1
    keys = jax.random.split(jax.random.key(0), 1)

    @jax.jit
    def respond(*inputs):
        tokens = policy.act(*inputs, keys, 0.0).tokens
        return tokens[0], policy.score(*inputs, tokens, tokens >= 0).logp[0]

    return folder, screen, *respond(params, screen[None], instruction)


@pytest.mark.parametrize("flags", [[], ["--adapter"]], ids=["merged", "adapter"])
def test_exported_policy_acts_the_same(agent, flags, tmp_path):
    import peft
    import torch
    import transformers

    folder, screen, tokens, logp = agent
    export_command([str(folder), str(tmp_path), *flags])
    card = (tmp_path / "README.md").read_text()
    assert "after 7 updates" in card and "max_new_tokens=4" in card
    question = card.split("```")[1].removeprefix("text").strip()
    processor = transformers.AutoProcessor.from_pretrained(tmp_path)
    inputs = encode_question(processor, [screen], question.format(instruction="a b c"))
    loaders = [transformers.AutoModelForImageTextToText]
    for loader in [*loaders, peft.AutoPeftModel] if flags else loaders:
        output = loader.from_pretrained(tmp_path).generate(
            **inputs, max_new_tokens=4, output_logits=True, return_dict_in_generate=True
        )
        assert output.sequences[0, -4:].tolist() == tokens.tolist()
        logits_av = torch.cat(output.logits)
        logits_av[:, processor.image_token_id] = -torch.inf  # as the policy does
        np.testing.assert_allclose(logits_av.log_softmax(1).amax(1), logp, atol=1e-4)
    if flags:
        saved = json.loads((tmp_path / "adapter_config.json").read_text())
        names = [name.rpartition(".")[2] for name in saved["modules_to_save"]]
        assert names == ["proj", "position_embedding"]
    for wrong in [folder, tmp_path] if flags else [folder]:
        with pytest.raises(UserError, match="export"):
            generate_command([str(wrong), "--image", "screen.png"])


def test_policy_that_computes_in_bfloat16_is_exported_exactly(agent, tmp_path):
    import torch
    import transformers

    folder = shutil.copytree(agent[0], tmp_path / "run")
    run = config.load(folder / "config.json")
    policy = dataclasses.replace(run.policy, dtype="bfloat16")
    config.save(dataclasses.replace(run, policy=policy), folder / "config.json")
    weights = []
    for source, name in (agent[0], "float32"), (folder, "bfloat16"):
        export_command([str(source), str(tmp_path / name)])
        load = transformers.AutoModelForImageTextToText.from_pretrained
        weights.append(load(tmp_path / name).state_dict())
    torch.testing.assert_close(*weights, rtol=0, atol=0)


def test_moved_base_is_found_by_its_flag(agent, tmp_path, capsys):
    folder = shutil.copytree(agent[0], tmp_path / "run")
    path = folder / "config.json"
    base = config.load(path).policy.model
    path.write_text(path.read_text().replace(base, str(tmp_path / "gone")))
    argv = [str(folder), str(tmp_path / "new"), "--dtype", "bfloat16"]
    with pytest.raises(UserError, match=r"gone.*--base"):
        export_command(argv)
    export_command([*argv, "--base", base])
    assert vlm.load_image_config(tmp_path / "new").tile == 16
    assert re.search(r"error has 0\.[1-9]% of the update", capsys.readouterr().err)


@pytest.mark.parametrize("changes", [{}, {"policy": VLMPolicy()}])
def test_policy_without_a_pretrained_model_is_rejected(changes, tmp_path):
    config.save(RLRun(out=str(tmp_path), **changes), tmp_path / "config.json")
    with pytest.raises(UserError, match="only a pretrained VLM"):
        export_command([str(tmp_path), str(tmp_path / "new")])


@pytest.mark.parametrize(
    "reference",
    ["Qwen3VL", campaign("Qwen2_5_VL")],
    indirect=True,
)
def test_qwen_adapter_equals_the_merged_model(reference, tmp_path):  # noqa: F811
    import peft
    import torch

    original, base = reference[0], shutil.copytree(reference[1], tmp_path / "base")
    (base / "preprocessor_config.json").write_text('{"patch_size": 4, "max_pixels": 9}')
    model, params = vlm.load_params(base)
    images = dataclasses.replace(IMAGE_CONFIG, max_pixels=512)
    checkpoint = hf_checkpoint.Checkpoint(model, params, images, str(base))
    with pytest.raises(UserError, match="no adapters"):
        peft_export.save_adapter(tmp_path / "adapter", checkpoint)
    text = add_lora(model.text, params["text"], config.LoRA(2), jax.random.key(0))
    params["text"] = train_adapters(text)
    params["vision"]["merger"]["up"]["bias"] += 1
    peft_export.save_adapter(tmp_path / "adapter", checkpoint)
    merged = tmp_path / "merged"
    vlm.save(merged, model, params, base, dtype="float32", image_config=images)
    assert vlm.load_image_config(merged) == images

    inputs = torch_inputs(*batch(model))
    with torch.no_grad():
        adapted = peft.AutoPeftModel.from_pretrained(tmp_path / "adapter")(**inputs)
        expected = type(original).from_pretrained(merged)(**inputs).logits
        assert not torch.allclose(original(**inputs).logits, expected, atol=0.1)
    np.testing.assert_allclose(adapted.logits, expected, atol=1e-4)

    params["text"]["norm"]["scale"] += 1
    with pytest.raises(UserError, match="norm/scale differs"):
        peft_export.save_adapter(tmp_path / "other", checkpoint)
