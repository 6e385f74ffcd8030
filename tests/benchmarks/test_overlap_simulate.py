"""Tests the T3 simulator against closed forms, bounds and the paper."""

import dataclasses
import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.overlap import simulate as bench
from benchmarks.overlap.support import t3_simulator
from benchmarks.overlap.support.t3_simulator import Hardware, Sublayer, simulate
from tests.support.cases import slow_after

FREE = 1e30  # an effectively infinite rate
DEFAULT = Hardware()
POLICIES: tuple[t3_simulator.Policy, ...] = (
    "sequential",
    "t3",
    "t3_mca",
    "ideal",
    "ideal_nmc",
)
PAPER = bench.sublayers([*bench.SMALL, *bench.LARGE])

sublayers = st.builds(
    Sublayer,
    name=st.just("any"),
    m=st.integers(1, 128).map(lambda i: 128 * i),
    n=st.integers(1, 8192),
    k=st.integers(1, 8192),
    devices=st.sampled_from([2, 3, 4, 8, 16]),
)
machines = st.builds(
    Hardware,
    efficiency=st.floats(0.1, 1.0),
    memory_rate=st.floats(1e11, 1e13),
    link_rate=st.floats(1e10, 1e12),
    latency=st.floats(0.0, 1e-5),
    update_cost=st.floats(1.0, 3.0),
    floor=st.floats(0.0, 0.4),
)
policies = st.sampled_from(POLICIES)


def close(a, b):
    return math.isclose(a, b, rel_tol=1e-6, abs_tol=1e-15)


def machine(**changes: Any) -> Hardware:
    return dataclasses.replace(DEFAULT, **changes)


@pytest.mark.slow
@given(sublayers, machines, policies)
def test_every_byte_sent_arrives(sublayer, hardware, policy):
    result = simulate(sublayer, hardware, policy)
    bytes_of_two_rings = 2 * (sublayer.devices - 1) * sublayer.chunk
    assert close(result.sent, bytes_of_two_rings)
    assert close(result.received, bytes_of_two_rings)


@pytest.mark.slow
@given(sublayers, machines, st.booleans())
def test_simulated_memory_traffic_matches_the_count(sublayer, hardware, compute_first):
    outcome = t3_simulator._fused(sublayer, hardware, compute_first=compute_first)
    counted = simulate(sublayer, hardware, "t3").traffic
    updates = counted.gemm_writes + counted.scatter_writes
    moved = counted.gemm_reads + counted.scatter_reads + updates * hardware.update_cost
    assert close(outcome.memory, moved)
    # The time is bounded below by each of memory, link and compute, and, since the
    # device is never idle, above by their sum.
    steps = sublayer.devices - 1
    busy = (
        moved / hardware.memory_rate,
        steps * sublayer.chunk / hardware.link_rate,
        sublayer.flops / hardware.flop_rate,
    )
    latencies = outcome.events * hardware.latency
    assert max(busy) * (1 - 1e-6) <= outcome.seconds
    assert outcome.seconds <= (sum(busy) + latencies) * (1 + 1e-6)


@given(sublayers, machines)
def test_sequential_matches_the_closed_form(sublayer, hardware):
    """Sums the GEMM's stages, the rings' steps and the final addition."""
    result = simulate(sublayer, hardware, "sequential")
    chunk, steps = sublayer.chunk, sublayer.devices - 1
    rate, link = hardware.memory_rate, chunk / hardware.link_rate
    gemm = sum(
        stage.fill / rate + max(stage.seconds, stage.memory / rate)
        for stage in t3_simulator._stages(sublayer, hardware, fused=False)
    )
    first, others = max(link, 2 * chunk / rate), max(link, 3 * chunk / rate)
    scatter = first + (steps - 1) * others + steps * hardware.latency
    scatter += 3 * chunk / rate
    gather = steps * (first + hardware.latency)
    assert close(result.gemm_seconds, gemm)
    assert close(result.scatter_seconds, scatter)
    assert close(result.gather_seconds, gather)
    assert close(result.seconds, gemm + scatter + gather)


