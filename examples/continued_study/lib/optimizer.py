"""Adam with decoupled weight decay, which is AdamW."""

import numpy as np

B1, B2, EPS = 0.9, 0.98, 1e-8


def adam_step(
    weight: np.ndarray,
    gradient: np.ndarray,
    moments: np.ndarray,
    step: int,
    lr: float,
    weight_decay: float,
) -> None:
    """Updates a weight and its two moments in place; `step` counts from 1."""
    moments[0] = B1 * moments[0] + (1 - B1) * gradient
    moments[1] = B2 * moments[1] + (1 - B2) * gradient**2
    mean = moments[0] / (1 - B1**step)
    variance = moments[1] / (1 - B2**step)
    weight -= lr * (mean / (np.sqrt(variance) + EPS) + weight_decay * weight)
