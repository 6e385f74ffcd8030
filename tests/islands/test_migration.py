"""Islands that were stored in rounds resume as streaming ones, and ids stay the same.

`support/rounds.tar.xz` holds a group that jaxlab 0.9.0 trained; see `write_rounds`.
"""

import json
import os
import shutil
import sys
from pathlib import Path

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxlab import checkpoint, config, islands, optim
from jaxlab.config_json import from_json, omit_later_defaults, to_json
from jaxlab.data.tokenizer import load_tokenizer
from jaxlab.errors import ConfigError
from jaxlab.islands import bootstrap, clock, lineage
from jaxlab.train import train
from jaxlab.training import restore
from jaxlab.training.program import build_program
from tests.islands.support.turns import take_turns
from tests.promises import read_samples
from tests.support import forked
from tests.support.runs import ROOT, losses, metrics, xla_flags
from tests.support.waiting import PATIENCE_S, wait_until

PACED = """
import sys, time
from pathlib import Path
from jaxlab.commands._stored_run import parse_run
from jaxlab.train import train

def hold_back(*_):
    if not Path("enough").exists():
        time.sleep(0.2)

train(parse_run(sys.argv[1:], "train"), print, hold_back)
"""
STREAMING_OF_0_9 = {
    "type": "Island",
    "name": "",
    "where": "runs/islands",
    "address": "127.0.0.1",
    "key": "",
    "inner_steps": 50,
    "fragments": 1,
    "delay": 5,
    "wire": "int8",
    "outer_lr": 0.7,
    "momentum": 0.5,
    "gamma": None,
    "nesterov": False,
    "exchange_inner": [],
    "relay": "",
}
"""A default island in that release's `--dry-run`, which a run's id is the hash of."""


