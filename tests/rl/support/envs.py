"""Minimal environments that are not built on jaxlab's own."""

import gymnasium
import numpy as np
from gymnasium import spaces


class Coin(gymnasium.Env):
    """A valid environment, unless `chance` makes its reset ignore the seed."""

    observation_space = spaces.Box(0, 255, (32, 32, 3), np.uint8)
    action_space = spaces.Discrete(2)

    def __init__(self, chance=0, worth=1.0):
        self.chance, self.worth = chance, worth

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.side = int(self.np_random.integers(2))
        self.chance += self.chance > 0
        return self.look(), {"goal": f"choose {self.side}"}

    def look(self):
        return np.full((32, 32, 3), self.chance, np.uint8)

    def step(self, action):
        return self.look(), self.worth * (action == self.side), True, False, {}

    def expert_action(self):
        return self.side


class Easy(Coin):
    """Has no instruction, and rewards any action."""

    def reset(self, **kwargs):
        return super().reset(**kwargs)[0], {}

    def step(self, action):
        return self.look(), 1.0, True, False, {}

    def judge(self):
        return 1.0
