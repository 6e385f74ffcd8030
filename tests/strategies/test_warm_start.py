"""A checkpoint of any strategy is a warm start for any other."""

import dataclasses
import itertools
import shutil

import chex
import jax
import numpy as np
import optax
import pytest

from jaxlab import checkpoint, config, optim
from jaxlab.errors import UserError
from jaxlab.train import train
from jaxlab.training import restore, resume, trained
from jaxlab.training.program import build_program
from tests.core.support.pair import Pair
from tests.support import runs
from tests.training.support.programs import MODEL, TOKENIZER, make_program


@dataclasses.dataclass(frozen=True)
class StoredRounds(config.AdamW):
    """Has the state of an island in rounds: an outer one, without a replica axis."""

    def build(self, *arguments):
        return optim.noloco(super().build(*arguments), axis_size=2, inner_steps=None)


STEP = 7
FEEDBACK = config.NoLoCo(comm_dtype="int8", error_feedback=True)
STRATEGIES = {
    "dp": {},
    "noloco": {"optimizer": config.NoLoCo(), "mesh": config.MeshShape(replica=4)},
    "int8": {"optimizer": FEEDBACK, "mesh": config.MeshShape(replica=2)},
    "rounds": {"optimizer": StoredRounds()},
}


def build(out, strategy, **fields):
    fields = {"model": Pair(), "ema": 0.9} | STRATEGIES[strategy] | fields
    return build_program(config.Run(str(out), **fields), TOKENIZER.vocab_size)


def store(program, step=STEP, snapshot=False, description=None):
    """Saves random weights and optimizer state, and returns them."""
    rng = np.random.default_rng(step)

    def fill(x):
        is_float = x.dtype == np.float32
        value = rng.normal(size=x.shape) if is_float else np.full(x.shape, step)
        return jax.device_put(value.astype(x.dtype), x.sharding)

    state, folder = (
        jax.tree.map(fill, program.abstract),
        f"{program.run.out}/checkpoints",
    )
    if description is None:
        description = restore.describe_checkpoint(program, TOKENIZER.fingerprint)
    if snapshot:
        with checkpoint.open_snapshots(f"{folder}/snapshots", 1.0) as snapshots:
            snapshots.save(step, state, description)
    else:
        with checkpoint.open_checkpoints(folder) as checkpoints:
            checkpoint.save(checkpoints, step, state, description)
    return jax.device_get(state)


def load(program):
    """Returns the restored state, its step, and the log."""
    folder, lines = f"{program.run.out}/checkpoints", []
    with (
        jax.set_mesh(program.mesh),
        checkpoint.open_checkpoints(folder) as checkpoints,
        checkpoint.open_snapshots(f"{folder}/snapshots", 0.0) as snapshots,
    ):
        arguments = program, TOKENIZER, lines.append, snapshots
        state, step = restore.restore_state(checkpoints, *arguments)
    for x, wanted in zip(*map(jax.tree.leaves, (state, program.abstract)), strict=True):
        assert x.sharding.is_equivalent_to(wanted.sharding, x.ndim)
    return jax.device_get(state), step, lines


def one_model(state):
    """Returns what all strategies share, averaged over the replicas."""
    inner = getattr(state.opt_state, "inner", state.opt_state)
    shared = state.step, state.params, state.ema, inner
    return jax.tree.map(lambda x: x.mean(0) if state.step.ndim else x, shared)


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [*itertools.permutations(STRATEGIES, 2)])
def test_weights_moments_and_step_carry_over(before, after, tmp_path):
    stored = store(build(tmp_path, before), snapshot=before == "int8")
    state, step, lines = load(build(tmp_path, after))
    assert step == STEP and any(x.startswith("warm start from") for x in lines)
    chex.assert_trees_all_close(one_model(state), one_model(stored), atol=1e-6)
    if after != "dp":
        outer = state.opt_state
        assert outer.count == STEP
        chex.assert_trees_all_equal(outer.slow, state.params)
        assert not np.any(jax.tree.leaves((outer.momentum, outer.residual)))


@pytest.mark.slow
def test_diloco_resumes_noloco_with_its_replicas_and_momentum(tmp_path):
    stored = store(build(tmp_path, "noloco"))
    diloco = config.NoLoCo(pairing="all", gamma=0.0)
    chex.assert_trees_all_equal(
        load(build(tmp_path, "noloco", optimizer=diloco))[0], stored
    )


@pytest.mark.slow
def test_sharded_adapters_warm_start_and_share_their_frozen_weights(tmp_path):
    fields = {"model": MODEL, "lora": config.LoRA(2)}
    stored = store(build(tmp_path, "rounds", **fields))
    mesh = config.MeshShape(replica=2, fsdp=2, tensor=2)
    state, *_ = load(build(tmp_path, "noloco", mesh=mesh, **fields))
    chex.assert_trees_all_equal(one_model(state), one_model(stored))
    chex.assert_trees_all_equal(state.frozen, stored.frozen)


