"""A float64 NumPy reference of streaming gossip, with explicit targets."""

from dataclasses import dataclass

import numpy as np

from tests.optim.support.gossip_reference import quantize


@dataclass
class Island:
    """One fragment of an island, as a vector."""

    theta: np.ndarray
    target: np.ndarray
    gain: float = 1.0

    def train(self, update):
        self.theta = self.theta + update
        self.target = self.target + self.gain * update

    def encode(self, estimate):
        return quantize(self.target - estimate, 1)

    def apply(self, sent, received, fraction, follow, direct, next_gain):
        correction = 1.25 * fraction * (received - sent)
        is_resting = np.isclose(self.target, self.theta, rtol=1e-12, atol=0)
        correction[is_resting & (np.sign(sent) == np.sign(received))] = 0
        self.theta = self.theta + follow * (self.target - self.theta)
        self.theta = self.theta + direct * correction
        self.target = self.target + correction
        self.gain = next_gain


def move_estimate(estimate, first, second, fraction):
    """Returns the estimate after an exchange; `fraction` is the first island's."""
    return estimate + (1 - fraction) * first + fraction * second
