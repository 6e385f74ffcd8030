"""Reads single tokens' rows of a checkpoint's embedding and output head."""

from collections.abc import Iterable, Sequence

import numpy as np

from jaxlab.data import hub
from jaxlab.errors import UserError
from jaxlab.models.hf.config import load_config
from jaxlab.models.hf.loader import open_tensors
from jaxlab.models.hf.tensor_files import FLOAT_DTYPES, StoredTensor

EMBEDDING = "model.embed_tokens.weight"
HEAD = "lm_head.weight"
_NEIGHBORS = 64
_UNTRAINED_DISTANCE = 0.1
"""As a fraction of the rows' median distance from their mean. In SmolLM2-Instruct,
unused tokens are closer than this to another row, and the chat tokens are not."""


def read_token_rows(checkpoint: str, name: str, ids: Sequence[int]) -> np.ndarray:
    """Returns float32 rows of `EMBEDDING` or `HEAD`; an added token gets the mean."""
    table = _open_table(checkpoint, name)
    if max(ids) >= table.shape[0]:
        table = table.pad_with_mean(max(ids) + 1)
    return _read(table, [range(token, token + 1) for token in ids])


def find_untrained_tokens(checkpoint: str, ids: Iterable[int]) -> list[int]:
    """Returns the tokens among `ids` that the checkpoint has not learned to predict.

    Tokens that are never a target all get the same gradient, so their rows in the
    output head end up nearly equal. The row of a token that was added after training is
    missing, zero or the mean row. A token therefore counts as untrained if it has no
    row, or if its row is close to zero, to the mean, or to the row of a nearby id.

    Only a sample of the head is read, along with the rows around each token. Nearby ids
    suffice, since reserved ids are adjacent.
    """
    head = _open_table(checkpoint, EMBEDDING if load_config(checkpoint).tied else HEAD)
    rows = range(head.shape[0])
    starts = rows[:: max(len(rows) // 32, 32)]
    sample_nd = _read(head, [rows[start : start + 32] for start in starts])
    mean_d = sample_nd.mean(0)
    limit = _UNTRAINED_DISTANCE * np.median(np.linalg.norm(sample_nd - mean_d, axis=1))

    def is_untrained(token: int) -> bool:
        near = rows[max(token - _NEIGHBORS, 0) : token + _NEIGHBORS]
        near_nd = np.vstack([_read(head, [near]), mean_d, np.zeros_like(mean_d)])
        distances_n = np.linalg.norm(near_nd - near_nd[near.index(token)], axis=1)
        return int(np.sum(distances_n <= limit)) > 1  # one is the token itself

    return [token for token in ids if token not in rows or is_untrained(token)]


def _open_table(checkpoint: str, name: str) -> StoredTensor:
    table = open_tensors(hub.resolve(checkpoint, files=hub.WEIGHTS).folder).get(name)
    if table is None or table.dtype not in FLOAT_DTYPES or len(table.shape) != 2:
        raise UserError(f"{checkpoint} lacks the floating-point matrix {name}")
    return table


def _read(table: StoredTensor, blocks: Iterable[range]) -> np.ndarray:
    return np.concatenate([table.read(block).astype(np.float32) for block in blocks])
