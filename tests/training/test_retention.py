"""Tests the trainer's setting `checkpoint.keep_every`."""

import contextlib
import json

import pytest

from jaxlab import checkpoint, config
from jaxlab.config_json import omit_later_defaults
from jaxlab.errors import ConfigError
from jaxlab.training.inputs import checks
from jaxlab.training.loop import setup


def parse(flags):
    return config.parse(["gpt_tiny", *flags.split()])


def test_multiples_of_keep_every_do_not_expire(tmp_path):
    run = parse(f"--out {tmp_path} --checkpoint.every 2 --checkpoint.keep-every 4")
    with contextlib.ExitStack() as stack:
        checkpoints, _ = setup._open_stores(run, stack)
        for step in range(2, 16, 2):
            checkpoint.save(checkpoints, step, [step])
    assert checkpoint.list_steps(checkpoints) == [4, 8, 12, 14]


@pytest.mark.parametrize(("every", "keep_every"), [(2, 3), (0, 4), (2, -2)])
def test_keep_every_must_name_steps_that_are_saved(every, keep_every):
    run = parse(f"--checkpoint.every {every} --checkpoint.keep-every={keep_every}")
    with pytest.raises(ConfigError, match=f"checkpoint.keep_every is {keep_every}"):
        checks.validate(run, run.mesh)


def test_config_without_keep_every_loads_and_has_the_same_hash(tmp_path):
    run = parse("")
    stored = config.to_json(run)
    del stored["checkpoint"]["keep_every"]
    (tmp_path / "config.json").write_text(json.dumps(stored))
    assert config.load(tmp_path / "config.json") == run
    assert omit_later_defaults(config.to_json(run)) == omit_later_defaults(stored)
