"""Steered gossip of one array in float64 NumPy; arrays have a leading replica axis."""

import numpy as np


def train(targets, table, steps, normalize):
    """Returns the weights and controls after descent on |w - targets|^2 / 2.

    It has no gain, quantization, smoothing or limit on outliers.
    """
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


class SteeredPair:
    """The control and the gain of one array on two replicas, [2, ...]."""

    def __init__(self, weight):
        self.control = np.zeros(weight.shape)
        self.gain = 1.0
        self.disagreement = 0.0
        self.descent = np.zeros(2)
        self.sq_update = np.zeros(2)
        self.signs = np.zeros((2, 256))

    def advance(self, steered, update, move, random):
        """Takes a step's arrays, and random integers [axes, 256] for its samples."""
        if self.sq_update.any():
            ratio = max(self.descent.sum(), 0) / self.sq_update.sum()
            self.control = self.control - 0.04 * ratio * move
        products = np.prod(self.signs, axis=0)
        if products.any():
            seen = 1 - products[products != 0].mean()
            self.disagreement += 0.025 * (seen - self.disagreement)
        correlation = np.sin(np.pi / 2 * (1 - self.disagreement))
        self.gain = (correlation + (1 - correlation) / 2) ** -0.5

        descent = -(steered * update).reshape(2, -1).sum(1)
        limit = np.where(self.descent == 0, np.inf, np.abs(self.descent))
        self.descent = 0.9 * self.descent + np.clip(descent, -limit, limit)
        self.sq_update = 0.9 * self.sq_update + (update**2).reshape(2, -1).sum(1)
        indices = [random[axis] % size for axis, size in enumerate(update.shape[1:])]
        self.signs = np.sign(update[:, *indices])