@pytest.fixture
def recorded(tmp_path, monkeypatch):
    """Changes to a folder with the stored group; returns what 0.9.0 read from it."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path / "cache"))
    read_samples.extract(Path(__file__).parent / "support", "rounds")
    return json.loads(Path("recorded.json").read_text())


@pytest.mark.parametrize(
    "stored",
    [{}, {"exchange": "streaming"}, {"exchange": "rounds", "comm_dtype": "float32"}],
)
def test_stored_fields_for_rounds_are_dropped(stored):
    island = from_json(STREAMING_OF_0_9 | {"name": "a", "delay": 2} | stored)
    assert island == config.Island("a")


def test_hashed_form_of_a_streaming_island_is_that_of_0_9():
    hashed = omit_later_defaults(to_json(config.Island()))
    assert json.loads(json.dumps(hashed)) == STREAMING_OF_0_9
    stored = STREAMING_OF_0_9 | {"delay": 2}
    assert omit_later_defaults(stored | {"exchange": "rounds"}) == stored


@pytest.mark.parametrize(
    "flag", ["inner-steps 50", "wire=int8", "no-nesterov", "exchange streaming"]
)
def test_flag_for_rounds_is_rejected(flag):
    with pytest.raises(ConfigError, match=r"^--island.[-a-z]+ no longer exists.* it$"):
        config.parse(f"gpt_islands --island.{flag}".split())


def test_argument_for_rounds_is_rejected():
    with pytest.raises(ConfigError, match="comm_dtype of islands.join no longer"):
        islands.join(jnp.zeros(2), steps=1, comm_dtype="int8")


@pytest.mark.slow
def test_checkpoint_scores_and_generates_as_it_did(recorded):
    values = read_samples.read_language_model("runs/b")
    expected = recorded["b"] | {"loss": pytest.approx(recorded["b"]["loss"], rel=1e-5)}
    assert json.loads(json.dumps(values)) == expected


@pytest.mark.slow
def test_weights_average_and_moments_carry_over(recorded):
    tokenizer = load_tokenizer(Path("runs/b/tokenizer.json"))
    program = build_program(config.load("runs/b/config.json"), tokenizer.vocab_size)
    abstract = program.abstract
    with (
        jax.set_mesh(program.mesh),
        checkpoint.open_checkpoints("runs/b/checkpoints") as checkpoints,
    ):
        state, step = restore.restore_state(checkpoints, program, tokenizer)
        nested = abstract._replace(opt_state={"inner": abstract.opt_state})
        stored, _ = checkpoint.restore(checkpoints, nested, partial=True)
    assert step == state.step == recorded["b"]["step"]
    assert read_samples.checksum(state.ema) == recorded["b"]["weights"]
    chex.assert_trees_all_equal(state.params, stored.params)
    chex.assert_trees_all_equal(state.opt_state, stored.opt_state["inner"])
    assert optax.tree.norm(optax.tree.get(state.opt_state, "nu")) > 0


@pytest.mark.slow
def test_migrated_islands_train_together(recorded):
    """One resumes from its config.json, and the other by its original command."""
    flags = "--steps 1500 --ema 0.9 --evaluate.every 0 --loggers jsonl".split()
    flags += "--island.name=b", "--out=runs/b"
    commands = ["runs/a/config.json"], ["gpt_islands", *read_samples.TINY, *flags]
    offsets = [Path(f"runs/{x}/island.json").read_text() for x in "ab"]
    env = os.environ | {"XLA_FLAGS": xla_flags(1), "PYTHONPATH": str(ROOT)}

    def read_latest(name):
        rows = [x for x in metrics(f"runs/{name}").values() if "island/overhead" in x]
        return rows[-1] if rows else {}

    def have_exchanged():
        return all("island/distance" in read_latest(name) for name in "ab")

    group = [forked.Popen([sys.executable, "-c", PACED, *x], env=env) for x in commands]
    try:
        wait_until(have_exchanged, running=group, interval=0.3)
        Path("enough").touch()
        assert [process.wait(PATIENCE_S) for process in group] == [0, 0]
    finally:
        for process in group:
            process.kill()
            process.wait()
    a, b = (read_samples.read_weights(f"runs/{name}") for name in "ab")
    assert a == b and a["step"] == 1500
    assert config.load("runs/b/config.json").optimizer.b1 == 0.9  # as in rounds
    assert offsets == [Path(f"runs/{x}/island.json").read_text() for x in "ab"]
    assert min(losses(f"runs/{x}")[-1] for x in "ab") < 0.5 * recorded["b"]["loss"]


@pytest.mark.slow
def test_late_island_takes_the_final_model_that_was_stored_in_rounds(recorded):
    shutil.copytree("finished", "runs/islands", dirs_exist_ok=True)
    train(config.load("runs/b/config.json"), None)
    final = {name: recorded["end"][name] for name in ("step", "weights")}
    assert read_samples.read_weights("runs/b") == final


def test_final_model_of_another_group_or_length_is_ignored(recorded):
    own = clock.decode_progress(lineage.load_lineage(Path("runs/b")))
    folder = Path("finished")
    assert bootstrap.find_final_of_rounds(folder, own) == next(folder.iterdir())
    assert not bootstrap.find_final_of_rounds(folder, own._replace(steps=3000))
    stranger = own._replace(island="c/0", ancestors={clock.ROOT: 0})
    assert not bootstrap.find_final_of_rounds(folder, stranger)


@pytest.mark.slow
def test_loops_that_stored_no_lineage_agree_on_a_model_and_train_together(tmp_path):
    states = {"a": (jnp.full(4, 1.0),), "b": (jnp.full(4, 1.1),)}

    def train_own_weight(name, state):
        return (state[0].at["ab".index(name)].add(1e-3),)

    starts = {"a": 400, "b": 400}
    with take_turns(tmp_path, states, train_own_weight, starts) as group:
        group.run_until(lambda: any(group.count(x, "adoptions") for x in "ab"))
        (a,), (b,) = group.states.values()
        assert a[3] == b[3]
        # Each now receives the progress of the weight that only the other trains.
        group.run_until(lambda: group.states["a"][0][1] > max(a[1], b[1]) + 0.01)
        group.run_until(lambda: group.states["b"][0][0] > max(a[0], b[0]) + 0.01)
        assert sum(group.count(x, "adoptions") for x in "ab") == 1


@pytest.mark.slow
def test_state_of_island_optimizer_is_read_as_documented(recorded):
    inner = optax.sgd(0.5, momentum=0.9)
    tx = optim.noloco(inner, axis_size=2, inner_steps=None, momentum=0.6)
    params = jnp.zeros(2)
    (params, state), step, _ = checkpoint.resume("loop", (params, tx.init(params)))
    assert step == 1 and params.tolist() == [-0.5, -0.5]
    updates, _ = inner.update(jnp.zeros(2), state.inner)
    np.testing.assert_allclose(updates, -0.5 * 0.9 * 3.0)
