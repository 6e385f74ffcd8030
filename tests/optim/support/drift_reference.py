"""`correct_drift` in float64 NumPy. Arrays are [replicas, elements]."""

import numpy as np

from tests.optim.support.gossip_reference import quantize


def correct(gradients, table, every):
    """Returns the corrected gradients, [steps, replicas, elements]."""
    control = np.zeros(gradients.shape[1:])
    total = np.zeros_like(control)
    usual = np.linalg.norm(gradients[0], axis=1, keepdims=True)
    corrected = []
    for step, gradient in enumerate(gradients):
        corrected.append(gradient - control)
        norm = np.linalg.norm(corrected[-1], axis=1, keepdims=True)
        total += corrected[-1] * np.minimum(1, 4 * usual / norm)
        usual = 0.9 * usual + 0.1 * np.minimum(norm, 4 * usual)
        if (step + 1) % every == 0:
            partner = table[step // every % len(table)]
            sent = np.stack([quantize(x, 1) for x in total / every])
            control = control + (sent - sent[partner]) / 4
            total[:] = 0
    return np.stack(corrected)
