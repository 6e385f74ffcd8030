"""Released and standard names give the same configs, files and hashes."""

import contextlib
import copy
import dataclasses
import importlib
import inspect
import json
import pickle
import typing
from pathlib import Path
from unittest import mock

import pytest
import tyro
import yaml

from jaxlab import config
from jaxlab._moved.fields import FIELDS, ORIGINALS, STORED_MODULES, find_renames
from jaxlab.config_json import STORED_NAMES, from_json, to_json, to_stored_dict
from jaxlab.errors import ConfigError
from jaxlab.rl import config as rl
from jaxlab.rl.training.behavior_cloning import _cache_keys
from jaxlab.system.auto import is_auto

REQUIRED = {"folder": Path("x")}


def test_every_released_keyword_sets_its_field():
    assert {*STORED_MODULES} == STORED_NAMES.keys() - FIELDS.keys()
    for module, classes in (FIELDS | STORED_NAMES).items():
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


@pytest.mark.slow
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


def list_renamed_classes():
    """Returns the dataclasses with renamed fields, and jaxlab's subclasses of them."""
    importlib.import_module("jaxlab.commands.overlap")  # has a subclass of Run
    pending = [
        getattr(importlib.import_module(module), name)
        for module, classes in (FIELDS | STORED_NAMES).items()
        for name in classes
    ]
    classes = set()
    while pending:
        cls = pending.pop()
        # `--help SECTION` makes a namesake that lingers until the garbage is collected.
        is_defined = getattr(inspect.getmodule(cls), cls.__name__, None) is cls
        is_ours = is_defined and cls.__module__.startswith("jaxlab.")
        if dataclasses.is_dataclass(cls) and is_ours:
            classes.add(cls)
            pending += cls.__subclasses__()
    return classes


def make_instance(cls):
    parameters = inspect.signature(cls).parameters
    required = [k for k, p in parameters.items() if p.default is p.empty]
    return cls(**{name: REQUIRED.get(name, "x") for name in required})


def change(value, hint):
    """Returns another value that the classes accept for this field."""
    if dataclasses.is_dataclass(value):
        return dataclasses.replace(value, restarts_per_hour=1234)
    if isinstance(value, bool):
        return not value
    if isinstance(value, int | float):
        return value + 1
    for option in (hint, *typing.get_args(hint)):
        if typing.get_origin(option) is typing.Literal:
            return next(x for x in typing.get_args(option) if x != value)
        if option in (int, float, Path):
            return option("7")
    return ("other",) if isinstance(value, tuple) else "other"


def check_both_names(instance):
    """Checks that either name of each renamed field reads and changes only that."""
    cls = type(instance)
    shallow = {x.name: getattr(instance, x.name) for x in dataclasses.fields(cls)}
    assert cls(**shallow) == dataclasses.replace(instance) == instance
    assert copy.deepcopy(instance) == instance
    for old, new in find_renames(cls).items():
        as_dict = dataclasses.asdict(instance)
        assert as_dict[old] == as_dict[new]

        original = getattr(instance, new)
        value = change(original, typing.get_type_hints(cls)[new])
        expected = copy.copy(instance)
        object.__setattr__(expected, new, value)
        for name in (old, new):
            assert dataclasses.replace(instance, **{name: value}) == expected, name
            assert cls(**shallow | {name: value}) == expected, name
            # Back to the default, which does not show which name was passed.
            assert dataclasses.replace(expected, **{name: original}) == instance, name


def test_both_names_are_fields_of_every_renamed_class():
    classes = list_renamed_classes()
    assert {config.Run, config.Island, rl.VLMPolicy, rl.RLRun} < classes
    for cls in classes:
        with contextlib.ExitStack() as stack:
            if hasattr(cls, "__post_init__"):  # `change` knows no valid values
                stack.enter_context(mock.patch.object(cls, "__post_init__"))
            check_both_names(make_instance(cls))


@pytest.mark.parametrize("options", [{}, {"slots": True}, {"kw_only": True}])
def test_both_names_are_fields_of_a_users_subclass(options):
    @dataclasses.dataclass(frozen=True, **options)
    class Mine(config.Run):
        batch: int = 3
        note: str = ""

        def __post_init__(self):
            assert self.batch == self.batch_size

    @dataclasses.dataclass(frozen=True, **options)
    class Longer(Mine):
        seq_len: int = 1024

    assert {"batch", "batch_size"} < {x.name for x in dataclasses.fields(Longer)}
    assert (Longer().batch, Longer().length) == (3, 1024)
    check_both_names(Mine(length=5))
    check_both_names(Longer())


