"""The manual's commands for pretrained and custom models, on 1 and on 8 devices."""

import pytest

from jaxlab import data
from jaxlab.models import hf
from tests.data.support.tokenizers import llama_3
from tests.models.support.gpt import make_model
from tests.models.support.hf import SHAPE
from tests.training.support import documented

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("in_folder")]


@pytest.mark.parametrize("command", documented.list_cases("other_models"), ids=str)
def test_command_trains(command, tmp_path):
    if "window.py" in command.arguments:
        pytest.importorskip("equinox")
    if "base" in command.arguments:
        tokenizer = data.load_tokenizer(llama_3(tmp_path))
        model = SHAPE.resolved(tokenizer.vocab_size)
        hf.save("base", model, make_model(model)[1], tokenizer)
    if "runs/gpt" in command.arguments:
        train = documented.shorten(documented.Command(("gpt_tiny",)), 2)
        documented.run_jaxlab([*train, "--out", "runs/gpt"], 1)
    documented.check_training(command)
