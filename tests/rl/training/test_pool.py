"""Tests of what the trainer keeps of the experience pool, and what it samples."""

import dataclasses

import chex
import jax
import numpy as np
import pytest

from jaxlab.config import LoRA
from jaxlab.errors import ConfigError
from jaxlab.rl.config import Cloning, Envs, Objective, RLRun, VLMPolicy, validate
from jaxlab.rl.data_manager import pool, retention
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.trajectory import collate, encode
from jaxlab.rl.env_cluster.local_rollout import EpisodeSpec, run_expert
from jaxlab.rl.envs.elements import Element, Page, PastAction, encode_page
from jaxlab.rl.envs.pix.env import PixEnv
from jaxlab.rl.training import update
from jaxlab.rl.training.pool import MIB, PoolCache
from tests.rl.support.policies import SMALL
from tests.rl.support.runs import CONSTANT
from tests.rl.support.store import add, example

RUN = RLRun(
    envs=Envs(tasks=("easy", "hard")),
    objective=Objective(replay=8),
)


@pytest.fixture
def store(tmp_path):
    with Store(tmp_path) as store:
        yield store


def episode(task, problem, steps=2, **fields):
    """Returns a success whose instruction's first token is the problem."""
    instruction = np.array([problem, 0, 0], np.int32)
    fields = {"task": task, "reward": 1.0, "instruction": instruction} | fields
    return example(steps, problem, **fields)


def put(store, traj, replay=True):
    """Stores a rollout in a rejected group of its own."""
    [request] = add(store, traj.task, size=1)
    traj = traj._replace(id=request.rollout)
    store.record(traj, *store.write(encode(traj), traj.id), None, replay)
    with store.database.transaction() as tx:
        tx.execute("UPDATE grouping SET state = 'REJECTED'")


def fill(store, run=RUN, history_length=1, encode=None, log=pytest.fail):
    cache = PoolCache(run, store, history_length, log)
    cache.refresh(encode)
    return cache


def sample(cache, count=400):
    return cache.sample(np.random.default_rng(7), count)


def contents(cache, task="easy"):
    kept = cache.successes.get(task, [])
    return sorted((int(x.steps.instruction[0, 0]), x.length) for x in kept)


def test_keeps_the_shortest_success_of_each_problem(store):
    store.add_experience(episode("easy", 3, 4, source="oracle"), None, replay=True)
    for problem, steps in (1, 4), (1, 2), (1, 3), (3, 5), (3, 1):
        put(store, episode("easy", problem, steps))
    put(store, episode("easy", 2, reward=0.9))
    assert contents(fill(store)) == [(1, 2), (3, 1), (3, 4)]


def test_capacity_evicts_old_successes_of_the_full_task_only(store):
    store.add_experience(episode("easy", 0, source="human"), None, replay=True)
    put(store, episode("hard", 1))
    size = fill(store).successes["hard"][0].nbytes
    objective = Objective(replay=1, replay_mib=2 * 3.5 * size / MIB)
    run = dataclasses.replace(RUN, objective=objective)
    cache = fill(store, run)
    for problem in range(2, 12):
        put(store, episode("easy", problem))
        retention.prune_blobs(store, keep=0)  # before the trainer has read the blob
        cache.refresh()
    cache.refresh()
    retention.prune_blobs(store, keep=0)
    retention.delete_orphan_blobs(store)
    assert contents(cache) == [(0, 2), (9, 2), (10, 2), (11, 2)]
    assert contents(cache, "hard") == [(1, 2)]
    assert len(list(store.folder.rglob("*.trajectory"))) == 5

    pool.add_stored_successes(store)
    resumed = fill(store, run)
    chex.assert_trees_all_equal(sample(resumed), sample(cache))


def test_tasks_are_sampled_equally(store):
    put(store, episode("hard", 0))
    for problem in range(1, 20):
        put(store, episode("easy", problem))
    problems = sample(fill(store)).instruction[:, 0]
    assert len(problems) == 400 and 0.4 < np.mean(problems == 0) < 0.6


