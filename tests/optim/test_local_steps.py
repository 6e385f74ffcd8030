"""Compressed gossip with `inner_steps`; `test_compressed_gossip` has its reference."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxlab import optim
from jaxlab.optim import smoothing
from jaxlab.optim.compressed_exchange import message_bytes
from jaxlab.optim.pairing import neighbor_table
from jaxlab.overlap.analysis.hlo_collectives import collectives
from tests.optim.support import gossip_reference
from tests.optim.support.gossip_steps import apply_all, noise_then_rest, normal
from tests.support.cases import slow_after


@pytest.mark.slow
def test_only_the_last_of_the_local_steps_depends_on_another_replica():
    updates = np.float32(normal(3, 2, 300))
    others = updates.copy()
    others[:, 1] += 1

    def change_of_first(steps):
        params = [
            apply_all(jnp.zeros(300), x[:steps], inner_steps=3)[0][0]
            for x in (updates, others)
        ]
        return np.abs(params[0] - params[1]).mean()

    assert change_of_first(2) == 0
    assert change_of_first(3) > 0.1


@pytest.mark.slow
def test_step_sends_by_permutes_in_a_conditional_only():
    tx = optim.compressed_gossip(optax.sgd(0.1), axis_size=8, bits=1, inner_steps=10)

    def step(params, state, x):
        return tx.update(params - x[0], state, params)

    params = jnp.zeros(1000)
    state = optim.replicate_state((params, tx.init(params)), 8)
    lowered = optim.replicate_step(step, 8).lower(*state, jnp.ones(8))
    found = collectives(lowered.compile().as_text())
    assert {(x.kind, x.conditional, x.bytes) for x in found} == {
        ("collective-permute", True, message_bytes(params, 8, 1, inner_steps=10))
    }


@pytest.mark.slow
@pytest.mark.parametrize("replicas, fan_out", [(4, False), (8, True)])
def test_replicas_reach_their_mean_after_a_change_of_inner_steps(replicas, fan_out):
    """After 13 steps, the two schedules have reached different neighbors."""
    updates = noise_then_rest(replicas)
    settings = dict(bits=1, fan_out=fan_out, state_dtype="float32")
    params, state = apply_all(jnp.zeros(800), updates[:13], inner_steps=3, **settings)
    params, _ = apply_all(params, updates[13:], state, inner_steps=2, **settings)
    assert np.abs(params - updates.sum(0).mean(0)[None]).max() < 0.1


@pytest.mark.slow
def test_hundreds_of_equal_local_steps_add_up():
    updates = np.full((599, 2, 4), 1e-3, "float32")
    params, _ = apply_all(jnp.zeros(4), updates, inner_steps=600)
    np.testing.assert_allclose(params, 0.599 * smoothing.MIN_LOCAL_DIRECT, rtol=1e-3)


@pytest.mark.parametrize("replicas", slow_after(1, [4, 5, 16]))
def test_defaults_match_the_reference(replicas):
    start, updates = normal(300), normal(19, replicas, 300)
    chosen = smoothing.choose_smoothing(0.0, group=smoothing.Group(replicas, 3))
    assert chosen.hold == smoothing.HOLD
    settings = {"bits": 1, "overlap": False, "inner_steps": 3}
    expected = gossip_reference.train(
        np.tile(start, (replicas, 1)),
        updates,
        neighbor_table(replicas),
        **settings,
        **chosen._asdict(),
    )
    with jax.enable_x64(True):
        params, _ = apply_all(start, updates, state_dtype=jnp.float64, **settings)
    np.testing.assert_allclose(params, expected, atol=1e-5)


@pytest.mark.slow
def test_holding_back_lessens_the_replicas_spread():
    updates = np.float32(normal(120, 4, 800))
    settings = {"bits": 1, "inner_steps": 10}
    held, _ = apply_all(jnp.zeros(800), updates, **settings)
    plain, _ = apply_all(jnp.zeros(800), updates, direct=0.5, **settings)
    assert held.std(0).mean() < 0.9 * plain.std(0).mean()


@pytest.mark.slow
@pytest.mark.parametrize("case", ["equal", "diverged"])
def test_nothing_is_held_back_without_a_disagreement(case):
    updates = np.float32(normal(30, 1, 800)).repeat(2, axis=1)
    if case == "diverged":
        updates[0, 1] = np.nan
    settings = {"bits": 1, "inner_steps": 10}
    held, _ = apply_all(jnp.zeros(800), updates, **settings)
    plain, _ = apply_all(jnp.zeros(800), updates, direct=0.5, **settings)
    np.testing.assert_allclose(held[0], plain[0], atol=1e-5)


@pytest.mark.parametrize("wrap", [optim.compressed_gossip, optim.noloco])
def test_true_is_no_number_of_local_steps(wrap):
    with pytest.raises(ValueError, match="inner_steps is True"):
        wrap(optax.sgd(0.1), axis_size=2, inner_steps=True)


@pytest.mark.parametrize(
    "decay, group, expected",
    [
        (0.0, (4, 1), (0.8, 0.25, 0)),
        (0.9, (4, 1), (0.8, 2.5, 0)),
        (0.9, (4, 10), (0.59, 0.79, 0.7)),
        (0.9, (4, 100), (0.53, 0.5, 0.7)),
        (None, (4, 10), (0.0, 1.0, 0)),
        (0.0, (16, 1), (0.8, 0.25, 0)),
        (0.9, (8, 1), (0.8, 1.38, 0)),
        (0.9, (16, 1), (0.8, 1.09, 0)),
        (0.9, (16, 10), (0.59, 0.42, 0.7)),
        (0.9, (16, 1, "0.8"), (0.8, 2.5, 0)),
        (0.9, (16, 10, "0.8"), (0.59, 0.79, 0)),
    ],
)
def test_smoothing_is_that_of_the_reference_page(decay, group, expected):
    assert smoothing.choose_smoothing(decay, group=smoothing.Group(*group)) == expected
