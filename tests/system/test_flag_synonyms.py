"""Other trainers' flags are accepted, or answered with ours."""

import dataclasses
import re

import pytest

from jaxlab import config
from jaxlab.errors import ConfigError
from jaxlab.system.flags.synonyms import HINTS, SYNONYMS, translate_flag


def read_field(run, flag):
    for name in flag.replace("-", "_").split("."):
        run = getattr(run, name)
    return run


@pytest.mark.slow
def test_each_synonym_sets_its_field():
    for name, ours in SYNONYMS.items():
        run = config.parse(["gpt_tiny", f"--{name}", "7"])
        assert float(read_field(run, ours)) == 7, name


def test_each_hint_names_flags_that_exist():
    for name in HINTS:
        with pytest.raises(ConfigError, match=f"no flag --{name}; pass --") as error:
            config.parse(["gpt_tiny", f"--{name}=1"])
        for flag in re.findall(r"--([\w.-]*\w)", str(error.value))[1:]:
            read_field(config.Run(), flag)


@pytest.mark.slow
def test_synonyms_compose_with_other_flags():
    run = config.parse("gpt_tiny --optimizer gossip --learning-rate=0.5".split())
    assert run.optimizer.inner.lr == 0.5
    assert config.parse("gui_pix --lr 0.5".split()).optimizer.lr == 0.5
    with pytest.raises(ConfigError, match="both set the length"):
        config.parse("gpt_tiny --max_steps 5 --num_train_epochs 1".split())
    with pytest.raises(ConfigError, match="--envs.max-steps"):
        config.parse("gui_pix --max_steps 5".split())


@pytest.mark.parametrize("flag", ["--max_length", "--max_seq_length"])
def test_length_of_one_example_is_refused(flag):
    with pytest.raises(ConfigError, match="pass --seq-len, .* packed"):
        config.parse(["gpt_tiny", flag, "32"])


def test_accumulation_that_would_multiply_the_batch_is_refused():
    with pytest.raises(ConfigError, match="pass --grad-accum-steps, .* --batch-size"):
        config.parse("gpt_tiny --gradient_accumulation_steps 8".split())


def test_own_field_has_precedence():
    @dataclasses.dataclass(frozen=True)
    class Mine(config.Run):
        lr: float = 1.0

    assert translate_flag("--lr", Mine()) == "--lr"
