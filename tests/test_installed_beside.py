"""Installing jaxlab replaces no package of the environment that a user already has.

The quick form resolves the environments, and the campaign installs them with pip.
"""

import platform
import subprocess
import sys
import tomllib
from typing import NamedTuple

import pytest

from tests.e2e import installed
from tests.support import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        platform.system() != "Linux", reason="the versions are for Linux"
    ),
    pytest.mark.skipif(installed.find_uv() is None, reason="uv is not installed"),
]

FIXED_VERSIONS = "--exclude-newer=2027-01-01"
"""Later releases are ignored. Move the date when a lower bound passes it."""


class Environment(NamedTuple):
    requirements: str
    program: str
    """Uses the environment, and prints a result."""


TRANSFORMERS = """
import numpy as np
from transformers import FlaxLlamaForCausalLM, LlamaConfig

config = LlamaConfig(
    vocab_size=32, hidden_size=16, num_hidden_layers=1, num_attention_heads=2
)
print(FlaxLlamaForCausalLM(config)(np.ones((1, 4), "int32")).logits.sum())
"""
TUNIX = """
import dataclasses
import jax.numpy as jnp
from flax import nnx
from tunix.models.llama3.model import Llama3, ModelConfig

sizes = dict(num_layers=1, vocab_size=32, embed_dim=16, hidden_dim=16)
config = dataclasses.replace(ModelConfig.llama3p2_1b(), **sizes)
model = Llama3(config, rngs=nnx.Rngs(0))
tokens = jnp.arange(4)[None]
logits, _ = model(tokens, tokens, None, jnp.ones((1, 4, 4), bool))
print(logits.sum())
"""
LEVANTER = """
import haliax, jax
from levanter.models.gpt2 import Gpt2Config

config = Gpt2Config(max_seq_len=4, hidden_dim=16, num_layers=1, num_heads=2)
model = config.build(haliax.Axis("vocab", 32), key=jax.random.key(0))
print(model(haliax.ones(config.max_Pos, int)).array.sum())
"""
ARRAYS = """
import gymnasium, numpy, pyarrow
from PIL import Image

observation, _ = gymnasium.make("CartPole-v1").reset(seed=0)
print(pyarrow.array(observation), numpy.asarray(Image.new("L", (2, 2), 7)))
"""
ENVIRONMENTS = {
    "transformers": Environment("jax==0.10.2 flax transformers==4.57.6", TRANSFORMERS),
    "tunix": Environment("jax==0.10.2 google-tunix==0.1.7", TUNIX),
    # This levanter imports GitPython without requiring it.
    "levanter": Environment(
        "jax==0.10.2 marin-levanter==0.2.20.dev202606180959 gitpython", LEVANTER
    ),
    "october-2025": Environment(
        "numpy==2.3.4 pillow==11.3.0 pyarrow==22.0.0 gymnasium==1.2.0", ARRAYS
    ),
}


def resolve(requirements, pins):
    """Returns the pins; as an installer does, uv keeps those that `pins` has."""
    command = [installed.find_uv(), "pip", "compile", "-", FIXED_VERSIONS]
    command += ["--python", sys.executable, "--output-file", pins]
    command += ["--quiet", "--no-header", "--no-annotate"]
    subprocess.run(command, input="\n".join(requirements), text=True, check=True)
    return set(pins.read_text().split())


@pytest.mark.parametrize("name", ENVIRONMENTS)
def test_resolving_jaxlab_keeps_every_version(name, tmp_path):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    own = ENVIRONMENTS[name].requirements.split()
    before = resolve(own, tmp_path / "pins.txt")
    after = resolve(own + project["dependencies"], tmp_path / "pins.txt")
    assert before - after == set()
    assert any(pin.startswith("tyro==") for pin in after - before)


@pytest.mark.campaign
@pytest.mark.parametrize("name", ENVIRONMENTS)
def test_pip_replaces_nothing_and_both_programs_run(name, tmp_path):
    environment = ENVIRONMENTS[name]
    python = installed.create_environment(sys.executable, tmp_path / "env")
    requirements = environment.requirements.split()
    installed.install(tmp_path, python, FIXED_VERSIONS, *requirements)

    def run(*arguments):
        return subprocess.check_output([python, *arguments], cwd=tmp_path, text=True)

    before = set(run("-m", "pip", "freeze").splitlines())
    result = run("-c", environment.program)
    run("-m", "pip", "install", "--no-compile", ROOT)
    after = set(run("-m", "pip", "freeze").splitlines())
    print("added:", *sorted(after - before))

    assert before - after == set()
    assert run("-c", environment.program) == result
    commands = installed.COMMANDS + installed.FURTHER_COMMANDS
    installed.run_commands(tmp_path, python, commands)
