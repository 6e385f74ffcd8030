"""Released and standard names give the same configs, files and hashes."""

import dataclasses
import importlib
import inspect
import json
import pickle
from pathlib import Path

import pytest

from jaxlab import config
from jaxlab._moved.fields import FIELDS
from jaxlab.config_json import from_json, to_json
from jaxlab.errors import ConfigError
from jaxlab.rl import config as rl
from jaxlab.rl.training.behavior_cloning import _cache_keys

REQUIRED = {"folder": Path("x")}


def test_every_released_keyword_sets_its_field():
    for module, classes in FIELDS.items():
        for name, renames in classes.items():
            cls = getattr(importlib.import_module(module), name)
            parameters = inspect.signature(cls).parameters
            assert set(renames.values()) <= parameters.keys(), name
            required = {
                k: REQUIRED.get(k, "x")
                for k, p in parameters.items()
                if p.default is p.empty
            }
            for old, new in renames.items() if inspect.isclass(cls) else ():
                value = parameters[new].default
                value = value + 1 if type(value) in (int, float) else value
                instance = cls(**required, **{old: value})
                assert getattr(instance, old) == getattr(instance, new) == value


@pytest.mark.parametrize(
    ("released", "standard", "stored"),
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
            "configs/gui_teach.py --policy.no-train-tower",
            "gui_pix_explore --policy.train-text-encoder false",
            '"train_tower": false',
        ),
    ],
)
def test_both_spellings_store_the_released_one(released, standard, stored):
    run = config.parse(standard.split())
    assert config.parse(released.split()) == run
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


def test_subclass_keeps_released_defaults_and_keywords():
    @dataclasses.dataclass(frozen=True)
    class Mine(config.Run):
        batch: int = 3
        note: str = ""

        def __post_init__(self):
            object.__setattr__(self, "accumulate", self.batch)

    run = Mine(length=5)
    assert (run.batch_size, run.seq_len, run.grad_accum_steps) == (3, 5, 3)
    assert to_json(dataclasses.replace(run, batch=7))["batch"] == 7


def test_released_pickle_loads():
    stream = b"cjaxlab.rl.config\nWritingPolicy\n)\x81}Vanswer\nK\x07sb."
    assert pickle.loads(stream).max_new_tokens == 7


def test_model_of_a_users_policy_is_no_hub_name():
    @dataclasses.dataclass(frozen=True)
    class Mine(rl.TinyPolicy):
        model: str = "resnet"

    assert rl.resolve_defaults(rl.RLRun(policy=Mine())).envs.tokenizer is None
