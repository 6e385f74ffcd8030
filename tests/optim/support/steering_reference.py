"""Steered gossip of one array in float64 NumPy, without quantization or smoothing.

Arrays are [replicas, elements]. The gain is given, and no limit on outliers applies.
"""

import numpy as np


def train(targets, table, steps, normalize):
    """Returns the weights and controls after descent on |w - targets|^2 / 2."""
    replicas = len(targets)
    weights = np.zeros_like(targets)
    control = np.zeros_like(targets)
    estimates = [np.zeros_like(targets) for _ in table]
    descent = np.zeros(replicas)
    sq_update = np.zeros(replicas)
    for step in range(steps):
        steered = weights - targets + control
        update = normalize(steered)
        row = step % len(table)
        partner = table[row]
        sent = weights - estimates[row]
        move = (sent[partner] - sent) / 2
        estimates[row] += (sent + sent[partner]) / 2
        weights = weights + update + move
        if step:
            ratio = (descent + descent[partner]) / (sq_update + sq_update[partner])
            control = control - 0.04 * ratio[:, None] * move
        descent = 0.9 * descent - np.sum(steered * update, axis=1)
        sq_update = 0.9 * sq_update + np.sum(update**2, axis=1)
    return weights, control
