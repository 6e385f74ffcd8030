"""Trains a two-layer network on modular addition, and prints its learning curves.

The task is a + b mod 23. A random part of the 529 pairs is the training set, and the
rest is the test set. The network squares its hidden units, and sees the full batch.
"""

import argparse
import json

import numpy as np
from lib.optimizer import adam_step

MODULUS = 23
WIDTH = 64
LOG_EVERY = 50
Weights = list[np.ndarray]


def make_pairs(rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
    """Returns the one-hot operands and the sums of all pairs, in random order."""
    a, b = np.divmod(rng.permutation(MODULUS**2), MODULUS)
    one_hot = np.eye(MODULUS)
    return np.hstack([one_hot[a], one_hot[b]]), (a + b) % MODULUS


def compute_gradients(weights: Weights, x: np.ndarray, y: np.ndarray) -> Weights:
    """Returns the gradients of the mean cross-entropy."""
    hidden = x @ weights[0]
    logits = hidden**2 @ weights[1]
    error = np.exp(logits - logits.max(axis=1, keepdims=True))
    error /= error.sum(axis=1, keepdims=True)
    error[np.arange(len(y)), y] -= 1
    error /= len(y)
    return [x.T @ (2 * hidden * (error @ weights[1].T)), (hidden**2).T @ error]


def compute_accuracy(weights: Weights, x: np.ndarray, y: np.ndarray) -> float:
    """Returns the fraction of right sums."""
    logits = (x @ weights[0]) ** 2 @ weights[1]
    return float(np.mean(logits.argmax(axis=1) == y))


def main() -> None:
    """Trains one network."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--weight_decay", type=float, default=0.0)
    parser.add_argument("--train_fraction", type=float, default=0.6)
    parser.add_argument("--lr", type=float, default=0.01)
    parser.add_argument("--steps", type=int, default=1500)
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()

    rng = np.random.default_rng(args.seed)
    x, y = make_pairs(rng)
    n = round(args.train_fraction * len(y))
    shapes = (2 * MODULUS, WIDTH), (WIDTH, MODULUS)
    weights = [rng.normal(size=shape) / np.sqrt(shape[0]) for shape in shapes]
    moments = [np.zeros((2, *shape)) for shape in shapes]
    for step in range(1, args.steps + 1):
        gradients = compute_gradients(weights, x[:n], y[:n])
        for weight, gradient, moment in zip(weights, gradients, moments, strict=True):
            adam_step(weight, gradient, moment, step, args.lr, args.weight_decay)
        if step % LOG_EVERY == 0:
            row = {
                "step": step,
                "train_accuracy": compute_accuracy(weights, x[:n], y[:n]),
                "test_accuracy": compute_accuracy(weights, x[n:], y[n:]),
                "weight_norm": float(np.sqrt(sum(np.sum(w**2) for w in weights))),
            }
            print(json.dumps(row))


if __name__ == "__main__":
    main()
