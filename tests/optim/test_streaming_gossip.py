"""Tests the fragments and the arithmetic of streaming gossip."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxlab.optim import fragments, streaming_gossip
from jaxlab.optim.streaming_gossip import Rates
from tests.optim.support import streaming_reference as reference

SIZE = 700  # the last block is padded
encode = jax.jit(streaming_gossip.encode_difference)
correct = jax.jit(streaming_gossip.compute_correction)


class Island:
    """One fragment of an island, as jaxlab stores it."""

    def __init__(self, theta):
        self.theta = [jnp.asarray(theta, jnp.float32)]
        self.offset = [jnp.zeros(SIZE)]
        self.estimate = self.theta
        self.gain = 1.0

    def train(self, update):
        self.theta = [self.theta[0] + update.astype(np.float32)]

    def encode(self):
        return encode(self.theta, self.offset, self.gain, self.estimate)

    def apply(self, sent, received, fraction, follow=0.3, direct=0.6, next_gain=1.0):
        is_resting = streaming_gossip.find_resting(self.theta, self.offset, self.gain)
        correction, self.estimate, outcome = correct(
            self.estimate, sent, received, fraction, is_resting
        )
        rates = Rates(self.gain, next_gain, follow, direct)
        self.theta, target = streaming_gossip.move_parameters(
            self.theta, self.offset, correction, rates
        )
        self.offset = streaming_gossip.to_offset(self.theta, target, next_gain)
        self.gain = next_gain
        return outcome


def make_pair(seed=0):
    rng = np.random.default_rng(seed)
    start = rng.normal(size=SIZE).astype(np.float32)
    pair = Island(start), Island(start)
    for island in pair:
        island.train(0.1 * rng.normal(size=SIZE))
    return pair


def test_late_exchanges_equal_the_reference_and_keep_the_estimates_bitwise_equal():
    rng = np.random.default_rng(0)
    estimate = rng.normal(size=SIZE).astype(np.float32).astype(np.float64)
    fast = Island(estimate), Island(estimate)
    slow = [reference.Island(estimate, estimate) for _ in fast]

    def train(index):
        update = 0.1 * rng.normal(size=SIZE)
        fast[index].train(update)
        slow[index].train(update)

    for fraction, gain in (0.5, 1.7), (77 / 256, 2.1), (1.0, 1.2), (0.5, 1.0):
        train(0)
        train(1)
        sent = [island.encode() for island in fast]
        expected = [island.encode(estimate) for island in slow]
        train(0)  # while its message is under way
        for own, part in enumerate((fraction, 1 - fraction)):
            fast[own].apply(sent[own], sent[1 - own], part, next_gain=gain)
            slow[own].apply(expected[own], expected[1 - own], part, 0.3, 0.6, gain)
            np.testing.assert_allclose(fast[own].theta[0], slow[own].theta, atol=2e-6)
        estimate = reference.move_estimate(estimate, *expected, fraction)
        np.testing.assert_array_equal(fast[0].estimate, fast[1].estimate)
        np.testing.assert_allclose(fast[0].estimate[0], estimate, atol=2e-6)


@pytest.mark.parametrize("fault", ["one bit of the estimate", "nan", "huge", "large"])
def test_both_islands_skip_a_faulty_exchange(fault):
    a, b = make_pair()
    if fault == "one bit of the estimate":
        b.estimate = [b.estimate[0].at[5].set(jnp.nextafter(b.estimate[0][5], 9.0))]
    else:
        b.train(np.full(SIZE, {"nan": np.nan, "huge": 1e5, "large": 3.0}[fault]))
    before = a.theta, a.estimate
    messages = a.encode(), b.encode()
    outcomes = a.apply(*messages, 0.5), b.apply(*messages[::-1], 0.5)
    if fault != "one bit of the estimate":
        assert [bool(x.has_moved_further) for x in outcomes] == [False, True]
    for outcome in outcomes:
        assert outcome.has_same_estimate == (fault != "one bit of the estimate")
        assert outcome.is_plausible == (fault == "one bit of the estimate")
    np.testing.assert_array_equal((a.theta, a.estimate), before)


def test_ordinary_message_is_plausible_beside_a_tiny_one():
    a, b = make_pair()
    a.theta = [a.estimate[0] * (1 + 2e-7)]
    assert a.apply(a.encode(), b.encode(), 0.5).is_plausible


def test_stalled_island_does_not_make_its_partner_implausible():
    a, b = make_pair()
    a.theta = a.estimate  # as just after an adoption
    b.train(np.full(SIZE, 3.0))
    assert a.apply(a.encode(), b.encode(), 1.0).is_plausible


@pytest.mark.slow
def test_adoption_keeps_the_values_that_both_islands_have():
    a, b = make_pair()
    b.theta = [b.theta[0].at[::2].set(a.theta[0][::2])]
    message = streaming_gossip.encode_target(a.theta, a.offset, 1.0)
    target, _ = streaming_gossip.decode_target(message, a.theta)
    (adopted,) = jax.jit(streaming_gossip.adopt_target)(b.theta, target)
    np.testing.assert_array_equal(adopted[::2], a.theta[0][::2])
    np.testing.assert_allclose(adopted, a.theta[0], atol=0.05)


def test_removing_momentum_gives_the_path_of_a_lower_one():
    directions = 0.01 * np.random.default_rng(0).normal(size=(40, SIZE))
    remove = jax.jit(streaming_gossip.remove_momentum)
    theta = jnp.ones(SIZE)
    lead = jnp.zeros(SIZE, jnp.bfloat16)
    update = np.zeros(SIZE)
    expected = np.ones(SIZE)
    expected_update = np.zeros(SIZE)
    for direction in directions:
        update = 0.9 * update + 0.1 * direction
        theta, lead = remove(theta + update.astype(np.float32), theta, lead, 6.0)
        expected_update = 0.3 * expected_update + 0.7 * direction
        expected += expected_update
    np.testing.assert_allclose(theta, expected, atol=5e-4)


def test_distance_estimates_the_rms_difference_of_the_parameters():
    ratios = []
    for seed in range(20):
        a, b = make_pair(seed)
        true = np.sqrt(np.mean(np.square(a.theta[0] - b.theta[0])))
        ratios.append(a.apply(a.encode(), b.encode(), 0.5).distance / true)
    assert np.sqrt(np.mean(np.square(ratios))) == pytest.approx(1, abs=0.15)


@pytest.mark.slow
def test_messages_have_the_announced_sizes_and_a_target_survives_in_eight_bits():
    a, _ = make_pair()
    message = streaming_gossip.encode_target(a.theta, a.offset, 1.0)
    assert message.size == streaming_gossip.count_bytes(a.theta, 8) == 3 * 258 + 68
    assert a.encode().size == streaming_gossip.count_bytes(a.theta, 1) == 3 * 34 + 68
    target, outcome = streaming_gossip.decode_target(message, a.theta)
    assert outcome.is_plausible
    np.testing.assert_allclose(target, a.theta, atol=np.abs(a.theta[0]).max() / 127)


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 16])
def test_fragments_cover_every_value_once(count):
    shapes = [(), (3,), (0, 4), (5, 32), (2, 48, 7), (257, 259), (64, 1040)]
    rng = np.random.default_rng(0)
    arrays = [jnp.asarray(rng.normal(size=x), jnp.float32) for x in shapes]

    @jax.jit
    def increment(arrays, index):
        pieces = fragments.take_fragment(arrays, index, count)
        assert len(pieces) == 3  # two large arrays, and the small ones
        return fragments.put_fragment(arrays, [x + 1 for x in pieces], index, count)

    result = arrays
    for index in range(count):
        result = increment(result, index)
    for new, old in zip(result, arrays, strict=True):
        np.testing.assert_array_equal(new, old + 1)


@pytest.mark.slow
def test_rounding_predicts_what_is_stored():
    arrays = [jnp.zeros((3, 5), jnp.bfloat16), jnp.zeros(()), jnp.zeros(9, jnp.float16)]

    @jax.jit
    def store(index):
        pieces = [x + 1 / 3 for x in fragments.take_fragment(arrays, index, 2)]
        stored = fragments.put_fragment(arrays, pieces, index, 2)
        return stored, fragments.round_fragment(arrays, pieces, index, 2)

    for index in range(2):
        stored, predicted = store(index)
        np.testing.assert_array_equal(
            predicted, fragments.take_fragment(stored, index, 2)
        )
