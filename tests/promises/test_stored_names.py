"""Stored and standard names give the same configs, files and hashes."""

import dataclasses
import json

import pytest

from jaxlab import config
from jaxlab.config_json import from_json, to_json
from jaxlab.errors import ConfigError
from jaxlab.rl import config as rl
from jaxlab.rl.training.behavior_cloning import _cache_keys


@pytest.mark.slow
@pytest.mark.parametrize(
    ("by_stored_names", "standard", "stored"),
    [
        (
            "gpt_tiny --batch 4 --length=64 --accumulate 2 --lora.matrices mlp",
            "gpt_tiny --batch-size 4 --seq-len=64 --grad-accum-steps 2 "
            "--lora.target-modules mlp",
            '"batch": 4, "length": 64, "accumulate": 2',
        ),
        (
            "gpt_tiny --optimizer noloco --optimizer.decay_share 0.5 "
            "--optimizer.wire int8",
            "gpt_tiny --optimizer noloco --optimizer.inner.decay-fraction 0.5 "
            "--optimizer.comm-dtype int8",
            '"decay_share": 0.5',
        ),
        ("gpt_tiny --island.where a", "gpt_tiny --island.rendezvous a", '"where": "a"'),
        (
            "gui_vlm --policy.folder a --policy.answer 3 --page 0",
            "gui_vlm --policy.model a --policy.max-new-tokens 3 --dashboard-port 0",
            '"page": 0, "policy": {"type": "WritingPolicy", "folder": "a"',
        ),
        (
            "gui_pix_explore --policy.no-train-tower",
            "gui_pix_explore --policy.train-text-encoder false",
            '"train_tower": false',
        ),
    ],
)
def test_flags_have_both_spellings(by_stored_names, standard, stored):
    run = config.parse(standard.split())
    assert config.parse(by_stored_names.split()) == run
    assert stored in json.dumps(to_json(run))
    for is_stored in (True, False):
        assert from_json(json.loads(json.dumps(to_json(run, is_stored)))) == run


def test_json_with_both_names_is_rejected():
    with pytest.raises(ConfigError, match="both batch and batch_size"):
        from_json({"type": "Run", "batch": 1, "batch_size": 2})


@pytest.mark.parametrize(
    ("name", "keys"),
    [
        ("gui_miniwob", ("30ea18ff8ca6", "2654152034d2")),
        ("gui_smolvlm", ("5defacdb78bd", "86f5962e3506")),
        ("gui_vlm_tiny", ("e06eed6356cf", "1e164870a904")),
    ],
)
def test_demonstrations_keep_their_cache_keys(name, keys):
    assert _cache_keys(config.load(name)) == keys


def test_model_of_a_users_policy_is_no_hub_name():
    @dataclasses.dataclass(frozen=True)
    class Mine(rl.TinyPolicy):
        model: str = "resnet"

    assert rl.resolve_defaults(rl.RLRun(policy=Mine())).envs.tokenizer is None


@pytest.mark.parametrize("name", ["gui_smolvlm", "gui_vlm_7b"])
def test_vlm_config_takes_its_tokenizer_from_its_model(name):
    run = rl.resolve_defaults(config.load(name))
    assert run.policy.model and run.envs.tokenizer == run.policy.model


def test_subclass_with_a_field_of_a_stored_name_is_rejected():
    @dataclasses.dataclass(frozen=True)
    class Mine(config.Run):
        batch: int = 3

    with pytest.raises(ConfigError, match="rename the field, to batch_size"):
        to_json(Mine())
