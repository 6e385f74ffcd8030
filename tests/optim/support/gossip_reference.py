"""Compressed gossip in float64 NumPy, with the pairs' shared estimates made explicit.

Arrays are [replicas, elements]. Unlike the fast version, it stores weights, as
CHOCO-SGD does, and not distances.
"""

import ml_dtypes
import numpy as np


def quantize(x, bits):
    """Rounds each block of 256 values to one of 2**bits equally spaced levels."""
    result, top = [], (2**bits - 1) / 2
    for block in np.split(x, range(256, len(x), 256)):
        rms, largest = np.sqrt(np.mean(block**2)), np.abs(block).max()
        spacing = {1: 1.6 * rms, 2: rms}.get(bits, largest / top)
        spacing = float(ml_dtypes.bfloat16(spacing))
        level = np.floor(block / (spacing or 1)) + 0.5
        result.append(spacing * np.clip(level, -top, top))
    return np.concatenate(result)


def train(
    start, updates, table, *, bits, momentum, direct, overlap, inner_steps=1, hold=0
):
    """Returns the parameters after these inner updates, [steps, replicas, elements]."""
    target, average = start.copy(), start.copy()
    estimates = [start.copy() for _ in table]
    for step, update in enumerate(updates):
        if (step + 1) % inner_steps:
            target = target + update
            continue
        row = step // inner_steps % len(table)
        partner, estimate = table[row], estimates[row]
        known = target if overlap else target + update
        if overlap and inner_steps == 1 and bits > 1 and len(start) > 4:
            known = known + 0.6 * (target - estimates[row - 1])  # the guess
        sent = np.stack([quantize(x, bits) for x in known - estimate])
        estimate += (sent + sent[partner]) / 2
        target = target + update + (sent[partner] - sent) / 2
        followed = target
        if hold:
            difference = np.sum((sent - sent[partner]) ** 2, axis=1, keepdims=True)
            total = np.sum(sent**2 + sent[partner] ** 2, axis=1, keepdims=True)
            noise = np.minimum(difference / total, 1) * (target - estimate)
            # The average has a weight of 1 - direct in the parameters.
            followed = target - hold * noise / (1 - direct)
        average = momentum * average + (1 - momentum) * followed
    return direct * target + (1 - direct) * average
