"""Tokenizes instructions for a policy with a pretrained language model."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
from gymnasium import spaces

from jaxlab.rl.envs.api import PAD
from jaxlab.rl.envs.vocabulary import MAX_CHARACTERS
from jaxlab.rl.notices import report_truncation, warn_once


class TokenizeInstruction(gymnasium.ObservationWrapper):
    """Replaces the instruction's word ids by the ids of a Hugging Face tokenizer.

    `folder` holds the tokenizer.json. Instructions are truncated to `length` tokens.
    """

    def __init__(self, env: gymnasium.Env, folder: str | Path, length: int) -> None:
        from jaxlab.data.tokenizer import load_tokenizer

        super().__init__(env)
        self.tokenizer = load_tokenizer(folder)
        self.length = length
        space = env.observation_space
        assert isinstance(space, spaces.Dict)
        tokens = spaces.Box(0, self.tokenizer.vocab_size, (length,), np.int32)
        self.observation_space = spaces.Dict({**space.spaces, "instruction": tokens})

    def observation(self, observation: dict[str, Any]) -> dict[str, Any]:
        """Tokenizes the text; ids are offset by 1, so that 0 is padding."""
        if getattr(self.unwrapped, "full_text", "") not in observation["text"]:
            warn_once(
                f"the policy sees only an instruction's first {MAX_CHARACTERS} "
                "characters, in ASCII; for all of it, set policy.prompt or use a "
                "policy that acts by element"
            )
        ids = [int(token) + 1 for token in self.tokenizer.encode(observation["text"])]
        return observation | {"instruction": pad_instruction(ids, self.length)}


def pad_instruction(ids: Sequence[int], length: int) -> np.ndarray:
    """Pads or truncates token ids to int32 [length]; warns once if it truncates."""
    if len(ids) > length:
        report_truncation(
            f"an instruction is longer than envs.tokens {length}, so the policy does "
            "not see its end; increase it (`jaxlab env check` shows what the policy "
            "sees)",
            needed=len(ids),
        )
    return np.array([*ids[:length], *[PAD] * (length - len(ids))], np.int32)
