"""Tests the invariant that without staleness every importance weight is 1."""

import functools
import zlib

import gymnasium
import jax
import numpy as np
import pytest
from gymnasium import spaces

from benchmarks.rl.support.rollouts import run_rollouts
from jaxlab.rl import messages
from jaxlab.rl.config import Envs, PointerPolicy, RLRun, Rollout, TinyPolicy
from jaxlab.rl.data_manager.trajectory import collate, decode
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.env_cluster.host import EnvSlot, HostSpec
from jaxlab.rl.env_cluster.local_rollout import EpisodeSpec, run_expert
from jaxlab.rl.envs.api import Action, Kind, action_space, observation_space
from jaxlab.rl.rollout_service.worker import PolicyServer, WorkerSpec
from jaxlab.rl.training.update import build_learner
from tests.rl.support.coordinator import FakeCoordinator, rollout_request
from tests.rl.support.policies import random_params
from tests.support.cases import campaign

STEPS, EPISODES = 3, 4
TEXTS = [f"step {t}" for t in range(STEPS)]
POINTER = PointerPolicy(features=4, width=8, heads=2, stride=4, patch=4)


def screenshot(t):
    return np.random.default_rng(t).integers(0, 256, (16, 16, 3), np.uint8)


class Reusing(gymnasium.Env):
    """Overwrites its image, its instruction and the dict that holds them."""

    observation_space = observation_space(16, 16, 8, words=1, characters=8)
    action_space = action_space(8)

    def __init__(self):
        self.seen = {"image": screenshot(0), "instruction": np.zeros(1, np.int64)}

    def observe(self):
        self.seen["image"][:], self.seen["instruction"][:] = (
            screenshot(self.t),
            self.t + 2,
        )
        self.seen["text"] = f"step {self.t}"
        return self.seen

    def reset(self, *, seed=None, options=None):
        self.t = 0
        return self.observe(), {}

    def step(self, action):
        self.t += 1
        return self.observe(), 0.25, self.t == STEPS, False, {}

    def oracle_action(self):
        return Action(Kind.CLICK).to_dict()


class Foreign(Reusing):
    """The same with its own spaces, and the instruction in `info`."""

    observation_space = spaces.Box(0, 255, (16, 16, 3), np.uint8)
    action_space = spaces.Box(0, 1, (2,), np.float32)

    def reset(self, **kwargs):
        seen, _ = super().reset(**kwargs)
        return seen["image"], {"goal": seen["text"]}

    def step(self, action):
        seen, *outcome, _ = super().step(action)
        return seen["image"], *outcome, {"goal": seen["text"]}


def roll_out_on_host(run, server, params):
    class Serving(FakeCoordinator):
        def answer(self, body):
            return server(params, [body], 0)[0]

    spec = HostSpec("host0", messages.new_keys(), run.envs, run.out)
    with messages.listen(spec.keys) as channel:
        requests = [rollout_request(i, "task", 2 * STEPS) for i in range(EPISODES)]
        coordinator, slot = Serving(channel, requests), EnvSlot(spec, 0)
        coordinator.run(lambda received: len(received) == EPISODES)
        slot.abandoned.set()
        slot.thread.join()
    return [decode(body["blob"]) for _, body in coordinator.received]


@pytest.mark.slow
@pytest.mark.parametrize(
    "env, policy, temperature",
    [
        ("Reusing", TinyPolicy(), 0.5),
        campaign("Foreign", TinyPolicy(), 1.0),
        ("Foreign", POINTER, 2.0),
    ],
)
def test_importance_weights_are_one_without_staleness(
    env, policy, temperature, tmp_path, monkeypatch
):
    def compress(image):  # as if it were large
        return messages.CompressedImage(image.shape, zlib.compress(image.tobytes()))

    monkeypatch.setattr(messages, "compress_image", compress)
    run = RLRun(
        out=str(tmp_path),
        policy=policy,
        envs=Envs(f"{__name__}:{env}", max_steps=2 * STEPS),
        rollout=Rollout(buckets=(1,), temperature=temperature),
    )
    env = make_env(run.envs)
    keys, key = messages.new_keys(), jax.random.key(0)
    server = PolicyServer(WorkerSpec("worker0", 0, keys, run, env.observation_space))
    policy = run.policy.build(env.observation_space)
    params = jax.device_put(random_params(policy))
    specs = [EpisodeSpec(i, "task", i, limit=2 * STEPS) for i in range(EPISODES)]
    groups = [
        roll_out_on_host(run, server, params),
        list(run_rollouts(policy, params, env, specs, key, temperature=temperature)),
    ]
    for traj in sum(groups, []):
        assert traj.text == TEXTS[0] and sorted({*traj.texts}) == TEXTS
        for image, text in zip(traj.images, traj.texts, strict=True):
            assert image[0, 0].tolist() == screenshot(TEXTS.index(text))[0, 0].tolist()
    batch = collate(groups, 0, 64)
    extra = () if batch.temperature is None else (batch.temperature,)
    scores = jax.jit(policy.score)(params, *batch[:4], *extra)
    # float32 rounding; any of the faults gives differences of 0.01 and more.
    close = functools.partial(np.testing.assert_allclose, atol=1e-4)
    close(np.asarray(scores.logp)[batch.mask], batch.logp[batch.mask])
    if isinstance(
        run.policy, TinyPolicy
    ):  # the pointer network's update compiles slowly
        learner = build_learner(run, policy)
        _, metrics = learner.update(learner.init(params), batch)
        close([metrics["weight"], metrics["mismatch"]], [1, 0])
    else:  # it has no use for typing, keys and waiting
        unused = Kind.TYPE, Kind.TYPE_FIELD, Kind.KEY, Kind.WAIT
        assert not np.isin(batch.tokens[:, 0], unused).any()


def test_demonstrations_record_what_the_expert_saw():
    env = Reusing()
    policy = TinyPolicy().build(env.observation_space)
    [demo] = run_expert(policy, env, [EpisodeSpec(0, "task", 0)])
    assert np.array_equal(demo.images, [screenshot(t) for t in range(STEPS)])
    assert list(demo.texts) == TEXTS and demo.temperature is None
    assert collate([[demo]], 0).instruction.tolist() == [[2], [3], [4]]
