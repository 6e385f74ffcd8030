"""Tests of the adapter from arbitrary gymnasium environments to a GUI."""

import gymnasium
import numpy as np
import pytest
from gymnasium import spaces

from jaxlab.errors import ConfigError
from jaxlab.rl.config import Envs, RLRun
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.envs.api import Action, Kind, score_episode
from jaxlab.rl.envs.wrappers import observations
from jaxlab.rl.envs.wrappers.actions import build_controls
from jaxlab.rl.envs.wrappers.screen import ScreenAdapter, hash_words
from jaxlab.rl.launch import probe_env


class RecordingEnv(gymnasium.Env):
    """A three-step environment with the given spaces, which records its actions."""

    metadata = {"render_modes": ["rgb_array"]}

    def __init__(self, observation_space, action_space, render_mode=None):
        self.observation_space, self.action_space = observation_space, action_space
        self.render_mode, self.actions = render_mode, []

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return self.observe(), {"goal": f"state {seed}"}

    def observe(self):
        space = self.observation_space
        return space.sample() if not isinstance(space, spaces.Box) else space.high

    def step(self, action):
        assert self.action_space.contains(action), action
        self.actions.append(action)
        return self.observe(), 0.5, len(self.actions) == 3, False, {}

    def render(self):
        return np.full((48, 64, 3), 7, np.uint8)


def box(*shape, high=255, dtype=np.uint8):
    return spaces.Box(0, high, shape, dtype)


@pytest.mark.parametrize(
    "space, sides",
    [
        (box(84, 84), (84, 84)),
        (box(210, 160, 3), (210, 160)),
        (box(3, 96, 80), (96, 80)),
        (box(4, 84, 84), (84, 84)),
        (box(4, 84, 84, 1), (84, 84)),
        (box(64, 48, 4, high=1, dtype=np.float32), (64, 48)),
        (spaces.Dict({"big": box(99, 99), "image": box(20, 30, 3)}), (20, 30)),
        (spaces.Dict({"a": spaces.Tuple([box(5), box(40, 40, 1)])}), (40, 40)),
    ],
)
def test_image_is_found_in_any_layout(space, sides):
    layout = observations.find_image(space)
    assert layout is not None and (layout.height, layout.width) == sides
    image = observations.extract_image(layout, space.sample())
    assert image.shape == (*sides, 3) and image.dtype == np.uint8
    if isinstance(space, spaces.Box):
        assert observations.extract_image(layout, space.high).min() == 255


@pytest.mark.parametrize("space", [box(4), box(7, 7, 3), spaces.Discrete(3)])
def test_small_arrays_are_not_images(space):
    assert observations.find_image(space) is None


def test_resize_averages_down_and_repeats_up():
    image = np.zeros((4, 6, 3), np.uint8)
    image[:2, :3] = 200
    image[0, 0] = 100
    small = observations.resize_image(image, 2, 2)
    assert small[..., 0].tolist() == [[183, 0], [0, 0]]
    assert (observations.resize_image(small, 4, 6)[:2, :3] == 183).all()


@pytest.mark.parametrize(
    "space, buttons, pointer_dims",
    [
        (spaces.Discrete(5, start=-2), 5, 0),
        (spaces.Discrete(1), 1, 0),
        (spaces.MultiDiscrete([3, 4]), 12, 0),
        (spaces.MultiDiscrete([320, 240]), 1, 2),
        (spaces.MultiBinary(3), 8, 0),
        (spaces.MultiBinary(20), 21, 0),
        (spaces.Box(0, 1, (2,)), 1, 2),
        (spaces.Box(-1, 1, (1,)), 1, 1),
        (
            spaces.Box(np.array([-1, 0, 0]), np.array([1, 1, 1]), dtype=np.float32),
            12,
            0,
        ),
        (spaces.Box(-2, 3, (17,)), 35, 0),
        (
            spaces.Dict(
                {"at": spaces.Box(0, 99, (2,), np.int32), "b": spaces.Discrete(3)}
            ),
            3,
            2,
        ),
        (spaces.Tuple([spaces.Discrete(2), spaces.MultiBinary(1)]), 4, 0),
    ],
)
def test_controls_round_trip_every_action(space, buttons, pointer_dims):
    controls = build_controls(space)
    assert (len(controls.buttons), len(controls.pointer_dims)) == (
        buttons,
        pointer_dims,
    )
    for button in range(buttons):
        for xy in [(0.0, 0.0), (0.3, 0.6), (1.0, 1.0)]:
            action = controls.to_action(button, xy)
            assert space.contains(action), action
            decoded, at = controls.from_action(action)
            assert decoded == button
            assert np.allclose(at[:pointer_dims], xy[:pointer_dims], atol=0.01)
        if controls.height:
            assert controls.button_at(*controls.button_center(button)) == button


