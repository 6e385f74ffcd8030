"""Parses records that hold token ids, as `datasets` and TRL write them."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from jaxlab.errors import UserError

_ID_COLUMNS = ("input_ids", "token_ids", "tokens", "ids")
_MASK_COLUMNS = ("completion_mask", "assistant_masks", "loss_mask")
COLUMNS = (*_ID_COLUMNS, *_MASK_COLUMNS, "attention_mask", "labels")
"""Columns that `parse_ids` reads."""
_IGNORED_LABEL = -100  # PyTorch's `ignore_index`


class TokenIds(str):
    """A tokenized document: a placeholder text of one character per id."""

    ids: np.ndarray
    in_loss: np.ndarray | None
    """The loss mask; None if it covers every token."""

    def __new__(cls, ids: np.ndarray, in_loss: np.ndarray | None = None) -> TokenIds:
        """Wraps the ids and their loss mask."""
        self = super().__new__(cls, " " * len(ids))
        self.ids = ids
        self.in_loss = None if in_loss is None or in_loss.all() else in_loss
        return self


def parse_ids(
    row: Mapping[str, Any], text_field: str
) -> tuple[TokenIds, set[str]] | None:
    """Returns a record's unpadded ids and the columns used; None if it has no ids.

    Raises:
        UserError: the ids are not integers, or a mask or the labels do not match them.
    """
    lists = {
        name.strip().lower(): name
        for name, value in row.items()
        if isinstance(value, list)
    }
    for candidate in (text_field.lower(), *_ID_COLUMNS):
        name = lists.get(candidate)
        if name is not None and all(type(x) is int for x in row[name][:1]):
            break
    else:
        return None
    ids = _parse_integers(row, name, None)
    used = {name}
    kept = np.ones(len(ids), bool)
    in_loss = np.ones(len(ids), bool)
    for kind in sorted(lists.keys() & {*_MASK_COLUMNS, "attention_mask", "labels"}):
        values = _parse_integers(row, lists[kind], len(ids))
        used.add(lists[kind])
        if kind == "labels":
            if ((values != ids) & (values != _IGNORED_LABEL)).any():
                raise UserError(
                    f'each of "{lists[kind]}" must equal its id in "{name}" or be -100;'
                    " store them unshifted, or remove the column"
                )
            in_loss &= values != _IGNORED_LABEL
        elif not np.isin(values, (0, 1)).all():
            raise UserError(f'"{lists[kind]}" must hold only 0 and 1')
        elif kind == "attention_mask":
            kept = values == 1
        else:
            in_loss &= values == 1
    return TokenIds(ids[kept], in_loss[kept]), used


def _parse_integers(row: Mapping[str, Any], name: str, size: int | None) -> np.ndarray:
    values = row[name]
    if size is not None and len(values) != size:
        raise UserError(f'"{name}" has {len(values)} values for {size} token ids')
    try:
        if set(map(type, values)) <= {int, bool}:
            return np.array(values, np.int64)
    except OverflowError:
        pass
    raise UserError(f'"{name}" must be a flat list of integers, not {values!r:.40}')
