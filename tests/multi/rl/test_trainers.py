"""Tests RL with FSDP over two trainer processes."""

import dataclasses

import chex
import pytest

from jaxlab.config import MeshShape
from jaxlab.optimizers import Optax
from jaxlab.rl import launch
from jaxlab.rl.config import Cloning, Envs, Objective, Rollout
from jaxlab.rl.data_manager import queries
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.rollout_service import weight_store
from jaxlab.rl.training.trainer import trainer_main
from jaxlab.training import metrics
from tests.rl.support.runs import check_store, killer, synchronous, tiny, train_forked


def sharded_run(out):
    """Returns a synchronous run, with SGD because Adam amplifies rounding errors."""
    return tiny(
        out,
        steps=2,
        envs=Envs(tasks=("color",), hosts=1, slots=2, max_steps=3),
        rollout=Rollout(max_lag=0, buckets=(1,), workers=1),
        optimizer=Optax("sgd", lr=0.5, schedule="constant", warmup=0),
        mesh=MeshShape(fsdp=2),
        trainers=2,
    )


def trainer_with_small_shards(spec):
    weight_store.MAX_SHARD_BYTES = 64
    trainer_main(spec)


@pytest.mark.slow
def test_two_trainers_match_a_plain_loop_on_one_device(tmp_path):
    run = sharded_run(tmp_path / "run")
    train_forked(run, mains=launch.EntryPoints(learner=trainer_with_small_shards))
    check_store(run)
    first, *_, expected = synchronous(run, tmp_path / "alone")
    with Store(run.out) as store:
        latest = queries.latest_version(store.database)
    path = tmp_path / "run" / latest.path
    got = weight_store.load_weights(path, latest.sha256, expected)
    chex.assert_trees_all_close(got, expected, atol=1e-5)
    assert abs(first["cells"] - expected["cells"]).max() > 1e-3
    assert len(list(path.with_suffix(".shards").iterdir())) > 1
    assert list((tmp_path / "run/monitor").iterdir())


@pytest.mark.slow
def test_trainers_clone_and_replay_together_and_restart_together(tmp_path):
    run = sharded_run(tmp_path / "run")
    run = dataclasses.replace(run, steps=4, cloning=Cloning(3, 8, episodes=6))
    run = dataclasses.replace(run, objective=Objective(replay=2))
    watch, starts = killer("learner1"), {}

    def record(coordinator, backend):
        watch(coordinator, backend)
        starts.update({name: x.starts for name, x in backend.processes.items()})

    train_forked(run, print, record)
    assert starts["learner"] == starts["learner1"] == 2
    versions, _ = check_store(run)
    assert versions[-1][1] == 4
    assert len(versions) > 5  # it republished the restored state
    rows = metrics.read_jsonl(f"{run.out}/metrics.jsonl")
    assert [row["step"] for row in rows] == sorted({row["step"] for row in rows})
    last = rows[-1]
    assert last["rl/replay/demonstrations"] == 6 and last["rl/replay/loss"] > 0
