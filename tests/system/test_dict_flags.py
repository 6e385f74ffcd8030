"""Keyword arguments on the command line keep their types, and the config's others."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab import config
from jaxlab.errors import ConfigError
from jaxlab.system.flags.dicts import apply_dict_flags


@settings(max_examples=60)
@given(
    value=st.none() | st.booleans() | st.integers() | st.floats(),
    form=st.sampled_from([" a_b {}", " a_b={}", "=a_b={}", ".a-b {}", ".a_b={}"]),
    case=st.sampled_from([str, str.lower, str.upper]),
)
def test_value_keeps_its_type_in_every_form(value, form, case):
    flags = f"--options{form.format(case(repr(value)))} --lr 1".split()
    optimizer, others = apply_dict_flags(config.Optax(options={"kept": 1}), flags)
    assert repr(optimizer.options) == repr({"kept": 1, "a_b": value})
    assert others == ["--lr", "1"]


def test_existing_key_decides_the_type():
    before = config.Optax(options={"name": "a", "rate": 0.5, "fast": True})
    flags = "--options name 007 rate 1 --options.no-fast".split()
    after, _ = apply_dict_flags(before, flags)
    assert repr(after.options) == repr({"name": "007", "rate": 1.0, "fast": False})


@pytest.mark.slow
def test_options_reach_an_inner_optimizer_and_an_environment():
    flags = "gpt_noloco --optimizer.inner sgd --optimizer.options.nesterov false"
    assert config.parse(flags.split()).optimizer.inner.options == {"nesterov": False}
    run = config.parse("gui_web --envs.arguments mode none".split())
    assert run.envs.arguments == {"held_out": 0.25, "mode": "none"}


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("nesterov no", "nesterov is 'no', and must be a value like True"),
        ("weight_decay 0,1", "'0,1', and must be a value like"),
        ("beta 0.9 nesterov", "KEY VALUE pairs"),
    ],
)
def test_mistyped_option_is_rejected(words, message):
    with pytest.raises(ConfigError, match=message):
        config.parse(f"gpt_tiny --optimizer muon --optimizer.options {words}".split())
