"""The manual's commands for gpt_tiny, on 1 and on 8 devices."""

from pathlib import Path

import numpy as np
import pytest

from tests.support import ROOT
from tests.support.runs import losses
from tests.training.support import documented

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("in_folder")]


@pytest.mark.parametrize("command", documented.list_cases("gpt_tiny"), ids=str)
def test_command_trains(command):
    documented.check_training(command)


def test_readme_command_trains_the_same_model_on_eight_devices():
    first = documented.extract_commands((ROOT / "README.md").read_text())[0]
    train = [*documented.shorten(documented.localize(first), 2), "--log-every", "1"]
    supervise = ["supervise", "--local", "1", "--", "jaxlab"]
    assert "training on 4 of 8 devices" in documented.run_jaxlab(supervise + train, 8)
    assert "training on" not in documented.run_jaxlab([*train, "--out", "one"], 1)
    assert len(losses("run")) == 2
    np.testing.assert_allclose(losses("run"), losses("one"), rtol=1e-5)


def test_run_is_usable_on_either_number_of_devices():
    command = documented.Command(("gpt_tiny", "--batch-size", "4"))
    documented.run_jaxlab(documented.shorten(command, 2), 8)
    results = []
    for devices in 1, 8:
        generate = "generate run --prompt class --tokens 8 --temperature 0"
        documented.run_jaxlab(generate.split(), devices)
        documented.run_jaxlab(["eval", "run"], devices)
        documented.run_jaxlab(["export", "run", f"hf{devices}"], devices)
        results.append(Path(f"hf{devices}/model.safetensors").read_bytes())
    assert results[0] == results[1]
