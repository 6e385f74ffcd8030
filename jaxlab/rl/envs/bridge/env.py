"""A gymnasium environment that forwards to one in another Python."""

from collections.abc import Mapping
from typing import Any

import gymnasium
from gymnasium import spaces
from gymnasium.envs.registration import EnvSpec

from jaxlab.rl.envs.bridge.remote import Remote


class BridgedEnv(gymnasium.Env):
    """An environment in another Python; the arguments are those of `Remote`.

    It also has the public attributes of the unwrapped environment, and its methods
    that need no arguments, so `ScreenAdapter` finds instructions, scores and experts.
    """

    def __init__(
        self, python: str, name: str, arguments: Mapping[str, Any], timeout: float
    ) -> None:
        self._remote = Remote(python, name, arguments, timeout)
        try:
            description = self._remote.request("describe")
            for attribute, space in description["spaces"].items():
                setattr(self, attribute, _build_space(*space))
        except BaseException:
            self.close()
            raise
        self.metadata = {"render_modes": description["render_modes"]}
        self.render_mode = description["render_mode"]
        limit = description["max_episode_steps"]
        self.spec = EnvSpec("Bridged-v0", max_episode_steps=limit)
        self.takes_task: bool = description["takes_task"]
        """Whether the environment's constructor has a parameter `task`."""

    def __getattr__(self, name: str) -> Any:
        attribute = {} if name[0] == "_" else self._remote.request("look_up", name)
        if "value" in attribute:
            return attribute["value"]
        if "method" in attribute:
            return lambda: self._remote.call(name)
        raise AttributeError(name)

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> Any:
        """Starts an episode."""
        return self._remote.request("reset", seed, options)

    def step(self, action: Any) -> Any:
        """Applies an action."""
        return self._remote.request("step", action)

    def render(self) -> Any:
        """Returns the environment's image."""
        return self._remote.request("render")

    def close(self) -> None:
        """Closes the environment, and ends its processes."""
        self._remote.close()

    def abort(self) -> None:
        """Interrupts a hung step, from another thread."""
        self._remote.close()


def _build_space(kind: str, fields: Any) -> spaces.Space:
    match kind:
        case "Dict":  # given as pairs, the keys keep their order
            return spaces.Dict([(key, _build_space(*child)) for key, child in fields])
        case "Tuple":
            return spaces.Tuple(_build_space(*child) for child in fields)
        case "Box":
            return spaces.Box(**fields, dtype=fields["low"].dtype)
        case "Discrete" | "MultiBinary" | "MultiDiscrete" | "Text":
            return getattr(spaces, kind)(**fields)
    return spaces.Space()
