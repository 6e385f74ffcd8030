"""Encodes recordings for a run's policy, without running the environment."""

from collections.abc import Mapping, Sequence
from typing import Any

import gymnasium
import numpy as np

from jaxlab.rl.config import RLRun
from jaxlab.rl.dashboard.manual import encode_manual_action, parse_manual_action
from jaxlab.rl.data_manager.trajectory import Step, Trajectory, stack_steps
from jaxlab.rl.envs.api import Action, copy_observation
from jaxlab.rl.envs.elements import decode_page
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.envs.marks import BLANK_SHAPE, draw_marks
from jaxlab.rl.envs.wrappers.tokenize import pad_instruction
from jaxlab.rl.recording.archive import Recording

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
        self, action: Action | ElementAction, observation: Mapping[str, Any]
    ) -> np.ndarray:
        """Returns the tokens of an action."""
        return encode_manual_action(
            self.policy, action, observation, self.vocabulary, self.envs
        )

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
                action = parse_manual_action(fields, seen["text"], self.vocabulary)
                tokens = self.encode_action(action, seen)
            except ValueError as error:
                raise ValueError(f"action {index + 1}: {error}") from error
            unknown = np.full(len(tokens), np.nan, np.float32)
            step = Step(seen["image"], tokens, unknown, unknown, version=-1)
            steps.append(
                step._replace(instruction=seen["instruction"], text=seen["text"])
            )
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