@pytest.mark.parametrize(
    "space, message",
    [
        (spaces.Discrete(10**9), "1000000000 choices"),
        (spaces.Text(5), "a Text"),
        (spaces.Box(-np.inf, np.inf, (2,)), "unbounded"),
    ],
)
def test_unsupported_action_spaces_are_rejected(space, message):
    with pytest.raises(ConfigError, match=message):
        build_controls(space)


def test_button_clicks_step_the_wrapped_env():
    env = ScreenAdapter(
        RecordingEnv(box(64, 64, 3), spaces.Discrete(3)), returns=(0.0, 3.0)
    )
    observation, _ = env.reset(seed=4, options={"task": "x"})
    assert (
        env.observation_space["image"].shape
        == observation["image"].shape
        == (80, 64, 3)
    )
    assert observation["text"] == "state 4"
    assert (observation["instruction"] == hash_words("State 4")).all()
    assert len({tuple(observation["image"][72, x]) for x in (10, 32, 54)}) == 3
    _, reward, terminated, _, info = env.step(Action(Kind.CLICK, (0.9, 0.95)).to_dict())
    assert (reward, terminated, info["outcome"]) == (0, False, "")
    env.step(Action(Kind.KEY).to_dict())
    assert env.env.unwrapped.actions == [2]
    reward, info = score_episode(env, 0.0, info, ended=False)
    assert reward == pytest.approx(0.5 / 3) and info["outcome"] == "failed"


def test_expert_selects_a_button_before_clicking():
    space = spaces.Dict({"at": spaces.Box(0, 1, (2,)), "do": spaces.Discrete(2)})
    env = ScreenAdapter(RecordingEnv(box(64, 64, 3), space))
    env.reset(seed=0)
    expert_action = {"at": np.array([0.25, 0.5], np.float32), "do": 1}
    env.env.unwrapped.expert_action = lambda: expert_action
    for step in (0, 1):
        assert len(env.env.unwrapped.actions) == 0, step
        env.step(env.oracle_action())
    [action] = env.env.unwrapped.actions
    assert action["do"] == 1 and np.allclose(action["at"], expert_action["at"])


def test_score_is_read_from_info_observation_or_method():
    env = ScreenAdapter(RecordingEnv(box(64, 64, 3), spaces.Discrete(3)))
    assert env.score(None, {"is_success": True}) == 1
    assert env.score({"score": 0.25}, {}) == 0.25
    env.env.unwrapped.evaluate = lambda: 0.75
    assert env.score(None, {}) == 0.75
    env.env.unwrapped.evaluate = lambda policy: 0.75
    assert env.score(None, {}) == 0


class RenderOnlyEnv(RecordingEnv):
    """Has no image observation, and needs a constructor argument."""

    def __init__(self, choices, render_mode=None):
        super().__init__(box(4), spaces.Discrete(choices), render_mode)


def test_quitting_early_does_not_avoid_negative_rewards():
    env = ScreenAdapter(
        RecordingEnv(box(64, 64, 3), spaces.Discrete(3)), returns=(-2.0, 1.5)
    )
    env.reset(seed=0)
    assert score_episode(env, 0.0, {}, ended=False)[0] == 0
    env.reset(seed=0)
    rewards = [env.step(Action(Kind.CLICK).to_dict())[1] for _ in range(3)]
    assert rewards == [0, 0, 1] and not env.has_expert


def test_env_without_image_is_rendered_or_rejected():
    gymnasium.register("Bare-v0", RenderOnlyEnv)
    env = make_env(Envs("Bare-v0", arguments={"choices": 2}))
    observation, _ = env.reset(seed=0)
    assert (
        observation["image"].shape == (64, 64, 3) and observation["image"][0, 0, 0] == 7
    )
    env.close()
    with pytest.raises(ConfigError, match="no image"):
        ScreenAdapter(RenderOnlyEnv(2))
    with pytest.raises(ConfigError, match="Bare-v0.*'choices'.*envs.arguments"):
        make_env(Envs("Bare-v0"))


def test_env_without_spaces_is_rejected_before_a_run():
    gymnasium.register("Spaceless-v0", gymnasium.Env)
    run = RLRun(envs=Envs("Spaceless-v0"))
    make_env(run.envs).close()
    with pytest.raises(ConfigError, match="Spaceless-v0 lacks an observation_space"):
        probe_env(run)


class FixedTaskEnv(RecordingEnv):
    """Takes its task only as a required constructor argument."""

    def __init__(self, task):
        super().__init__(box(64, 64), spaces.Discrete(2))
        self.task = task

    def reset(self, *, seed=None, options=None):
        return self.observe(), {"goal": f"do {self.task}"}


