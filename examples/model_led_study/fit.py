"""Trains a small MLP with Adam to imitate a random teacher, and prints its test loss.

The seed selects the teacher, the initial weights and the data. Every batch is new, and
its labels are noisy. The test loss is the mean squared error on noiseless labels.
"""

import argparse

import numpy as np

INPUTS = 16
TEACHER_WIDTH = 8
STUDENT_WIDTH = 32
STEPS = 2000
BATCH = 32
LABEL_NOISE = 0.3
TEST_EXAMPLES = 4096


def init_mlp(rng, width):
    """Returns the two weight matrices of a ReLU network without biases."""
    hidden = rng.normal(size=(INPUTS, width)) * np.sqrt(2 / INPUTS)
    output = rng.normal(size=(width, 1)) / np.sqrt(width)
    return [hidden, output]


def predict(weights, x):
    """Returns the network's outputs for a batch."""
    return np.maximum(x @ weights[0], 0) @ weights[1]


def compute_gradients(weights, x, y):
    """Returns the gradients of the mean squared error."""
    activations = np.maximum(x @ weights[0], 0)
    error = 2 * (activations @ weights[1] - y) / len(x)
    return [x.T @ (error @ weights[1].T * (activations > 0)), activations.T @ error]


def main():
    """Trains with the settings on the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lr", type=float, required=True)
    parser.add_argument("--schedule", choices=["constant", "cosine"], required=True)
    parser.add_argument("--ema", type=float, required=True)
    parser.add_argument("--seed", type=int, required=True)
    args = parser.parse_args()

    rng = np.random.default_rng(args.seed)
    teacher = init_mlp(rng, TEACHER_WIDTH)
    weights = init_mlp(rng, STUDENT_WIDTH)
    x_test = rng.normal(size=(TEST_EXAMPLES, INPUTS))
    average = [w.copy() for w in weights]
    mean = [np.zeros_like(w) for w in weights]
    square = [np.zeros_like(w) for w in weights]

    for step in range(1, STEPS + 1):
        x = rng.normal(size=(BATCH, INPUTS))
        y = predict(teacher, x) + LABEL_NOISE * rng.normal(size=(BATCH, 1))
        lr = args.lr
        if args.schedule == "cosine":
            lr *= (1 + np.cos(np.pi * step / STEPS)) / 2
        for i, gradient in enumerate(compute_gradients(weights, x, y)):
            mean[i] = 0.9 * mean[i] + 0.1 * gradient
            square[i] = 0.999 * square[i] + 0.001 * gradient**2
            scale = np.sqrt(square[i] / (1 - 0.999**step)) + 1e-8
            weights[i] -= lr * mean[i] / (1 - 0.9**step) / scale
            average[i] = args.ema * average[i] + (1 - args.ema) * weights[i]

    loss = np.mean((predict(average, x_test) - predict(teacher, x_test)) ** 2)
    print(f"loss={loss:.6g}")


if __name__ == "__main__":
    main()
