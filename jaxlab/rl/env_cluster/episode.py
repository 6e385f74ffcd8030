"""Steps an environment through one episode, and records its trajectory."""

from collections.abc import Mapping
from typing import Any

import gymnasium
import numpy as np

from jaxlab.rl.data_manager.trajectory import Step, Trajectory, stack_steps
from jaxlab.rl.envs.action_conversion import to_env_action
from jaxlab.rl.envs.api import (
    Action,
    copy_observation,
    is_flagged_success,
    score_episode,
)
from jaxlab.rl.envs.gestures import Gesture


class ActiveEpisode:
    """A running episode; creating it resets the environment."""

    def __init__(self, env: gymnasium.Env, task: str, seed: int) -> None:
        self._env = env
        self._problem = {"task": task, "seed": seed}
        observation, _ = env.reset(seed=seed, options={"task": task})
        self.observation = copy_observation(observation)
        self.steps: list[Step] = []
        self.total_reward = 0.0
        self.terminated = self.truncated = False
        self.info: Mapping[str, Any] = {}

    @property
    def has_ended(self) -> bool:
        """Whether the environment has ended the episode."""
        return bool(self.terminated or self.truncated)

    def step(self, output: Action | Gesture, tokens: np.ndarray, **fields: Any) -> None:
        """Executes `output`, the decoded `tokens`, and records a `Step`.

        `fields` are the step's; without any, it is a demonstration's.
        """
        seen = self.observation
        action = to_env_action(self._env, output, seen["text"])
        result = self._env.step(action)
        observation, reward, self.terminated, self.truncated, self.info = result
        self.observation = copy_observation(observation)
        self.total_reward += float(reward)
        self.steps.append(demonstrate_step(seen, tokens)._replace(**fields))

    def finish(self, **fields: Any) -> Trajectory:
        """Scores the episode in its current state; `fields` are the trajectory's."""
        reward, self.info = score_episode(
            self._env, self.total_reward, self.info, self.has_ended
        )
        defaults = {
            "id": -1,
            "group": -1,
            "final": self.observation["image"],
            "reward": reward,
            "flagged_success": is_flagged_success(reward, self.info) or None,
            "truncated": not self.terminated,
        }
        return stack_steps(self.steps, **(self._problem | defaults | fields))


def demonstrate_step(observation: Mapping[str, Any], tokens: np.ndarray) -> Step:
    """Returns the step of an expert or a user, whose probabilities are unknown."""
    unknown = np.full(len(tokens), np.nan, np.float32)
    step = Step(observation["image"], tokens, unknown, unknown, version=-1)
    return step._replace(
        instruction=observation["instruction"], text=observation["text"]
    )
