"""Each component works with only the packages that its guide installs."""

import os
import shlex
import subprocess

import pytest

from tests.rl.support.requirements import TIMEOUT_S, needs_browser
from tests.rl.support.web_site import serve
from tests.support import ROOT
from tests.support.environments import create_environment
from tests.support.markdown import commands

pytestmark = pytest.mark.slow


def read_packages(guide):
    """Returns the packages that a guide installs before jaxlab's `--no-deps`."""
    text = (ROOT / "docs" / guide).read_text()
    lines = [shlex.split(line, comments=True) for _, line in commands(text)]
    index = lines.index(["pip", "install", "--no-deps", "."])
    pip, install, *packages = lines[index - 1]
    assert (pip, install) == ("pip", "install")
    return packages


@pytest.fixture
def run_alone(tmp_path):
    """Returns a function that runs a program in `tmp_path` with a guide's packages."""

    def run(guide, program, *args):
        python = create_environment(tmp_path / "env", read_packages(guide))
        check = "import importlib.util; assert not importlib.util.find_spec('flax')\n"
        result = subprocess.run(
            [python, "-I", "-c", check + program, *args],
            cwd=tmp_path,
            env=os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "2"},
            capture_output=True,
            text=True,
        )
        assert result.returncode == 0, result.stderr
        # Background threads only log their errors.
        assert "No module named" not in result.stderr

    return run


OPTIM = """
import jax, jax.numpy as jnp, optax
from jaxlab import optim

def train(tx):
    def update(params, state, x):
        loss, grads = jax.value_and_grad(lambda w: jnp.mean((w - x) ** 2))(params)
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state, loss

    step = optim.replicate_step(jax.jit(update), 2)
    params = jnp.zeros(3)
    state = tx.init(params)
    for _ in range(20):
        params, state, loss = step(params, state, jnp.ones((4, 3)))
    assert float(loss) < 0.1 and optim.merge_replicas(params).shape == (3,)

train(optim.compressed_gossip(optax.sgd(0.3), axis_size=2))
train(optim.noloco(optax.sgd(0.3), axis_size=2, inner_steps=5))
"""


def test_optim(run_alone):
    run_alone("optax.md", OPTIM)


OVERLAP = """
import jax, numpy as np
from jax import P
from jaxlab.overlap import Policy, explain, overlap, tune

jax.set_mesh(jax.sharding.Mesh(jax.devices(), "tp"))

def layer(x, w):
    return jax.lax.with_sharding_constraint(x, P()) @ w

layer = jax.jit(layer, in_shardings=(P("tp"), P(None, "tp")))
x = jax.device_put(np.arange(16.0).reshape(4, 4), P("tp"))
w = jax.device_put(np.eye(4), P(None, "tp"))
ring = Policy(mode="ring")
np.testing.assert_array_equal(overlap(layer, policy=ring)(x, w), x)
assert [site.form for site in explain(layer, x, w, policy=ring).sites] == ["ring"]
assert tune(layer, x, w, candidates={}).winner == "baseline"
"""


def test_overlap(run_alone):
    run_alone("overlap.md", OVERLAP)


MONITOR = """
import jax
from jaxlab.health import monitor

with monitor("logs") as health:
    step = health.wrap(jax.jit(lambda x: x + 1))
    for batch in health.iterate([1.0] * 30 + [float("nan")] * 5):
        health.record_loss(step(batch))
assert health.findings
"""


def test_monitor(run_alone, tmp_path):
    run_alone("health.md", MONITOR)
    (events,) = (tmp_path / "logs").glob("events.out.tfevents.*")
    assert b"\x89PNG" in events.read_bytes()
    assert (tmp_path / "logs/steps.jsonl").read_text()


CHECKPOINT = """
import jax.numpy as jnp
from jaxlab.checkpoint import resume

_, _, save = resume("run", {"w": jnp.zeros(3)}, every=2)
save(2, {"w": jnp.arange(3.0)})
save.wait()
state, start, _ = resume("run", {"w": jnp.zeros(3)})
assert start == 2 and state["w"].tolist() == [0, 1, 2]
"""


def test_checkpoint(run_alone):
    run_alone("checkpoints.md", CHECKPOINT)


WEB_APP = """
import sys
from jaxlab.rl.envs import Action, Kind, WebAppEnv, WebProblem

problem = WebProblem("Press the button.", "document.title == 'pressed'")
with WebAppEnv(sys.argv[1], lambda *_: problem, timeout=float(sys.argv[2])) as env:
    observation, _ = env.reset(seed=0)
    assert observation["image"].std() > 0
    _, reward, terminated, _, _ = env.step(Action(Kind.CLICK).to_dict())
assert reward == 1 and terminated
"""


@needs_browser
def test_web_app_env(run_alone):
    with serve() as server:
        server.html = """<button style="position: fixed; inset: 0; width: 100%;
            height: 100%" onclick="document.title = 'pressed'">Press</button>"""
        run_alone("reference/web_app.md", WEB_APP, server.url, str(TIMEOUT_S))
