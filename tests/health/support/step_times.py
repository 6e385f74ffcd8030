"""Simulated step times of a job, with injected faults."""

import numpy as np

from jaxlab.health.detectors.step_times.times import StepTimes

RANK = np.arange(4)


def simulate(steps=400, n=4, base=0.1, noise=0.02, seed=0, **extras):
    """Returns a synchronous run; `extras` map steps, [T, 1], to a cause's seconds."""
    rng, t = np.random.default_rng(seed), np.arange(steps)
    causes = {k: f(t[:, None]) + np.zeros((steps, n)) for k, f in extras.items()}
    work = base * rng.lognormal(0, noise, (steps, n))
    causes["device"] = causes.get("device", 0.0) + work
    own = sum(causes.values())
    causes["peers"] = own.max(1, keepdims=True) - own
    return StepTimes(t, own.max(1), own, causes)


def from_step(first, seconds):
    return lambda t: (t >= first) * seconds


# Each: the extra seconds by cause; the kind, ranks, first step, seconds lost and words.
FAULTS = {
    "straggler": (
        dict(device=from_step(200, 0.1 * (RANK == 2))),
        ("straggler", (2,), 200, 20, "per step slower than the rest since step 200"),
    ),
    "straggler from the start": (
        dict(host=from_step(0, 0.3 * (RANK == 1))),
        ("straggler", (1,), 0, 120, "mostly due to work on the host"),
    ),
    "two stragglers": (
        dict(augment=from_step(200, 0.1 * (RANK > 1))),
        ("straggler", (2, 3), 200, 20, "the section 'augment'"),
    ),
    "moving straggler": (
        dict(device=lambda t: 0.1 * (RANK == t % 4) * (t >= 200)),
        ("straggler", (), 200, 20, "the ranks have taken turns"),
    ),
    "level shift": (
        dict(device=from_step(200, 0.3)),
        ("slowdown", (), 200, 60, "times slower (0.4 s, up from 0.1 s) since step 200"),
    ),
    "drift": (
        dict(device=lambda t: np.maximum(t - 100, 0) / 3000),
        ("drift", (), 100, 15, "gradually become"),
    ),
    "periodic stall": (
        dict(host=lambda t: 1.0 * (RANK == 2) * (t % 20 == 10)),
        ("periodic_stall", (2,), 10, 20, "rank 2 has stalled for 1 s every 20 steps"),
    ),
    "periodic stall of all": (
        dict(host=lambda t: 1.0 * (t % 10 == 0) * (t >= 200)),
        ("periodic_stall", (), 200, 20, "every 10 steps"),
    ),
    "long stall": (
        dict(host=lambda t: 60.0 * (t == 200)),
        ("stall", (), 200, 60, "the job has stalled for 60 s at step 200"),
    ),
    "input": (
        dict(input=from_step(200, 0.31 * (RANK == 3))),
        ("input_stall", (3,), 200, 62, "rank 3 has waited 0.31 s per step for data"),
    ),
    "input of all": (
        dict(input=from_step(200, 0.1)),
        ("input_stall", (), 200, 20, "for data since step 200; this costs 49 %"),
    ),
    "garbage collection": (
        dict(gc=lambda t: 0.5 * (RANK == 0) * (t % 10 == 9)),
        ("garbage_collection", (0,), 9, 20, "garbage collection"),
    ),
    "recompilation": (
        dict(compilation=from_step(0, 0.05)),
        ("recompilation", (), 5, 20, "recompiled for 50 ms per step"),
    ),
}
