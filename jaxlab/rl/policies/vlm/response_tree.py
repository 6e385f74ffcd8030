"""Scores all valid responses to a prompt in one forward pass, without decoding.

The responses form a prefix tree, whose nodes follow the prompt and attend only to it
and to their ancestors (tree attention, as in SpecInfer, arXiv 2305.09781). A response
has the probability that constrained decoding would give it: the product of softmaxes
over the branches on its path. A token without an alternative has probability 1, so
the tokens after a response's last branch are not fed to the model.

Shape suffixes: b batch, t sequence, m nodes, e branches, n responses, d width, v
vocabulary.
"""

import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, Int

from jaxlab.models.kernels import MASKED

ROOT = -1
"""The node before all responses: the prompt's last token."""
PADDING = -2


class ResponseTree(NamedTuple):
    """A prefix tree as int32 arrays, which may have a batch axis and `PADDING`."""

    nodes_m2: Any
    """Each node's token, and the index after its last descendant; in preorder."""
    branches_e4: Any
    """Each branch's node and token, and the start and stop of its responses."""


def build_tree(responses: Sequence[tuple[int, ...]]) -> ResponseTree:
    """Builds the prefix tree of a sorted list of responses.

    Each response must end in EOS, and have no EOS elsewhere. If several responses are
    equal, each gets its own branch at EOS.
    """
    nodes = []
    branches = []

    def visit(parent: int, indices: list[int], depth: int) -> None:
        by_token = itertools.groupby(indices, lambda i: responses[i][depth])
        groups = [list(group) for _, group in by_token]
        for group in groups:
            token = responses[group[0]][depth]
            if depth == len(responses[group[0]]) - 1:
                branches.extend((parent, token, i, i + 1) for i in group)
                continue
            if len(groups) > 1:
                branches.append((parent, token, group[0], group[-1] + 1))
            if len(group) > 1:
                node = len(nodes)
                nodes.append([token, 0])
                visit(node, group, depth + 1)
                nodes[node][1] = len(nodes)

    visit(ROOT, list(range(len(responses))), 0)
    return ResponseTree(
        np.array(nodes, np.int32).reshape(-1, 2),
        np.array(branches, np.int32).reshape(-1, 4),
    )


def build_attention_mask(
    tree: ResponseTree, prompt_length_b: Int[Array, " b"], length: int
) -> Bool[Array, "b t t"]:
    """Returns the mask of sequences of `length` tokens: a prompt, nodes and padding."""
    index_t = jnp.arange(length)
    node_bt = index_t[None] - prompt_length_b[:, None]
    stop_bm = tree.nodes_m2[..., 1]
    stop_bt = jnp.take_along_axis(stop_bm, jnp.maximum(node_bt, 0), 1, mode="clip")
    is_prompt_b1t = node_bt[:, None] < 0
    is_ancestor_btt = node_bt[:, :, None] < stop_bt[:, None]
    return jnp.tri(length, dtype=bool)[None] & (is_prompt_b1t | is_ancestor_btt)


def compute_log_probs(
    tree: ResponseTree,
    prompt_length_b: Int[Array, " b"],
    x_btd: Float[Array, "b t d"],
    head_dv: Float[Array, "d v"],
    count: int,
) -> Float[Array, "b n"]:
    """Returns the log-probabilities of `count` responses; those of padding are 0.

    `x_btd` are the final hidden states. Only the branches' logits are computed.
    """
    node_be, token_be, start_be, stop_be = jnp.moveaxis(tree.branches_e4, -1, 0)
    position_be = prompt_length_b[:, None] + jnp.maximum(node_be, ROOT)
    x_bed = jnp.take_along_axis(x_btd, position_be[..., None], 1).astype(jnp.float32)
    head_dbe = head_dv[:, jnp.maximum(token_be, 0)].astype(jnp.float32)
    logits_be = (x_bed * jnp.moveaxis(head_dbe, 0, -1)).sum(-1)
    is_sibling_bee = node_be[:, :, None] == node_be[:, None]
    siblings_bee = jnp.where(is_sibling_bee, logits_be[:, None], MASKED)
    logp_be = logits_be - jax.nn.logsumexp(siblings_bee, -1)
    index_1n1 = jnp.arange(count)[None, :, None]
    is_on_path_bne = (start_be[:, None] <= index_1n1) & (index_1n1 < stop_be[:, None])
    return jnp.where(is_on_path_bne, logp_be[:, None], 0).sum(-1)
