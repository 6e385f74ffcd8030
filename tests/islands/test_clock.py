"""Tests the group's clock, its lineages, and the schedules that follow it."""

import jax
import jax.numpy as jnp
import optax
import pytest

from jaxlab.islands import clock
from jaxlab.islands.clock import Progress
from jaxlab.islands.skipped_steps import advance_schedules

H = 10


def at(name, step, shared, steps=1000):
    """Returns an island whose weights forked from the group's at step `shared`."""
    return Progress(name, step, steps, {"group": shared})


@pytest.mark.parametrize(
    ("step", "shared", "is_unrelated"),
    [
        (500, 490, False),
        (10, 0, False),  # new
        (500, 400, False),  # was cut off for a while
        (500, 100, True),  # has trained another model
    ],
)
def test_islands_are_unrelated_after_training_mostly_apart(step, shared, is_unrelated):
    own = at("a", step, shared)
    assert clock.is_unrelated(own, at("b", 500, 490), H) == is_unrelated
    assert clock.is_unrelated(own, Progress("b", 11, 1000, {"other": 0}), H)


def test_clock_counts_tokens_when_batch_sizes_differ():
    small, large = at("a", 400, 390), at("b", 200, 195, steps=500)
    assert clock.find_common_step(small, large) == 390
    assert clock.adopt_progress(small, large._replace(step=210)).step == 420
    assert clock.inherit_ancestors(small, large) == {"group": 390, "b": 400}


def test_only_the_latest_ancestors_are_kept():
    own = Progress("a", 900, 1000, {str(n): n for n in range(clock.MAX_ANCESTORS)})
    ancestors = clock.inherit_ancestors(own, Progress("b", 901, 1000, {"7": 800}))
    assert len(ancestors) == clock.MAX_ANCESTORS and "0" not in ancestors
    assert (ancestors["b"], ancestors["7"]) == (901, 800)


@pytest.mark.parametrize("inject", [False, True])
def test_schedules_advance_and_bias_corrections_stay(inject):
    adam = optax.inject_hyperparams(optax.adam) if inject else optax.adam
    tx = adam(optax.linear_schedule(1.0, 0.0, 100))

    @jax.jit
    def first_update(params):
        state = advance_schedules(tx.init(params), 75)
        return tx.update(jnp.ones(()), state, params)

    update, _ = first_update(jnp.zeros(()))
    assert float(update) == pytest.approx(-0.25, rel=1e-4)
