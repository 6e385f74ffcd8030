"""Environments that import no jaxlab, and run with any version of gymnasium."""

import os
import subprocess
import time
from pathlib import Path

import gymnasium
import numpy as np
from gymnasium import spaces


class Doors(gymnasium.Env):
    """Has its instruction, expert and score as attributes, and requires a task."""

    observation_space = spaces.Dict(
        screen=spaces.Box(0, 255, (32, 32, 3), np.uint8),
        note=spaces.Text(8),
    )
    action_space = spaces.Dict(
        [("door", spaces.Discrete(3, start=1)), ("arms", spaces.MultiBinary(1))]
    )

    def __init__(self, task):
        self.task = task

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.target = int(self.np_random.integers(1, 4))
        self.goal = f"{self.task} Tür {self.target}"
        self.opened = 0
        return self.observe(), {"handle": object()}

    def step(self, action):
        assert self.action_space.contains(action)
        print("opening")  # no part of the bridge's messages
        self.opened = action["door"]
        return self.observe(), np.float32(0), self.evaluate(), False, {}

    def observe(self):
        screen = self.np_random.integers(0, 256, (32, 32, 3), np.uint8)
        return {"screen": screen[::-1], "note": "a"}

    def evaluate(self):
        return self.opened == self.target

    def oracle_action(self):
        return {"door": self.target, "arms": np.zeros(1, np.int8)}


class Machine(gymnasium.Env):
    """Starts a process, takes a while to close, and fails as the task says.

    It writes PID.started, with that process's pid, and PID.closed to `folder`. With
    `once`, only the first of all instances that share the folder fails.
    """

    observation_space = spaces.Box(0, 255, (32, 32, 3), np.uint8)
    action_space = spaces.Discrete(2)

    def __init__(self, folder, close_seconds=0, once=False):
        self.record = Path(folder, str(os.getpid()))
        self.close_seconds = close_seconds
        self.once = once
        self.child = subprocess.Popen(["sleep", "3600"], start_new_session=True)
        self.record.with_suffix(".started").write_text(str(self.child.pid))

    def reset(self, *, seed=None, options=None):
        self.fault = options["task"]
        if self.fault == "unknown":
            raise ValueError("no such task")
        return np.zeros((32, 32, 3), np.uint8), {}

    def step(self, action):
        try:
            self.record.with_name(self.fault).touch(exist_ok=not self.once)
        except FileExistsError:
            self.fault = "none"
        if self.fault == "raise":
            raise KeyError("the machine is gone")
        if self.fault == "exit":
            os._exit(7)
        if self.fault == "hang":
            time.sleep(3600)
        return np.zeros((32, 32, 3), np.uint8), float(action), True, False, {}

    def close(self):
        time.sleep(self.close_seconds)
        if self.child.poll() is None:
            self.record.with_suffix(".closed").touch()


class OldApi:
    """Follows gym 0.21: `seed`, no `info` from `reset`, `done`, and `render(mode)`."""

    metadata = {"render.modes": ["rgb_array"]}
    observation_space = spaces.Discrete(100)
    action_space = spaces.Discrete(2)

    def seed(self, seed):
        self.state = seed

    def reset(self):
        return self.state

    def step(self, action):
        return self.state, 1.0, True, {"TimeLimit.truncated": bool(action)}

    def render(self, mode="human"):
        assert mode == "rgb_array"
        return np.full((32, 32, 3), self.state, np.uint8)


class Unseeded(OldApi):
    """Takes no seed, and its `reset` does nothing, like Procgen's."""

    state = 0

    def seed(self):
        pass

    def step(self, action):
        self.state += 1
        return super().step(action)


class Forwarding:
    """Passes all arguments on to `Unseeded`, like the wrappers of gym 0.26."""

    def __init__(self):
        self.env = self.unwrapped = Unseeded()

    def __getattr__(self, name):
        return getattr(self.env, name)

    def reset(self, **kwargs):
        return self.env.reset(**kwargs)


class Joypad:
    """Passes no argument on to an environment that takes a seed, like nes-py's."""

    def __init__(self, returns_info):
        self.env = self.unwrapped = Console(returns_info)

    def __getattr__(self, name):
        return getattr(self.env, name)

    def reset(self):
        return self.env.reset()


class Console(OldApi):
    """Names all arguments of gym 0.25's `reset`, and observes a pair."""

    observation_space = spaces.Tuple([spaces.Discrete(100), spaces.Dict()])

    def __init__(self, returns_info):
        self.returns_info = returns_info

    def reset(self, seed=None, options=None, return_info=None):
        observation = self.state, {}
        return (observation, {"goal": "run"}) if self.returns_info else observation


gymnasium.register("Doors-v0", Doors, max_episode_steps=3, disable_env_checker=True)