def test_replay_can_be_turned_on_later_and_survives_a_corrupt_blob(store):
    store.add_experience(episode("easy", 0, source="oracle"))
    for problem in 1, 2:
        put(store, episode("easy", problem), replay=False)
    assert contents(fill(store)) == [(0, 2)]
    pool.add_stored_successes(store)
    (store.folder / pool.list_entries(store)[0].path).write_bytes(b"")
    lines = []
    cache = fill(store, log=lines.append)
    cache.refresh()
    assert contents(cache) == [(0, 2), (1, 2)]
    assert len(lines) == 1 and "is corrupt" in lines[0]


def test_steps_have_their_own_encoded_history(store):
    traj = episode("easy", 1, 3)
    put(store, traj)
    cache = fill(store, history_length=2, encode=lambda x: x.sum((1, 2, 3)))
    a, b, c = traj.images.sum((1, 2, 3))
    batch = sample(cache)
    has_history = (batch.images.answers >= 0).any((1, 2))
    assert set(map(tuple, batch.images.screens[has_history])) == {(a, b), (b, c)}
    assert set(batch.images.screens[~has_history, 1]) == {a}


TICK = PastAction("click", 0, "checkbox", "Gift")
TYPE = PastAction("type", 1, "textbox", "Name", "Ada")
SEND = PastAction("click", 2, "button", "Send")


@pytest.mark.parametrize(
    ("steps", "useful"),
    [
        ([(TICK, True, ""), (TICK, False, ""), (TICK, True, "")], [2, 3]),
        ([(TYPE, False, "Ada"), (TYPE, False, "Ada")], [0, 2]),
        ([(TYPE, False, "Ada"), (SEND, False, "")], [0, 1, 2]),
        ([(TICK, True, ""), (SEND, False, "")], [0, 1, 2]),
        ([(SEND, False, ""), (SEND, False, "")], [0, 1, 2]),
        ([(TICK, False, ""), (TYPE, False, "")], [0, 1, 2]),
    ],
)
def test_only_detours_without_hidden_effects_are_skipped(store, steps, useful):
    def form(history, ticked, name):
        elements = (
            Element(0, "checkbox", "Gift", ("checked",) * ticked),
            Element(1, "textbox", "Name", ("editable",), name),
            Element(2, "button", "Send", ("focused",) * bool(history)),
        )
        return encode_page(Page("Order.", elements, history=history))

    history = ()
    texts = [form(history, False, "")]
    for action, ticked, name in steps:
        history += (action,)
        texts.append(form(history, ticked, name))
    ids = np.zeros((len(texts), 3), np.int32)
    traj = episode("easy", 1, len(texts), texts=tuple(texts), instructions=ids)
    put(store, traj)
    assert fill(store).successes["easy"][0].useful.tolist() == useful


@pytest.mark.slow
def test_replay_trains_the_adapters_of_a_vlm_with_history(store):
    sizes = {x.name: getattr(SMALL, x.name) for x in dataclasses.fields(SMALL)}
    sizes |= {"lora": LoRA(rank=2), "max_new_tokens": 64, "cache_features": True}
    run = RLRun(
        policy=VLMPolicy(**sizes),
        envs=Envs(tasks=("click",)),
        cloning=Cloning(batch_size=2),
        objective=Objective(replay=3),
        optimizer=CONSTANT,
    )
    env = PixEnv("click")
    policy = run.policy.build(env.observation_space)
    [demo] = run_expert(policy, env, [EpisodeSpec(0, "click", 0)])
    store.add_experience(demo, None, replay=True)
    learner = update.build_learner(run, policy)
    state = learner.init(policy.init(jax.random.key(0)))
    frozen = jax.device_get(state.train.frozen)
    cache = fill(store, run, 3, lambda images: policy.encode(state.params, images))
    group = collate([[demo, demo._replace(reward=0.0)]], 0, screens=3)
    losses = []
    for batch in None, None, group:
        state, metrics = learner.update(state, batch, cache.sample)
        losses.append(metrics["replay/loss"])
    assert losses[1] < losses[0] and metrics["advantage"] > 0
    chex.assert_trees_all_equal(state.train.frozen, frozen)


def test_a_run_needs_replay_or_the_policy_gradient():
    with pytest.raises(ConfigError, match="nothing would be trained"):
        validate(RLRun(objective=Objective(policy_gradient=False)))
