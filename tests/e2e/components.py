"""Runs each of the five components once, and asserts its effect.

The full check of `installed.py` runs this file in an empty folder, with only the wheel
installed. Gossip runs the README's snippet. From the checkout, CI runs that snippet in
test_docs.py, and the five components in test_examples.py.
"""

import contextlib
import io
import json
import re
import shlex
import sys
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np

ROOT = Path(__file__).parents[2]


def read_snippet():
    """Returns the README's one Python block, and the output that follows it."""
    readme = (ROOT / "README.md").read_text()
    pattern = r"```python\n(.*?)```\s+```text\n(.*?)```"
    ((code, documented),) = re.findall(pattern, readme, re.DOTALL)
    return code, documented


def check_snippet_output(output):
    _, documented = read_snippet()
    actual, expected = (
        np.array(re.findall(r"loss (\S+), (\d+) kB", text), float)
        for text in (output, documented)
    )
    assert actual.shape == (2, 2)
    np.testing.assert_allclose(actual, expected, rtol=0.03)


def run_snippet():
    """Runs the README's Python block, checks its output, and returns its names."""
    code, _ = read_snippet()
    names = {}
    with contextlib.redirect_stdout(io.StringIO()) as output:
        exec(code, names)
    check_snippet_output(output.getvalue())
    return names


def check_gossip():
    names = run_snippet()
    tx = names["tx"]

    def step(params, state, batch):
        grads = jax.grad(names["loss"])(params, *batch)
        return tx.update(grads, state, params)

    params = jnp.zeros((256, 128))
    arguments = params, tx.init(params), names["batches"][0]
    text = jax.jit(names["replicate_step"](step, 4)).lower(*arguments).as_text()
    assert "collective_permute" in text
    assert "all_reduce" not in text


def check_overlap():
    from jaxlab.overlap import Policy, explain, overlap

    mesh = jax.make_mesh((4,), ("t",), axis_types=(jax.sharding.AxisType.Auto,))

    def shard(x, *spec):
        sharding = jax.NamedSharding(mesh, jax.P(*spec))
        return jax.lax.with_sharding_constraint(x, sharding)

    def mlp(x, weights):
        hidden = shard(shard(x, "t")) @ shard(weights[0], None, "t")
        return shard(jnp.tanh(hidden) @ shard(weights[1], "t"), "t")

    x, *weights = np.random.default_rng(0).normal(size=(3, 8, 8)).astype("float32")
    rings = Policy(mode="ring")
    fast = overlap(jax.jit(mlp), policy=rings)
    assert explain(mlp, x, weights, policy=rings).rewritten
    text = jax.jit(fast).lower(x, weights).compile().as_text()
    assert "collective-permute" in text
    assert "all-gather(" not in text
    np.testing.assert_allclose(fast(x, weights), mlp(x, weights), atol=1e-4)


def check_monitor():
    from jaxlab.health import monitor

    def load_batches():
        for step in range(130):
            time.sleep(0.1 * (step >= 100))
            yield np.float32(step)

    step = jax.jit(lambda state, x: (state + x, x))
    state = jnp.zeros(())
    with monitor("logs") as health:
        step = health.wrap(step)
        for batch in health.iterate(load_batches()):
            state, _ = step(state, batch)
    assert "input_stall" in [finding.kind for finding in health.findings]


def check_rl():
    sys.path.append(str(ROOT / "examples"))
    from custom_gui_env import ENV_ID

    from jaxlab import rl
    from jaxlab.rl.config import Envs, RLRun, Rollout

    envs = Envs(id=ENV_ID, tasks=("red",), hosts=1, slots=8, max_steps=1)
    rollout = Rollout(workers=1, buckets=(8,))
    rl.train(RLRun(out="rl", steps=1, groups=2, envs=envs, rollout=rollout))
    rows = map(json.loads, Path("rl/metrics.jsonl").read_text().splitlines())
    assert any(x > 0 for row in rows for tag, x in row.items() if "grad_norm" in tag)


def check_research():
    from jaxlab.research import verbs

    code = "import sys; print(f'loss={abs(float(sys.argv[2]) - 3)}')"
    Path("program").mkdir()
    Path("program/fit.py").write_text(code)
    Path("program/fit.toml").write_text(
        f"command = '''{shlex.quote(sys.executable)} fit.py '''\n"
        "metrics = 'output'\nmetric = 'loss'\ndirection = 'lower'\n[fields]\nx = 0\n"
    )
    verbs.open("study", "program/fit.toml", "Lower the loss")
    assert verbs.try_("study", "Closer", {"x": 2})["kept"]
    assert not verbs.try_("study", "Too far", {"x": 9})["kept"]


if __name__ == "__main__":
    jax.config.update("jax_num_cpu_devices", 4)
    for check in check_gossip, check_overlap, check_monitor, check_rl, check_research:
        check()
        print(f"{check.__name__} passed", flush=True)
