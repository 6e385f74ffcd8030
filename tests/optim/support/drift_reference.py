"""`correct_drift` in float64 NumPy. Arrays are [replicas, elements]."""

import numpy as np

from tests.optim.support.gossip_reference import quantize


def correct(gradients, table, every):
    """Returns the corrected gradients, [steps, replicas, elements]."""
    control = np.zeros(gradients.shape[1:])
    corrected = []
    for step, gradient in enumerate(gradients):
        corrected.append(gradient - control)
        if (step + 1) % every:
            continue
        partner = table[step // every % len(table)]
        sent = np.stack([quantize(x, 1) for x in np.mean(corrected[-every:], axis=0)])
        norms = np.linalg.norm(sent, axis=1, keepdims=True)
        sent = sent * np.minimum(1, 2 * norms[partner] / norms)
        control = control + (sent - sent[partner]) / 4
    return np.stack(corrected)
