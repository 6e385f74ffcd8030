"""Copies a success under other wordings of its instruction, for replay."""

from collections.abc import Sequence
from random import Random

import numpy as np

from jaxlab.rl.config import Envs
from jaxlab.rl.data_manager.trajectory import Trajectory
from jaxlab.rl.envs.elements import (
    Page,
    decode_page,
    encode_page,
    extract_values,
    find_span,
    resolve_text,
)
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.policies.element import table
from jaxlab.rl.policies.element.features import load_page_encoder
from jaxlab.rl.policies.element.rewording import reword_instruction


def reword_episode(
    episode: Trajectory, envs: Envs, count: int, seed: str
) -> list[Trajectory]:
    """Returns copies of an episode with other wordings, encoded for the element policy.

    Of `count` rewordings, those that have lost a text that it types are omitted.
    """
    pages = [decode_page(episode.text_at(step)) for step in range(episode.length)]
    pages = [page for page in pages if page is not None]
    rng = Random(seed)
    copies = []
    for _ in range(count if len(pages) == episode.length else 0):
        instruction = reword_instruction(pages[0].instruction, rng)
        values = extract_values(instruction)
        reworded = [x._replace(instruction=instruction, values=values) for x in pages]
        steps = zip(episode.tokens, pages, reworded, strict=True)
        tokens = [_retype(*step) for step in steps]
        if all(x is not None for x in tokens):
            copies.append(_encode_copy(episode, reworded, np.array(tokens), envs))
    return copies


def _retype(tokens: np.ndarray, page: Page, reworded: Page) -> np.ndarray | None:
    """Returns an action's tokens on a reworded page; None if its text is not there."""
    action = table.decode_action(tokens)
    if action.kind != "type":
        return tokens
    span = find_span(reworded, resolve_text(page, action))
    moved = ElementAction("type", action.element, span=span)
    return table.encode_action(moved) if span else None


def _encode_copy(
    episode: Trajectory, pages: Sequence[Page], tokens: np.ndarray, envs: Envs
) -> Trajectory:
    encoder = load_page_encoder(envs.tokenizer)
    inputs = np.stack([encoder.encode(page, envs.max_actions) for page in pages])
    texts = tuple(map(encode_page, pages))
    return episode._replace(
        tokens=tokens,
        text=texts[0],
        texts=texts,
        instruction=inputs[0],
        instructions=inputs,
    )