@pytest.mark.slow
def test_fewer_replicas_keep_their_adapters_and_all_frozen_weights(tmp_path):
    fields = {"model": MODEL, "lora": config.LoRA(2)}
    stored = store(build(tmp_path, "noloco", **fields))
    mesh = config.MeshShape(replica=2)
    state, *_ = load(build(tmp_path, "noloco", mesh=mesh, **fields))
    first_two = jax.tree.map(lambda x: x[:2], stored.params)
    chex.assert_trees_all_equal(state.params, first_two)
    chex.assert_trees_all_equal(state.frozen, stored.frozen)


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [("dp", "noloco"), ("noloco", "dp")])
def test_checkpoint_loads_after_the_config_has_changed(before, after, tmp_path):
    """A warm start writes its config.json before its first checkpoint."""
    stored = store(build(tmp_path, before, model=MODEL))
    config.save(build(tmp_path, after, model=MODEL).run, tmp_path / "config.json")
    TOKENIZER.save(tmp_path / "tokenizer.json")
    params = jax.device_get(trained.load_trained(tmp_path).params)
    chex.assert_trees_all_close(params, one_model(stored)[2], atol=1e-6)


@pytest.mark.slow
def test_corrupt_checkpoint_falls_back_to_a_snapshot_before_it(tmp_path):
    store(program := build(tmp_path, "dp"), 2)
    store(program, 3, snapshot=True)
    store(program, 4)
    shutil.rmtree(tmp_path / "checkpoints/4/state")
    assert load(program)[1] == 3


@pytest.mark.slow
def test_corrupt_checkpoint_falls_back_to_that_of_the_previous_strategy(tmp_path):
    stored = store(build(tmp_path, "dp"), 3)
    store(program := build(tmp_path, "noloco"))
    shutil.rmtree(tmp_path / f"checkpoints/{STEP}/state")
    state, step, _ = load(program)
    assert step == 3
    chex.assert_trees_all_close(one_model(state), one_model(stored))


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"optimizer": config.NoLoCo(config.Optax("sgd"))}, "optimizer; .*--init.path"),
        ({"ema": None}, "in the checkpoint"),
    ],
)
def test_nothing_else_is_dropped_in_silence(fields, message, tmp_path):
    store(build(tmp_path, "dp"))
    with pytest.raises(UserError, match=message):
        load(build(tmp_path, "noloco", **fields))


@pytest.mark.slow
def test_muon_run_of_0_2_resumes_with_adam_on_its_stacked_layers(tmp_path):
    model, muon = dataclasses.replace(MODEL, scan=True), config.Optax("contrib.muon")
    released = dataclasses.replace(muon, muon_per_layer=False)
    program = make_program(tmp_path, model=model, optimizer=released)
    description = restore.describe_checkpoint(program, TOKENIZER.fingerprint)
    del description["muon_per_layer"]
    stored = store(program, description=description)
    run = resume.pin_optimizer(dataclasses.replace(program.run, optimizer=muon))
    chex.assert_trees_all_equal(load(build_program(run, program.vocab))[0], stored)


@pytest.mark.slow
def test_run_trains_on_through_every_strategy(tmp_path):
    """With SGD and an outer step that only averages, each equals data parallelism."""
    sgd = config.Optax("sgd", lr=0.5, warmup=0, clip=None, schedule="constant")
    outer = {"inner_steps": 1, "outer_lr": 1.0, "momentum": 0.0}
    run = runs.tiny(tmp_path, model=Pair(), optimizer=sgd, steps=8)
    phases = [
        {"steps": 2},
        STRATEGIES["noloco"]
        | {"steps": 4, "optimizer": config.NoLoCo(sgd, pairing="all", **outer)},
        {"steps": 7, "island": config.Island("a", str(tmp_path))},
        {},
    ]
    for fields in phases:
        state = train(dataclasses.replace(run, **fields), None)
    expected = train(dataclasses.replace(run, out=str(tmp_path / "plain")), None)
    chex.assert_trees_all_close(state, expected, atol=1e-6)
    np.testing.assert_allclose(*map(runs.losses, (run.out, tmp_path / "plain")), 1e-6)


def build_gossip(out, replicas=4, b1=0.0):
    optimizer = config.Gossip(config.AdamW(b1=b1))
    return build(
        out, "dp", optimizer=optimizer, mesh=config.MeshShape(replica=replicas)
    )


def get_moment(state, name):
    return optax.tree.get(state.opt_state, name)


@pytest.mark.parametrize("snapshot", [False, True])
def test_gossip_skips_a_stored_first_moment(tmp_path, snapshot):
    """With `b1`, the state has the layout that every gossip run of 0.4 had."""
    stored = store(build_gossip(tmp_path, b1=0.5), snapshot=snapshot)
    state, _, _ = load(build_gossip(tmp_path))
    assert get_moment(state, "mu") is None
    expected = optax.tree.set(stored.opt_state, mu=None)
    chex.assert_trees_all_equal(state, stored._replace(opt_state=expected))
    resized, _, _ = load(build_gossip(tmp_path, replicas=2))
    assert get_moment(resized, "mu") is None


@pytest.mark.slow
def test_warm_starts_between_gossip_and_adam_with_momentum(tmp_path):
    stored = store(build(tmp_path / "to", "dp"))
    state, _, _ = load(build_gossip(tmp_path / "to"))
    first = jax.tree.map(lambda x: x[0], get_moment(state, "nu"))
    chex.assert_trees_all_equal(first, get_moment(stored, "nu"))

    stored = store(build_gossip(tmp_path / "from"))
    state, _, _ = load(build(tmp_path / "from", "dp"))
    mean = jax.tree.map(lambda x: x.mean(0), get_moment(stored, "nu"))
    chex.assert_trees_all_close(get_moment(state, "nu"), mean, atol=1e-6)
    chex.assert_trees_all_equal(
        get_moment(state, "mu"), jax.tree.map(np.zeros_like, mean)
    )
