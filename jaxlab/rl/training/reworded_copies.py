"""Copies a success under other instructions, so that a few of them teach much more.

A copy has another wording, and often other texts to type: a policy that has typed only
five titles would otherwise learn their length, or take their words for the request.
"""

from collections.abc import Iterable, Mapping, Sequence
from random import Random

import numpy as np

from jaxlab.rl.config import RLRun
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
from jaxlab.rl.policies.element.rewording import (
    invent_text,
    reword_instruction,
    substitute,
)

DEMONSTRATION_FACTOR = 8
"""A demonstration gets this many times as many copies, since there are few."""
NEW_TEXT_PROBABILITY = 0.6


def reword_episode(episode: Trajectory, run: RLRun) -> list[Trajectory]:
    """Returns an episode's copies, encoded for the element policy; always the same.

    Copies whose instruction has lost a text that the episode types are omitted.
    """
    count = run.objective.replay_rewordings
    count *= 1 if episode.source == "self" else DEMONSTRATION_FACTOR
    texts = [episode.text_at(step) for step in range(episode.length if count else 0)]
    pages = [page for page in map(decode_page, texts) if page is not None]
    if len(pages) < episode.length:
        return []
    rng = Random(f"{run.seed}/{episode.task}/{episode.seed}")
    copies = (_make_copy(episode, pages, run, rng) for _ in range(count))
    return [copy for copy in copies if copy is not None]


def _make_copy(
    episode: Trajectory, pages: Sequence[Page], run: RLRun, rng: Random
) -> Trajectory | None:
    actions = [table.decode_action(tokens) for tokens in episode.tokens]
    typed = {
        step: resolve_text(pages[step], action)
        for step, action in enumerate(actions)
        if action.kind == "type"
    }
    new_texts = invent_typed_texts(typed.values(), rng)
    instruction = reword_instruction(substitute(pages[0].instruction, new_texts), rng)
    pages = [rewrite_page(page, instruction, new_texts) for page in pages]
    for step, text in typed.items():
        if not (span := find_span(pages[step], new_texts.get(text, text))):
            return None
        actions[step] = ElementAction("type", actions[step].element, span=span)
    encoder = load_page_encoder(run.envs.tokenizer, run.envs.features_version or 2)
    inputs = np.stack(encoder.encode_each(pages, run.envs.max_actions))
    texts = tuple(map(encode_page, pages))
    return episode._replace(
        tokens=np.stack([table.encode_action(action) for action in actions]),
        text=texts[0],
        texts=texts,
        instruction=inputs[0],
        instructions=inputs,
    )


def invent_typed_texts(texts: Iterable[str], rng: Random) -> dict[str, str]:
    """Returns replacements for some of the texts that an episode types."""
    # A number, a date or an address may be told from other values by its form.
    return {
        text: invent_text(rng)
        for text in texts
        if text.replace(" ", "").isalpha() and rng.random() < NEW_TEXT_PROBABILITY
    }


def rewrite_page(page: Page, instruction: str, new_texts: Mapping[str, str]) -> Page:
    """Returns a page as it would be under an instruction with other texts."""

    def change(text: str) -> str:
        return substitute(text, new_texts)

    elements = tuple(
        x._replace(
            name=change(x.name), value=change(x.value), context=change(x.context)
        )
        for x in page.elements
    )
    history = tuple(
        x._replace(name=change(x.name), text=change(x.text)) for x in page.history
    )
    return page._replace(
        instruction=instruction,
        values=extract_values(instruction),
        elements=elements,
        text=change(page.text),
        history=history,
    )