@pytest.mark.slow
@given(sublayers, machines)
def test_fused_without_contention_matches_the_closed_form(sublayer, hardware):
    """A piece is sent once it is computed, its sum has arrived and the link is free."""
    hardware = dataclasses.replace(hardware, memory_rate=FREE)
    piece = hardware.compute_units * hardware.tile**2 * sublayer.itemsize
    count = math.ceil(sublayer.chunk / piece * (1 - 1e-9))
    sizes = [piece] * (count - 1) + [sublayer.chunk - piece * (count - 1)]
    clock = link = end = 0.0
    arrived = [0.0] * count
    for chunk in range(sublayer.devices):
        for i, size in enumerate(sizes):
            seconds = sublayer.flops * size / sublayer.result / hardware.flop_rate
            clock += seconds
            end = max(clock, arrived[i])
            if chunk < sublayer.devices - 1:
                link = max(link, end) + size / hardware.link_rate
                arrived[i] = link + hardware.latency
    end = max([clock, *arrived])
    for policy in ("t3", "t3_mca"):
        result = simulate(sublayer, hardware, policy)
        assert close(result.gemm_seconds, clock)
        assert close(result.scatter_seconds, end)


@pytest.mark.slow
@given(sublayers)
def test_limits(sublayer):
    # Only the GEMM takes time.
    compute_only = machine(memory_rate=FREE, link_rate=FREE, latency=0.0)
    for policy in POLICIES:
        gemm = sublayer.flops / compute_only.flop_rate
        assert close(simulate(sublayer, compute_only, policy).seconds, gemm)
    # Only the link takes time.
    wire = machine(memory_rate=FREE, efficiency=FREE, latency=0.0)
    ring = (sublayer.devices - 1) * sublayer.chunk / wire.link_rate
    for policy in POLICIES:
        assert close(simulate(sublayer, wire, policy).seconds, 2 * ring)


@pytest.mark.slow
@given(sublayers, machines)
def test_ideal_speedup_is_at_most_one_and_a_half(sublayer, hardware):
    """The all-gather takes as long as the reduce-scatter, and is always exposed."""
    hardware = dataclasses.replace(hardware, memory_rate=FREE)
    result = simulate(sublayer, hardware, "sequential")
    assert close(result.gather_seconds, result.scatter_seconds)
    ideal = simulate(sublayer, hardware, "ideal").seconds
    assert result.seconds <= 1.5 * ideal * (1 + 1e-6)
    for policy in POLICIES:
        seconds = simulate(sublayer, hardware, policy).seconds
        # A fused ring hides latencies that a ring of whole chunks exposes.
        hidden = sublayer.devices * hardware.latency
        assert (ideal - hidden) * (1 - 1e-6) <= seconds


def test_ideal_speedup_is_one_and_a_half_when_balanced():
    sublayer = Sublayer("balanced", m=1280, n=1024, k=1024, devices=8)
    free = machine(memory_rate=FREE, latency=0.0)
    gemm = sublayer.flops / free.flop_rate
    balanced = dataclasses.replace(free, link_rate=7 * sublayer.chunk / gemm)
    sequential = simulate(sublayer, balanced, "sequential").seconds
    assert close(sequential, 1.5 * simulate(sublayer, balanced, "ideal").seconds)


@pytest.mark.parametrize(
    "case", slow_after(3, PAPER), ids=lambda c: f"{c.name} {c.devices}"
)
def test_policies_are_ordered(case):
    seconds = {p: simulate(case, DEFAULT, p).seconds for p in POLICIES}
    for fused in ("t3", "t3_mca"):
        assert seconds["ideal_nmc"] <= 1.002 * seconds[fused]
        assert seconds[fused] < seconds["sequential"]
    assert seconds["ideal"] < seconds["sequential"]
    # Arbitration helps if the GEMM is the bottleneck. If the ring is, prioritizing the
    # GEMM can lose, and does so once: see the next test.
    run_alone = simulate(case, DEFAULT, "sequential")
    if run_alone.gemm_seconds > run_alone.scatter_seconds:
        assert seconds["t3_mca"] <= seconds["t3"]


