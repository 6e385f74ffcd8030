"""Tests the streams that carry streaming gossip, and its time budget."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab.islands.streaming import messages
from jaxlab.islands.streaming.budget import TimeBudget
from jaxlab.islands.transport.streams import Streams


class Link:
    """Two ends, whose packets are lost, repeated and reordered at random."""

    def __init__(self, seed, max_rate=float("inf")):
        rates = {"a": max_rate, "b": float("inf")}
        self.ends = {k: Streams(x, lambda: self.now) for k, x in rates.items()}
        self.random = random.Random(seed)
        self.now = 0.0
        self.packets = []
        self.received = []

    def run(self, ticks, fault_rate=0.0, seconds=1.0):
        for _ in range(ticks):
            self.now += seconds
            for name, end in self.ends.items():
                self.packets += [(name, *x) for x in end.next_packets("ab")]
            packets = self.packets
            self.packets = [x for x in packets if self.random.random() < fault_rate]
            for sender, peer, packet in packets:
                if self.random.random() >= fault_rate:
                    self.ends[peer].handle_packet(sender, packet)
            self.received += [data for _, data in self.ends["b"].take_messages()]


@settings(max_examples=40)
@given(st.integers(0, 10**6), st.lists(st.integers(1, 40_000), min_size=1, max_size=8))
def test_messages_arrive_once_and_in_order(seed, sizes):
    link = Link(seed)
    sent = [link.random.randbytes(size) for size in sizes]
    for data in sent:
        link.ends["a"].send("b", data)
        link.run(3, fault_rate=0.4)
    link.run(300)
    assert link.received == sent
    assert link.ends["a"].count_bytes("b") == (sum(sizes), 0)


@settings(max_examples=40)
@given(st.integers(0, 10**6), st.integers(0, 12))
def test_replaced_messages_arrive_whole_or_not_at_all(seed, ticks):
    link = Link(seed)
    sent = [link.random.randbytes(20_000) for _ in range(3)]
    for data in sent:
        link.ends["a"].send("b", data)
    link.run(ticks, fault_rate=0.2)
    link.ends["a"].send("b", b"last", replaces=True)
    link.run(100)
    assert link.received == [*sent[: len(link.received) - 1], b"last"]


def test_upload_stays_just_below_its_limit():
    link = Link(0, max_rate=1e6)
    link.ends["a"].send("b", bytes(10**7))
    link.run(1000, seconds=0.005)
    assert 0.85 * 5e6 < link.ends["b"].count_bytes("a")[1] < 5e6


@given(st.binary(max_size=40))
def test_malformed_messages_are_dropped(data):
    message = messages.decode_message(data)
    assert message is None or isinstance(message, messages.Message)
    wrong_type = messages.encode_message(messages.FinalRequest(0))[:-1] + b"\xc0"
    assert messages.decode_message(wrong_type) is None


@pytest.mark.parametrize("cost", [1e-4, 3e-3, 0.5])
def test_exchanges_take_less_than_a_tenth_of_the_time(cost):
    budget = TimeBudget()
    spent = 0.0
    for _ in range(3000):
        budget.earn(0.1)
        if actions := 2 * budget.count_exchanges(most=16):
            budget.spend(actions, actions * cost if budget.should_measure() else None)
            spent += actions * cost
    assert spent / 300 == pytest.approx(budget.overhead)
    assert 0.03 < budget.overhead < 0.1


def simulate_exchanges(steps, cost, compilations=()):
    """Returns the exchanges after each step of 0.1 s, and their fraction of the time.

    The first plans take `compilations` seconds longer.
    """
    budget = TimeBudget()
    extra = iter(compilations)
    counts = []
    seconds = 0.0
    for _ in range(steps):
        budget.earn(0.1 + seconds)
        counts.append(budget.count_exchanges(most=16))
        seconds = 0.0
        if actions := 2 * counts[-1]:
            seconds = actions * cost + next(extra, 0.0)
            budget.spend(actions, seconds if budget.should_measure() else None)
    spent = 2 * cost * sum(counts)
    return counts, spent / (0.1 * steps + spent)


@pytest.mark.parametrize("compilations", [[3.0], [3.0, 0.0, 1.0], [1.0, 1.0, 1.0]])
def test_first_plans_that_compile_do_not_hold_up_the_exchanges(compilations):
    counts, _ = simulate_exchanges(100, 3e-3, compilations)
    assert all(counts)


@pytest.mark.parametrize("cost", [0.01, 0.05, 0.2])
def test_costly_exchanges_from_before_the_cost_was_known_are_paid_for(cost):
    counts, fraction = simulate_exchanges(500, cost)
    assert 0.07 < fraction < 0.085 and any(counts[400:])
