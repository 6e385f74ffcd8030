"""Encodes a user's actions and recordings for a run's policy."""

from collections.abc import Mapping, Sequence
from typing import Any

import gymnasium
import numpy as np

from jaxlab.errors import ConfigError
from jaxlab.rl.config import RLRun
from jaxlab.rl.data_manager.trajectory import Trajectory, stack_steps
from jaxlab.rl.env_cluster.episode import demonstrate_step
from jaxlab.rl.envs.action_conversion import to_display_action
from jaxlab.rl.envs.api import Action, copy_observation
from jaxlab.rl.envs.base import action_to_gesture
from jaxlab.rl.envs.elements import Page, decode_page
from jaxlab.rl.envs.gestures import ElementAction, Gesture
from jaxlab.rl.envs.marks import BLANK_SHAPE, draw_marks
from jaxlab.rl.envs.wrappers.tokenize import pad_instruction
from jaxlab.rl.recording.archive import Recording
from jaxlab.rl.recording.manual import (
    describe_step,
    encode_element_action,
    parse_manual_action,
    serialize_manual_action,
)

_ENDINGS = ("finish", "decline", "done")


class Encoder:
    """Turns raw observations and actions into a policy's inputs and tokens.

    `env` comes from `make_env`. Methods raise ValueError if the policy cannot use
    their input.
    """

    def __init__(self, run: RLRun, env: gymnasium.Env) -> None:
        self.envs = run.envs
        self.policy = run.policy.build(env.observation_space)
        is_wrapped = bool(run.envs.page_format or run.envs.tokenizer)
        self._wrapper: Any = env if is_wrapped else None
        self.raw_env: Any = self._wrapper.env if is_wrapped else env
        """The environment without the wrapper that encodes text for the policy."""
        numbers = map(str, range(int(self.raw_env.action_space["token"].n)))
        self.vocabulary = tuple(getattr(env.unwrapped, "vocabulary", numbers))

    def encode_action(
        self, fields: Mapping[str, Any], observation: Mapping[str, Any]
    ) -> tuple[np.ndarray, dict[str, Any]]:
        """Returns the tokens of a user's action, and its JSON as it is recorded."""
        text = observation["text"]
        action = parse_manual_action(fields, text, self.vocabulary)
        try:
            if isinstance(action, ElementAction):
                page = decode_page(text) or Page(text)
                tokens = encode_element_action(self.policy, action, page, self.envs)
            else:
                tokens = self._encode_pixel_action(action, text, observation["image"])
        except ConfigError as error:
            raise ValueError(str(error)) from error
        return tokens, serialize_manual_action(action, text, self.vocabulary)

    def _encode_pixel_action(
        self, action: Action, text: str, image: np.ndarray
    ) -> np.ndarray:
        """Returns an action's tokens, which round its coordinates to the grid."""
        output = action
        if self.policy.gestures:
            height, width, _ = image.shape
            output = action_to_gesture(action, text, width, height, self.vocabulary)
        tokens = self.policy.tokens(output)
        decoded = self.describe_output(self.policy.action(tokens), text, image.shape)
        wanted = describe_step(action, text, self.vocabulary)["description"]
        if decoded["description"] != wanted:
            raise ValueError(f"the policy has no action for: {wanted}")
        return tokens

    def describe_output(
        self, output: Action | Gesture, text: str, shape: tuple[int, ...]
    ) -> dict[str, Any]:
        """Returns `describe_step` of a policy's action on an image of this shape."""
        blank = np.broadcast_to(np.uint8(0), shape)
        action = to_display_action(output, text, blank, self.vocabulary)
        return describe_step(action, text, self.vocabulary)

    def encode_episode(
        self, recording: Recording, images: Sequence[np.ndarray]
    ) -> Trajectory:
        """Returns a successful recording as a demonstration."""
        actions = list(recording.actions)
        needs_finish = getattr(self.raw_env.unwrapped, "require_finish", False)
        if needs_finish and actions[-1].get("kind") not in _ENDINGS:
            # It was recorded when the success check itself ended the episode.
            actions.append({"kind": "finish" if self.envs.elements else "done"})
        if len(actions) > self.envs.max_steps:
            raise ValueError(
                f"it has {len(actions)} actions, and envs.max_steps is "
                f"{self.envs.max_steps}; increase that"
            )
        steps = []
        for index, fields in enumerate(actions):
            seen = self._encode_observation(recording, index, images[index])
            try:
                tokens, _ = self.encode_action(fields, seen)
            except ValueError as error:
                raise ValueError(f"action {index + 1}: {error}") from error
            steps.append(demonstrate_step(seen, tokens))
        return stack_steps(
            steps,
            id=-1,
            task=recording.task,
            seed=recording.seed,
            group=-1,
            final=self._convert_image(recording, -1, images[-1]),
            reward=float(recording.reward),
            flagged_success=recording.reward < 1 or None,
            source="human",
        )

    def _encode_observation(
        self, recording: Recording, step: int, image: np.ndarray
    ) -> dict[str, Any]:
        text = recording.texts[step]
        if self.envs.elements != (decode_page(text) is not None):
            wanted = "by element" if self.envs.elements else "on pixels"
            raise ValueError(f"the policy acts {wanted}, and the recording does not")
        [length] = self.raw_env.observation_space["instruction"].shape
        observation = {
            "image": self._convert_image(recording, step, image),
            "instruction": pad_instruction(recording.word_ids[step], length),
            "text": text,
        }
        if self._wrapper is not None:
            observation = self._wrapper.observation(observation)
        return copy_observation(observation)

    def _convert_image(
        self, recording: Recording, step: int, image: np.ndarray
    ) -> np.ndarray:
        """Returns a screenshot as `envs.screenshots` shows it to the policy."""
        wanted = self.envs.screenshots
        if wanted == "none":
            return np.zeros(BLANK_SHAPE, np.uint8)
        if recording.screenshots not in ("plain", wanted):
            raise ValueError(
                f"its screenshots are {recording.screenshots}, and envs.screenshots is "
                f"{wanted}"
            )
        shape = self.raw_env.observation_space["image"].shape
        if image.shape != shape:
            raise ValueError(
                f"its screenshots have the size {image.shape[:2]}, and the "
                f"environment's {shape[:2]}"
            )
        page = decode_page(recording.texts[step])
        if wanted != recording.screenshots and page is not None:
            return draw_marks(image, page)
        return image