def test_subclass_of_every_renamed_class_keeps_a_released_default():
    for base in list_renamed_classes():
        instance = make_instance(base)
        for old, new in find_renames(base).items():
            value = change(getattr(instance, new), typing.get_type_hints(base)[new])
            namespace = {"__annotations__": {old: type(value)}, old: value}
            namespace["__post_init__"] = lambda self: None
            cls = dataclasses.dataclass(frozen=True)(type("Mine", (base,), namespace))
            assert getattr(make_instance(cls), new) == value, (base, old)


def test_subclass_keeps_a_field_that_it_fixes():
    @dataclasses.dataclass(frozen=True)
    class Fixed(config.Run):
        batch: int = dataclasses.field(default=3, init=False)

    assert Fixed().batch_size == dataclasses.replace(Fixed(), length=5).batch_size == 3


def test_handwritten_constructor_gets_one_name():
    class Mine(config.Run):
        def __init__(self, batch=3, **fields):
            super().__init__(batch=batch, **fields)

    run = dataclasses.replace(Mine(), batch_size=4, seq_len=5)
    assert (run.batch, run.length) == (4, 5)


def test_asdict_has_the_released_names_at_any_depth():
    run = config.Run(batch=4, length=64, optimizer=config.NoLoCo(wire="int8"))
    settings = dataclasses.asdict(run)
    assert settings["batch"] * settings["length"] == 256
    assert settings["batch_size"] * settings["seq_len"] == 256
    assert settings["optimizer"]["wire"] == "int8"
    assert settings["optimizer"]["inner"]["decay_share"] == 0.2


@pytest.mark.parametrize("name", ["decay_share", "decay_fraction"])
@pytest.mark.parametrize(
    ("dump", "load"), [(json.dumps, json.loads), (yaml.safe_dump, yaml.safe_load)]
)
def test_edited_dict_survives_a_file(name, dump, load):
    settings = load(dump(dataclasses.asdict(config.AdamW(decay_share=0.3))))
    assert config.AdamW(**settings) == config.AdamW(decay_fraction=0.3)
    settings[name] = 0.2
    assert config.AdamW(**settings) == config.AdamW()


def test_of_two_names_the_changed_one_wins_and_a_conflict_is_rejected():
    assert config.Run(batch=16, batch_size=48).batch_size == 48
    assert config.Run(batch=48, batch_size=16).batch_size == 48
    assert config.Run(batch=48, batch_size=48).batch_size == 48
    with pytest.raises(ConfigError, match="batch=4 and batch_size=8 are two names"):
        config.Run(batch=4, batch_size=8)
    with pytest.raises(ConfigError, match="batch=4 and batch_size=8 are two names"):
        dataclasses.replace(config.Run(batch=2), batch=4, batch_size=8)


@pytest.mark.parametrize("name", ["accumulate", "grad_accum_steps"])
def test_replace_sets_and_clears_the_mark_of_auto(name):
    assert is_auto(dataclasses.replace(config.Run(), seed=1), "grad_accum_steps")
    pinned = dataclasses.replace(config.Run(), **{name: 1})
    assert not is_auto(pinned, "grad_accum_steps")
    marked = dataclasses.replace(pinned, **{name: config.auto(1)})
    assert is_auto(marked, "grad_accum_steps")


def test_astuple_round_trips():
    lora = config.LoRA(4, 8.0, "mlp")
    assert config.LoRA(*dataclasses.astuple(lora)) == lora


def test_stored_forms_and_repr_have_one_name():
    assert repr(config.LoRA()) == "LoRA(rank=0, alpha=32.0, target_modules=None)"
    assert [*to_json(config.LoRA())] == ["type", "rank", "alpha", "matrices"]
    assert [*to_stored_dict(rl.VLMPolicy())["lora"]] == ["rank", "alpha", "matrices"]
    with pytest.raises(ConfigError, match="has no field"):
        from_json({"type": "LoRA", ORIGINALS: "{}"})


@pytest.mark.parametrize("flag", ["--decay-share", "--decay-fraction"])
def test_users_own_parser_takes_either_name(flag):
    assert tyro.cli(config.AdamW, args=[flag, "0.5"]).decay_fraction == 0.5


def test_named_tuples_dict_has_the_released_names():
    policy = rl.ElementPolicy().build({})
    fields = policy._asdict()
    assert fields["part"] == fields["micro_batch_size"] == policy.micro_batch_size
    assert type(policy)(**fields | {"part": 7}).micro_batch_size == 7


def test_released_pickle_loads():
    stream = b"cjaxlab.rl.config\nWritingPolicy\n)\x81}Vanswer\nK\x07sb."
    assert pickle.loads(stream).max_new_tokens == 7


def test_model_of_a_users_policy_is_no_hub_name():
    @dataclasses.dataclass(frozen=True)
    class Mine(rl.TinyPolicy):
        model: str = "resnet"

    assert rl.resolve_defaults(rl.RLRun(policy=Mine())).envs.tokenizer is None
