"""An environment that does no work, and imports no jaxlab."""

from typing import Any

import gymnasium
import numpy as np

SHAPE = (1080, 1920, 3)


class StillScreen(gymnasium.Env):
    """Returns the same full-HD screen of noise at every step."""

    observation_space = gymnasium.spaces.Box(0, 255, SHAPE, np.uint8)
    action_space = gymnasium.spaces.Box(0.0, 1.0, (2,), np.float32)
    screen = np.random.default_rng(0).integers(0, 256, SHAPE, np.uint8)

    def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
        """Returns the screen."""
        return self.screen, {}

    def step(self, action: Any) -> Any:
        """Returns the screen."""
        return self.screen, 0.0, False, False, {}