def test_arbitration_loses_when_the_ring_is_the_bottleneck():
    case = next(c for c in PAPER if c.name == "Mega-GPT-2 OP" and c.devices == 16)
    assert (
        simulate(case, DEFAULT, "t3_mca").seconds
        > simulate(case, DEFAULT, "t3").seconds
    )


@pytest.mark.slow
@given(sublayers, machines, policies, st.floats(1.0, 50.0))
def test_a_faster_link_is_not_slower(sublayer, hardware, policy, by):
    faster = dataclasses.replace(hardware, link_rate=by * hardware.link_rate)
    now = simulate(sublayer, hardware, policy).seconds
    # When fused, a burst on a fast link can collide with the GEMM's reads.
    slack = 1e-9 if policy in ("sequential", "ideal", "ideal_nmc") else 0.02
    assert simulate(sublayer, faster, policy).seconds <= now * (1 + slack)


def test_counted_traffic():
    """Compares with a manual count, for four devices and a cached operand."""
    case = Sublayer("small", m=1024, n=512, k=256, devices=4)
    chunk, inputs = case.chunk, 2.0 * (1024 * 256 + 256 * 512)
    assert chunk == 2 * 1024 * 512 / 4
    sequential = simulate(case, DEFAULT, "sequential").traffic
    expected = (inputs, 4 * chunk, 7 * chunk, 4 * chunk, 3 * chunk, 3 * chunk)
    assert sequential == pytest.approx(expected)
    fused = simulate(case, DEFAULT, "t3_mca").traffic
    expected = (inputs, 3 * chunk, 2 * chunk, 3 * chunk, 3 * chunk, 3 * chunk)
    assert fused == pytest.approx(expected)
    assert fused.total == pytest.approx(inputs + 14 * chunk)
    assert fused.fused == pytest.approx(inputs + 8 * chunk)


def test_bypassing_the_cache_for_results_saves_reads():
    case = Sublayer("wide", m=2048, n=8192, k=4096, devices=8)
    sequential, fused = (
        simulate(case, DEFAULT, p).traffic for p in ("sequential", "t3")
    )
    assert fused.gemm_reads < sequential.gemm_reads
    once = 2.0 * case.k * (case.m + case.n)
    endless = machine(cache=1e12)
    assert simulate(case, endless, "sequential").traffic.gemm_reads == pytest.approx(
        once
    )


def test_invalid_arguments_raise():
    case = PAPER[0]
    with pytest.raises(ValueError, match="devices is 1; a ring needs at least 2"):
        simulate(dataclasses.replace(case, devices=1), DEFAULT, "t3")
    with pytest.raises((ValueError, TypeError)):  # beartype may be first
        simulate(case, DEFAULT, "magic")  # pyright: ignore[reportArgumentType]


@pytest.mark.slow
def test_comparison_with_the_paper():
    """Checks which results agree with the paper, and that the others are reported."""
    report = bench.compare(DEFAULT)
    table = {row["quantity"]: row for row in report["table"]}
    assert set(table) == set(bench.PAPER)
    for name in ("reads of reduce-scatter, 8 devices", "t3_mca, mean", "ideal, mean"):
        assert abs(table[name]["error"]) < 5
    assert abs(table["reduce-scatter near memory, 16 devices"]["error"]) < 1
    misses = {name for name, row in table.items() if abs(row["error"]) > 5}
    assert misses == {
        "t3, mean",
        "t3, largest",
        "t3_mca of large models, largest",
        "traffic, largest",
        "traffic without all-gather, mean",
    }
    assert abs(table["reads of GEMM"]["error"]) > 0.4
    assert report["assumptions"]
