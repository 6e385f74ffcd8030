"""Rearranges a batch on the host, for policies that cache features or share prompts."""

from collections import defaultdict
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from jaxlab.rl.data_manager.trajectory import Batch
from jaxlab.rl.policies.api import Scores


def find_distinct_screens(batch: Batch) -> tuple[np.ndarray, np.ndarray]:
    """Finds the distinct screenshots of a batch.

    Returns two arrays. The first has, for each distinct screenshot, the index of a step
    that shows it. The second has, for each step, the position of its screenshot in the
    first array, which is 0 for a padding step.
    """
    indices: dict[bytes, int] = {}
    screen = np.zeros(len(batch.group), np.int32)
    for step in np.flatnonzero(batch.group >= 0):
        screen[step] = indices.setdefault(batch.images[step].tobytes(), len(indices))
    return np.unique(screen, return_index=True)[1], screen


def encode_screens(batch: Batch, encode: Callable[[np.ndarray], Any]) -> Batch:
    """Replaces the images by their features; each distinct one is encoded once."""
    steps, screen = find_distinct_screens(batch)
    return batch._replace(images=np.asarray(encode(batch.images[steps]))[screen])


def sort_by_prompt(batch: Batch, block: int, pad: Callable[[int], int]) -> Batch:
    """Reorders a batch so that each block of `block` steps shares one prompt.

    Blocks begin at multiples of `block`. A prompt consists of the instruction, the
    screenshot and the history. A block that is not full is filled with padding steps
    that repeat its prompt. The batch is then padded to at least `pad(steps)` steps.
    """
    screen = find_distinct_screens(batch)[1]
    by_prompt = defaultdict(list)
    for step in np.flatnonzero(batch.group >= 0):
        past = np.zeros(0, int) if batch.seen is None else batch.seen[step, :-1]
        past = past[past >= 0]
        history = screen[past], batch.tokens[past], batch.mask[past]
        prompt = screen[step], batch.instruction[step], *history
        by_prompt[tuple(x.tobytes() for x in prompt)].append(step)
    order = []
    real = []
    for steps in by_prompt.values():
        real += range(len(order), len(order) + len(steps))
        order += steps + steps[:1] * (-len(steps) % block)
    size = pad(len(order))
    order = np.array(order + order[:1] * (size + -size % block - len(order)))
    is_real = np.zeros(len(order), bool)
    position = np.zeros(len(screen), np.int32)
    is_real[real] = True
    position[order[real]] = real
    result = jax.tree.map(lambda x: x[order], batch)
    seen = result.seen
    return result._replace(
        mask=result.mask & is_real[:, None],
        group=np.where(is_real, result.group, -1),
        seen=None if seen is None else np.where(seen < 0, -1, position[seen]),
    )


def score_blocks(
    score_shared: Callable[..., Scores],
    block: int,
    params: Any,
    images: Any,
    instruction: Any,
    *answers: Any,
) -> Scores:
    """Implements `Policy.score` by `score_shared`, for steps from `sort_by_prompt`."""
    prompts = jax.tree.map(lambda x: x[::block], (images, instruction))
    blocks = (x.reshape(-1, block, *x.shape[1:]) for x in answers)
    scores = score_shared(params, *prompts, *blocks)
    return jax.tree.map(lambda x: x.reshape(-1, x.shape[-1]), scores)
