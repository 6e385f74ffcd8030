"""Tests exchanges between training steps, with in-memory peers."""

import threading
import types
from concurrent.futures import wait
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxlab.islands.peers import Peers
from jaxlab.islands.rounds.runner import ExchangeSpec, Runner
from jaxlab.optim import islands
from tests.islands.support.in_memory import InMemoryGroup, InMemoryPeers
from tests.support.waiting import PATIENCE_S

ALPHA, BETA = 0.5, 0.7


def make_spec(fragments=1, delay=0, weight=1.0, inner_steps=4):
    """Returns the spec of an island whose state is (theta, optimizer state)."""

    @partial(jax.jit, static_argnums=1)
    def offer(state, fragment):
        return islands.start_exchange(*state, fragment=fragment, fragments=fragments)

    @partial(jax.jit, static_argnums=1, donate_argnums=0)
    def absorb(state, fragment, own_offer, received, weights):
        kwargs = dict(fragment=fragment, fragments=fragments)
        new = islands.finish_exchange(
            *state, own_offer, received, weights, late=delay > 0, **kwargs
        )
        return new, new[1].replica_std

    return ExchangeSpec(offer, absorb, inner_steps, fragments, delay, weight)


def initial_state(number):
    theta = {"a": jnp.full((4, 3), number, jnp.float32)}
    return theta, islands.island_optimizer(optax.sgd(1.0)).init(theta)


def train(group, name, number, steps, spec, end=True):
    """Runs steps that add 1 to the parameters, with exchanges between them."""
    peers = InMemoryPeers(group, name)
    assert isinstance(peers, Peers)
    runner, state = Runner(peers, spec), initial_state(number)
    for step in range(1, steps + 1):
        theta = jax.tree.map(lambda x: x + 1, state[0])
        final = end and step == steps
        state = runner.advance(step, (theta, state[1]), final)
        # A delayed exchange never blocks, so an island could finish before they meet.
        if peers.place() is not None and not runner.stats.bytes:
            results = [f.pending.result for f in runner._fragments if f.pending]
            while wait(results, 0.001).not_done:
                runner.serve(state)
    runner.close()
    return state, runner.stats


def run_concurrently(*trainings):
    """Runs the functions concurrently and returns their results."""
    results = [None] * len(trainings)

    def run(i):
        results[i] = trainings[i]()

    threads = [threading.Thread(target=run, args=(i,)) for i in range(len(trainings))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(PATIENCE_S)
    return results


def resting_point(state):
    """Returns the value to which the parameters converge; see `optim.islands`."""
    theta, outer = jax.tree.map(np.asarray, state)
    ahead = outer.slow["a"] + ALPHA / (1 - ALPHA) * outer.momentum["a"]
    return ahead + BETA / (1 - ALPHA) * (theta["a"] - outer.slow["a"])


@pytest.mark.parametrize(("fragments", "delay"), [(1, 0), (2, 1)])
def test_exchanges_preserve_the_weighted_mean(fragments, delay):
    group = InMemoryGroup(rounds={"a": -1, "b": -1})  # so that neither starts alone
    spec = make_spec(fragments, delay, weight=3.0)
    other = make_spec(fragments, delay, weight=1.0)
    (one, stats), (two, _) = run_concurrently(
        lambda: train(group, "a", 0.0, 16, spec),
        lambda: train(group, "b", 8.0, 16, other),
    )
    assert stats.rounds > stats.alone and stats.bytes > 0
    drift = 16 * BETA / (1 - ALPHA)
    expected = (3 * 0.0 + 1 * 8.0) / 4 + drift
    np.testing.assert_allclose(
        (3 * resting_point(one) + resting_point(two)) / 4, expected, rtol=1e-5
    )
    distance = np.abs(np.asarray(one[0]["a"]) - np.asarray(two[0]["a"]))
    assert distance.max() < 8


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0, 2])
def test_island_without_peers_steps_alone_without_blocking(monkeypatch, delay):
    swap = InMemoryPeers.swap
    timeouts = []

    def swap_patiently(peers, message, seconds, fresh=None):
        """Returns only when the island leaves, so waiting for it is noticed."""
        received = swap(peers, message, PATIENCE_S, fresh)
        timeouts.append(not peers._left)
        return received

    monkeypatch.setattr(InMemoryPeers, "swap", swap_patiently)
    state, stats = train(InMemoryGroup(), "a", 0.0, 16, make_spec(delay=delay))
    assert stats.rounds == stats.alone == (4 if delay == 0 else 3)
    np.testing.assert_allclose(resting_point(state), 16 * BETA / (1 - ALPHA), rtol=1e-5)
    assert stats.distance is None
    assert not any(timeouts)


@pytest.mark.slow
def test_other_threads_read_the_state_between_steps():
    group, asked = InMemoryGroup(), threading.Event()
    peers = InMemoryPeers(group, "a")
    runner, state = Runner(peers, make_spec()), initial_state(2.0)

    def ask():
        asked.set()
        return float(runner.between_steps(lambda state: state[0]["a"][0, 0]))

    def step():
        asked.wait(PATIENCE_S)
        number = 0
        while not answered.wait(1e-3) and number < 60_000:
            number += 1
            runner.advance(number * 4 + 1, state)  # never a multiple of H
        runner.close()

    answered = threading.Event()

    def ask_and_signal():
        value = ask()
        answered.set()
        return value

    assert run_concurrently(ask_and_signal, step)[0] == 2.0
    with pytest.raises(RuntimeError, match="ended"):
        runner.between_steps(lambda state: state)


@pytest.mark.slow
def test_timeout_grows_on_a_slow_link(monkeypatch):
    class SlowLink(InMemoryPeers):
        def swap(self, message, seconds, fresh=None):
            echo = fresh()
            clock.now += min(seconds, 60)
            return echo if seconds > 60 else None

    clock = types.SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr("jaxlab.islands.rounds.runner.time", clock)
    group, state = InMemoryGroup(rounds={"b": 0}), initial_state(0.0)
    runner = Runner(SlowLink(group, "a"), make_spec())
    for step in range(1, 33):
        state = runner.advance(step, state)
    runner.close()
    assert runner.stats[:2] == (8, 4)  # 5, 10, 20 and 40 s are not enough
