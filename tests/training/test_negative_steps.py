"""Steps are checked before the learning rate's schedule is built from them."""

import pytest

from jaxlab.config import Data, Run
from jaxlab.errors import ConfigError
from jaxlab.train import train


@pytest.mark.slow
def test_negative_steps_are_rejected(tmp_path):
    corpus = tmp_path / "text.txt"
    corpus.write_text("to be or not to be " * 2000)
    run = Run(out=str(tmp_path / "run"), steps=-1, seq_len=16, data=Data(str(corpus)))
    with pytest.raises(ConfigError, match="steps is -1, and must be at least 1"):
        train(run, None)
