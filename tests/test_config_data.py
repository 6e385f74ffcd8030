"""Every shipped config is plain data to the usual tools."""

import copy
import dataclasses
import json
import pickle
from dataclasses import asdict, fields, replace

import pytest
import tyro
import yaml

from jaxlab import config
from jaxlab.config_json import from_json, to_json
from jaxlab.system.auto import is_auto, unmark
from jaxlab.system.package import shipped_configs

QUICK = ("gpt_islands", "gui_vlm_tiny")
FORMATS = (json.dumps, json.loads), (yaml.safe_dump, yaml.safe_load)


@pytest.fixture(
    params=[
        pytest.param(name, marks=() if name in QUICK else pytest.mark.slow)
        for name in shipped_configs()
    ]
)
def run(request):
    return config.load(request.param)


def walk(section, prefix=""):
    """Yields a config and its sections at any depth, each after its flags' prefix."""
    yield prefix, section
    for name, value in vars(section).items():
        if dataclasses.is_dataclass(value):
            yield from walk(value, f"{prefix}{name}.")


def list_marks(run):
    return {prefix + k for prefix, x in walk(run) for k in vars(x) if is_auto(x, k)}


def rebuild(like, value):
    """Inverts `asdict` after a file, which has neither classes nor tuples."""
    if dataclasses.is_dataclass(like):
        return type(like)(**{k: rebuild(getattr(like, k), v) for k, v in value.items()})
    return tuple(value) if isinstance(value, list) else value


def test_values_have_builtin_types_apart_from_their_marks(run):
    for _, section in walk(run):
        assert vars(section).keys() == {x.name for x in fields(section)}
        for x in map(unmark, vars(section).values()):
            assert dataclasses.is_dataclass(x) or type(x).__module__ == "builtins"


def test_copies_are_equal_and_keep_their_marks(run):
    for other in (
        replace(run),
        copy.copy(run),
        copy.deepcopy(run),
        replace(pickle.loads(pickle.dumps(run))),
    ):
        assert other == run
        assert list_marks(other) == list_marks(run)
        assert asdict(other) == asdict(run)


@pytest.mark.parametrize(("dump", "load"), FORMATS)
def test_files_give_an_equal_config(run, dump, load):
    assert rebuild(run, load(dump(asdict(run)))) == run
    for is_stored in True, False:
        loaded = from_json(load(dump(to_json(run, is_stored))))
        assert loaded == run
        assert not list_marks(loaded)


def test_setting_a_marked_field_to_its_value_clears_only_that_mark():
    run = config.Run()
    others = {"seq_len", "model.dtype", "model.remat"}
    assert list_marks(run) == {"grad_accum_steps", *others}
    assert list_marks(replace(run, grad_accum_steps=1)) == others
    for model in (
        config.GPT(dtype="float32"),
        replace(run.model, dtype="float32", remat=run.model.remat),
        tyro.cli(config.GPT, args=["--dtype", "float32"]),
    ):
        assert list_marks(model) == {"remat"}


def test_subclass_marks_or_sets_its_default():
    @dataclasses.dataclass(frozen=True)
    class Open(config.Run):
        grad_accum_steps: int = config.auto(4)

        def __post_init__(self):
            assert self.grad_accum_steps == 4

    @dataclasses.dataclass(frozen=True)
    class Fixed(config.Run):
        grad_accum_steps: int = 1

    assert is_auto(replace(Open(), seed=1), "grad_accum_steps")
    assert not is_auto(Fixed(), "grad_accum_steps")
