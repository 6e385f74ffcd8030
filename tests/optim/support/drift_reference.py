"""`correct_drift` in float64 NumPy. Arrays are [replicas, elements]."""

import numpy as np

from tests.optim.support.gossip_reference import quantize


def correct(gradients, table, every):
    """Returns the corrected gradients, [steps, replicas, elements]."""
    control = np.zeros(gradients.shape[1:])
    usual = np.linalg.norm(gradients[0], axis=1, keepdims=True)
    corrected = []
    recent = []
    for step, gradient in enumerate(gradients):
        corrected.append(gradient - control)
        norm = np.linalg.norm(corrected[-1], axis=1, keepdims=True)
        recent.append(corrected[-1] * np.minimum(1, 4 * usual / norm))
        usual = 0.9 * usual + 0.1 * np.minimum(norm, 4 * usual)
        if (step + 1) % every == 0:
            partner = table[step // every % len(table)]
            sent = np.stack([quantize(shrink(x), 1) for x in np.stack(recent, 1)])
            control = 0.997 * control + (sent - sent[partner]) / 2
            recent = []
    return np.stack(corrected)


def shrink(gradients):
    """Returns the weighted mean of one replica's gradients, [steps, elements]."""
    mean = gradients.mean(0)
    if len(gradients) == 1:
        return mean
    variance = gradients.var(0, ddof=1).sum() / len(gradients)
    return mean * max(1 - 0.7 * variance / (mean @ mean), 0)