def test_env_with_task_argument_is_recreated_per_task():
    gymnasium.register("Told-v0", FixedTaskEnv)
    env = make_env(Envs("Told-v0", tasks=("one", "two")))
    for task in ("one", "two", "one"):
        observation, _ = env.reset(seed=0, options={"task": task})
        assert observation["text"] == f"do {task}"


def test_new_run_is_refused_if_the_default_would_truncate_its_task(tmp_path):
    gymnasium.register("Wordy-v0", FixedTaskEnv)

    def probe(words, **limits):
        envs = Envs("Wordy-v0", tasks=("short", "go " * words), **limits)
        return probe_env(RLRun(out=str(tmp_path), envs=envs))["instruction"].shape

    assert probe(31) == (32,)
    with pytest.raises(ConfigError, match="set --envs.tokens to 41 or more"):
        probe(40)
    assert probe(40, tokens=41) == (41,)
    assert probe(40, tokens=8) == (8,)
    (tmp_path / "config.json").write_text("{}")
    assert probe(40) == (32,)


def test_long_instruction_during_a_run_is_truncated():
    gymnasium.register("Growing-v0", FixedTaskEnv)
    env = make_env(Envs("Growing-v0"))
    observation, _ = env.reset(seed=0, options={"task": "go " * 40})
    assert np.count_nonzero(observation["instruction"]) == 32


def test_done_ends_only_a_solved_or_submitted_episode():
    env = ScreenAdapter(RecordingEnv(box(64, 64, 3), spaces.Discrete(3)))
    click, done = Action(Kind.CLICK).to_dict(), Action(Kind.DONE).to_dict()
    env.reset(seed=0)
    results = [env.step(action)[1:3] for action in (done, click, done, click, done)]
    assert results == [(0, False)] * 4 + [(1, True)]
    env.env.unwrapped.judge = lambda: 0.25
    env.reset(seed=0)
    assert env.step(done)[1:3] == (0.25, True)


@pytest.mark.parametrize(
    "kind", [bool, int, float, np.float32, np.array, np.atleast_1d]
)
@pytest.mark.parametrize("returns", [(-50.0, 0.0), (0.0, 500.0)])
def test_success_flag_is_not_scaled(kind, returns):
    env = ScreenAdapter(RecordingEnv(box(64, 64, 3), spaces.Discrete(3)), (), returns)
    for flag in (0, 1):
        assert env.score(None, {"is_success": kind(flag)}) == flag
        assert env.score({"success": kind(flag)}, {"score": -25}) == flag


@pytest.mark.parametrize(
    "total, flag, expected", [(3.0, 0, 0), (-2.0, 1, 1), (0.5, 0, 0.5), (0.9, 1, 0.9)]
)
def test_success_flag_overrules_a_contradicting_return(total, flag, expected):
    info = {"is_success": np.float32(flag)}
    assert score_episode(gymnasium.Env(), total, info, ended=True)[0] == expected


class Talking(RecordingEnv):
    """Returns the given `info`s; one with the key "self" sets its `goal` instead."""

    def __init__(self, infos):
        super().__init__(box(64, 64, 3), spaces.Discrete(2))
        self.infos = iter(infos)

    def reset(self, *, seed=None, options=None):
        return self.observe(), self.step(0)[4]

    def step(self, action):
        info = next(self.infos)
        if "self" in info:
            self.goal = info["self"]
        return self.observe(), 0.0, False, False, info


class OwnName(ScreenAdapter):
    def instruction(self, observation, info):
        return info["order"]


@pytest.mark.parametrize(
    "adapter, infos, expected",
    [
        (ScreenAdapter, [{"goal": "a"}, {}, {"goal": "b"}, {"goal": ""}], "aabb"),
        (ScreenAdapter, [{"goal": "a"}, {"text": "x"}, {"instruction": "b"}], "aab"),
        (ScreenAdapter, [{"self": "a"}, {"goal": "b"}, {}, {"self": "c"}], "abbc"),
        (ScreenAdapter, [{}, {"text": "b"}], "tb"),
        (OwnName, [{"order": "a"}, {}, {"order": "b"}, {}], "aabb"),
    ],
)
def test_instruction_follows_the_environment(adapter, infos, expected):
    env = adapter(Talking(infos))
    seen = [env.reset(seed=0, options={"task": "t"})[0]]
    seen += [env.step(Action(Kind.CLICK).to_dict())[0] for _ in infos[1:]]
    assert "".join(x["text"] for x in seen) == expected
    assert (seen[-1]["instruction"] == hash_words(expected[-1])).all()


def test_shuffled_instruction_is_not_replaced_by_the_true_one():
    env = ScreenAdapter(Talking([{"goal": "other"}, {"goal": "a"}, {"goal": "b"}]))
    env.reset(seed=0, options={"shuffled": True})
    assert env.step(Action(Kind.CLICK).to_dict())[0]["text"] == "other"
