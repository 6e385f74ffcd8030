"""The exploration bonus of the action format `label`.

An entropy bonus spreads probability over the whole vocabulary, where hardly any token
names a label, so the policy settles on one label and never tries the others. This bonus
is the mean log-probability of the listed labels' first tokens instead: the negative KL
divergence from a uniform choice among them, up to a constant. It does not depend on
which label is right.

Shape suffixes: b batch, l instruction length, v vocabulary.
"""

from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, Int

from jaxlab.data.tokenizer import Tokenizer
from jaxlab.rl.envs.web.labels import CLICKED_PREFIX, LABELS_PREFIX


class LabelSyntax(NamedTuple):
    """The token ids that structure the list of `ListLabels`."""

    opening: np.ndarray
    closing: np.ndarray
    commas: np.ndarray
    """All tokens that end in a comma."""
    space: np.ndarray


def find_syntax(tokenizer: Tokenizer) -> LabelSyntax:
    """Returns the list's syntax in a tokenizer's ids."""
    ids = range(tokenizer.vocab_size)
    commas = np.array([i for i in ids if tokenizer.decode([i]).endswith(",")], np.int32)
    opening, closing = map(tokenizer.encode, (LABELS_PREFIX, CLICKED_PREFIX))
    return LabelSyntax(opening, closing, commas, tokenizer.encode(" "))


def find_label_starts(
    syntax: LabelSyntax, ids_bl: Int[Array, "b l"]
) -> Bool[Array, "b l"]:
    """Marks the first token of each listed label; padding is negative."""

    def shift(x_bl: Array, by: int = 1) -> Array:
        return jnp.pad(x_bl, ((0, 0), (by, 0)))[:, : x_bl.shape[1]]

    def ends(phrase: np.ndarray) -> Array:
        matches = [shift(ids_bl == token, i) for i, token in enumerate(phrase[::-1])]
        return jnp.stack(matches).all(0)

    opened_bl = ends(syntax.opening)
    inside_bl = opened_bl.cumsum(1) > ends(syntax.closing).cumsum(1)
    starts_bl = shift(inside_bl & (opened_bl | jnp.isin(ids_bl, syntax.commas)))
    space_bl = starts_bl & jnp.isin(ids_bl, syntax.space)  # as before a digit
    return (starts_bl & ~space_bl | shift(space_bl)) & (ids_bl >= 0)


def compute_bonus(
    syntax: LabelSyntax, ids_bl: Int[Array, "b l"], logp_bv: Float[Array, "b v"]
) -> Float[Array, " b"]:
    """Returns the mean log-probability of the labels; 0 if none is listed."""
    starts_bl = find_label_starts(syntax, ids_bl)
    logp_bl = jnp.take_along_axis(logp_bv, jnp.maximum(ids_bl, 0), 1)
    return jnp.where(starts_bl, logp_bl, 0).sum(1) / jnp.maximum(starts_bl.sum(1), 1)
