"""Token files of drawn rows, whose prompts begin alike in nested groups."""

import numpy as np

from jaxlab.data.report import DOCUMENT_START, IN_LOSS, PAIR_ROW_START

VOCAB = 32


def draw_prompt(rng, stems, size):
    """Returns one of `stems` continued by a few tokens, and may add that to them."""
    prompt = [*stems[rng.integers(len(stems))], *draw_ids(rng, rng.integers(size))]
    if rng.random() < 0.3 and len(prompt) < 2 * size:
        stems.append(prompt)
    return prompt


def draw_ids(rng, size):
    return rng.integers(1, VOCAB, size).tolist()


def draw_rows(seed, count, size=20, pairs=False):
    """Returns (prompt, answer) rows; with `pairs`, two in a row have one prompt."""
    rng = np.random.default_rng(seed)
    stems = [draw_ids(rng, rng.integers(size)) for _ in range(2)]
    prompts = [draw_prompt(rng, stems, size) for _ in range(count)]
    return [
        (prompt, draw_ids(rng, rng.integers(2, 8)))
        for prompt in prompts
        for _ in range(1 + pairs)
    ]


def write_tokens(rows, pairs=False):
    """Returns the ids and flags of a token file with these rows."""
    ids = np.concatenate([prompt + answer for prompt, answer in rows]).astype(np.uint16)
    flags = []
    for number, (prompt, answer) in enumerate(rows):
        row = [0] * len(prompt) + [IN_LOSS] * len(answer)
        row[0] |= PAIR_ROW_START * pairs
        row[0] |= DOCUMENT_START * (not pairs or number % 2 == 0)
        flags += row
    return ids, np.array(flags, np.uint8)
