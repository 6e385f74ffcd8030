"""Tests the split of step time by cause, on given times."""

import math

import numpy as np
import pytest

from jaxlab.health.monitor_runtime import slow_device
from jaxlab.health.monitor_runtime.accounting import (
    IN_FLIGHT,
    RankStep,
    Sweep,
    combine_ranks,
    measure_hidden_work,
    split_steps,
)
from jaxlab.health.monitor_runtime.exchange import PATIENCE_S, Aligner, Message


def make_events(*spans):
    return [x for name, a, b in spans for x in ((a, name, True), (b, name, False))]


def test_only_time_that_the_device_waits_for_counts():
    events = make_events(
        ("input", 0.0, 2.0),
        ("gc", 0.5, 1.0),
        ("device", 3.0, 6.0),
        ("compilation", 3.0, 5.0),
        (IN_FLIGHT, 6.0, 10.0),
        ("input", 7.0, 11.0),  # overlaps with the first step
        ("checkpoint", 11.0, 14.0),
        ("compilation", 12.0, 13.0),
        (IN_FLIGHT, 14.0, 15.0),
    )
    expected = [
        {"input": 1.5, "gc": 0.5, "host": 1, "compilation": 2, "device": 5},
        {"input": 1, "checkpoint": 3, "device": 1},
    ]
    assert split_steps(Sweep(0.0), events, [10.0, 15.0])[1] == expected
    sweep, first = split_steps(Sweep(0.0), events, [10.0])
    assert first + split_steps(sweep, [], [15.0])[1] == expected


def combine(*ranks):
    return combine_ranks([[x and RankStep(0, 7, *x)] for x in ranks])


@pytest.mark.parametrize(
    ("ranks", "peers"),
    [
        ([(9.0, {"device": 4.0}), (9.0, {"input": 3.0, "device": 1.0})], [3, 0]),
        ([(99.0, {"device": 4.0}), (9.0, {"input": 3.0, "device": 1.0})], [3, 0]),
        ([(6.0, {"host": 3.0, "device": 1.0}), (9.0, {"device": 4.0})], [3, 0]),
        ([(1.0, {"device": 1.0}), (9.0, {"device": 4.0})], [0, 0]),
        ([(9.0, {"device": 4.0}), None], [0, math.nan]),
    ],
    ids=["collective", "clocks differ", "barrier after it", "independent", "missing"],
)
def test_waits_for_peers_are_separated(ranks, peers):
    times = combine(*ranks)
    np.testing.assert_array_equal(times.causes["peers"], [peers])
    total = [sum(x[1].values()) if x else math.nan for x in ranks]
    np.testing.assert_array_equal(sum(times.causes.values()), [total])
    np.testing.assert_array_equal(times.own + peers, [total])
    assert times.seconds.tolist() == [4.0]


def test_steps_are_aligned_across_epochs_and_missing_ranks():
    steps = [RankStep(*key, 0.0, {}) for key in ((0, 1), (0, 2), (1, 1), (1, 2))]
    aligner = Aligner(3)
    aligner.add(Message(0, steps))
    aligner.add(Message(1, steps[1:3]))
    assert aligner.pop(0.0) == [[], [], []]
    aligner.add(Message(2, steps[:1], is_last=True))
    assert aligner.pop(0.0) == [steps[:3], [None, *steps[1:3]], [steps[0], None, None]]
    assert not aligner.is_complete
    assert aligner.pop(PATIENCE_S + 1) == [steps[3:], [None], [None]]


def test_profiled_waits_apply_until_the_device_recovers():
    slow, healthy = (combine(*[(9.0, {"device": x})] * 2) for x in (4.0, 1.0))
    profile = [{0: 3.5, 1: 3.5}, {2: 3.5, 3: 0.5}]
    waits, times = slow_device.apply_waits(slow_device.find_waits(profile, slow), slow)
    assert times.own.tolist() == [[1.0, 4.0]]
    waits, times = slow_device.apply_waits(waits, healthy)
    assert waits is None and times.own.tolist() == [[1.0, 1.0]]
    finding = slow_device.describe_slow_devices(profile, slow, 5)
    assert (finding.ranks, finding.seconds_lost) == ((1,), 9.0)
    assert str(finding).startswith("device 3 has been 3 s per step slower")
    even = [{0: 0.5, 1: 0.6}, {2: 0.55, 3: 0.6}]
    assert slow_device.find_waits(even, slow) is None
    assert slow_device.describe_slow_devices(even, slow, 5) is None


def test_profile_does_not_take_the_wait_for_a_reading_rank_for_a_slow_device():
    steps = [
        [RankStep(0, 7, 9.0, causes, work={"input": 3.0})]
        for causes in ({"input": 3.0, "device": 2.0}, {"device": 5.0})
    ]
    times = combine_ranks(steps)
    assert times.causes["input"].tolist() == [[3.0, 3.0]]
    hidden_n = measure_hidden_work(steps, times)
    assert slow_device.find_waits([{0: 0.5}, {1: 3.5}], times, hidden_n) is None
    waits = slow_device.find_waits([{0: 0.5}, {1: 4.5}], times, hidden_n)
    assert slow_device.apply_waits(waits, times)[1].own.tolist() == [[5.0, 4.0]]
