"""Turns a counter that starts again in each logged epoch into a global step number.

With 300 steps an epoch, for example, step 1 of the third epoch becomes step 601.

Shape suffixes in names: r is the row, e the epoch.
"""

from dataclasses import replace

import numpy as np

from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows


def number_through_epochs(rows: Rows, ledger: Ledger) -> Rows:
    """Adds the earlier epochs' steps, if the step goes back where the epoch rises."""
    if rows.epoch is None or np.isnan(rows.epoch).all():
        return rows
    # A row without an epoch takes the previous logged one, or else the first.
    is_known_r = np.isfinite(rows.epoch)
    latest_r = (np.cumsum(is_known_r) - 1).clip(0)
    epoch_r = np.floor(rows.epoch[is_known_r][latest_r])
    gap_r = np.diff(rows.step)
    is_reset_r = gap_r < 0 if np.any(gap_r > 0) else gap_r <= 0
    resets = is_reset_r[np.diff(epoch_r) > 0]
    if not len(resets) or resets.mean() < 0.5:
        return rows
    _, index_r = np.unique(epoch_r, return_inverse=True)
    count_r = rows.step + (rows.step.min() == 0)
    if rows.total is not None:
        count_r = np.where(np.isnan(rows.total), count_r, rows.total)
    length_e = np.zeros(index_r.max() + 1)
    np.maximum.at(length_e, index_r, count_r)
    ledger.note(
        f"the steps start again in each of {len(length_e):,} epochs, and are numbered "
        f"through them; the first epoch in the log has {length_e[0]:,.0f}"
    )
    before_e = np.cumsum(length_e) - length_e
    return replace(rows, step=rows.step + before_e[index_r], epochs=len(length_e))
