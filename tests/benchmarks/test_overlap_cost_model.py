"""Tests the cost model against a step-by-step reference and lower bounds."""

import dataclasses
import math
from typing import Any

import jax
import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.overlap.support import cost_model
from benchmarks.overlap.support.hardware import measure_hardware

KINDS: tuple[cost_model.Kind, ...] = ("gather", "scatter", "reduce")
RINGS = [(m, c) for m in ("ring", "bidirectional") for c in (1, 2, 4)]
LARGE: dict[str, Any] = dict(rows=8192, k=8192, n=2 * 28672 // 8, size=8, itemsize=2)

shapes = st.fixed_dictionaries(
    {
        "rows": st.integers(1, 64).map(lambda i: i * 128),
        "k": st.integers(1, 16384),
        "n": st.integers(1, 16384),
        "size": st.sampled_from([2, 4, 8, 16]),
        "itemsize": st.sampled_from([1, 2, 4]),
    }
)
slow_copies = dataclasses.replace(cost_model.V5E, copy_rate=3e11)
chips = st.sampled_from([*cost_model.HARDWARE.values(), slow_copies])
data_sheets = chips.map(lambda chip: dataclasses.replace(chip, calibration=None))
kinds = st.sampled_from(KINDS)
forms = st.sampled_from([("plain", 1), *RINGS])


def matmul_seconds(m, k, n, itemsize, chip):
    sides = [math.ceil(s / chip.tile) * chip.tile for s in (m, k, n)]
    flops = 2.0 * sides[0] * sides[1] * sides[2]
    moved = float(itemsize) * (m * k + k * n + m * n)
    return max(flops / chip.peak, moved / chip.memory_rate)


def reference(kind, rows, k, n, size, itemsize, chip, mode, chunks, side=(0, 0.0)):
    """Computes the time by simulating each step.

    `side` is the (columns gathered, seconds of work) that each step has in addition.
    """
    sent_columns = {"gather": k}.get(kind, n)
    per_device = rows * sent_columns * itemsize / size
    fast = chip.link_rate * (1 + chip.both_ways)
    collective = chip.launch
    for _ in range(size - 1):
        collective += per_device / fast + chip.latency
    if mode == "plain":
        total = chip.launch + matmul_seconds(rows, k, n, itemsize, chip) + collective
        return total + (collective if kind == "reduce" else 0)
    both = mode == "bidirectional"
    num_chunks = (1 if kind == "gather" else chunks) * (1 + both)
    columns, work = side
    for _ in range(num_chunks):
        work += matmul_seconds(rows / size / num_chunks, k, n, itemsize, chip)
        work += chip.launch * 2
    work += chip.launch * (1 + both) * bool(columns)
    # (bytes, transfers) per direction and step.
    extra = rows * columns * itemsize / size
    per_direction = (per_device, num_chunks), (extra, int(columns > 0))
    if both:
        per_direction = (
            ((per_device + extra) / 2, num_chunks / 2 + bool(columns)),
            (0, 0),
        )
    times = [b / chip.link_rate + t * chip.latency for b, t in per_direction]
    if both:
        times[1] = times[0]
    wire = max(times) if chip.both_ways else times[0] + times[1]
    rate = chip.memory_rate if chip.copy_rate is None else chip.copy_rate
    add = 0.0 if kind == "gather" else 3 * rows / size * n * itemsize / rate
    now = 0.0  # the clock
    if kind == "gather" and both:
        now += 2 * per_device / rate
    if kind != "gather" and chunks % 2 == 0:  # two phases, half a step apart
        add = 0.0
        if chip.overlaps:
            now += work / 2
            for _ in range(2 * size - 2):
                now += max(work / 2, wire / 2)
            now += work / 2
    if chip.overlaps and (kind == "gather" or chunks % 2):
        for s in range(size):
            sends = s < size - 1 if kind == "gather" else s > 0
            now += max(work, wire if sends else 0)
            now += add if s > 0 else 0
    if not chip.overlaps:
        now += work
        for _ in range(size - 1):
            now += wire + work + add
    return now + (collective if kind == "reduce" else 0)


@given(kinds, shapes, data_sheets, forms, st.booleans())
def test_predictions_match_the_reference(kind, shape, chip, form, overlaps):
    chip = dataclasses.replace(chip, overlaps=overlaps)
    mode, chunks = form
    predicted = cost_model.predict(
        kind, hardware=chip, mode=mode, chunks=chunks, **shape
    )
    expected = reference(kind, **shape, chip=chip, mode=mode, chunks=chunks)
    assert math.isclose(predicted, expected, rel_tol=1e-12)


@pytest.mark.slow
@given(kinds, shapes, chips, forms)
def test_prediction_is_at_least_compute_and_transfer_time(kind, shape, chip, form):
    rows, k, n, size, itemsize = (shape[name] for name in LARGE)
    compute = 2 * rows * k * n / chip.peak
    carried = (size - 1) / size * rows * itemsize * (k if kind == "gather" else n)
    carried *= 2 if kind == "reduce" else 1
    wire = carried / (chip.link_rate * (2 if chip.both_ways else 1))
    predicted = cost_model.predict(
        kind, hardware=chip, mode=form[0], chunks=form[1], **shape
    )
    assert predicted >= max(compute, wire)


@pytest.mark.slow
@given(kinds, shapes, chips, forms, st.floats(1.0, 100.0))
def test_prediction_is_monotonic_in_size_and_bandwidth(kind, shape, chip, form, by):
    def seconds(chip, shape):
        return cost_model.predict(
            kind, hardware=chip, mode=form[0], chunks=form[1], **shape
        )

    now = seconds(chip, shape)
    assert seconds(chip, shape | {"itemsize": 2 * shape["itemsize"]}) >= now
    assert seconds(chip, shape | {"rows": 2 * shape["rows"]}) >= now
    assert seconds(chip, shape | {"k": 2 * shape["k"], "n": 2 * shape["n"]}) >= now
    faster = dataclasses.replace(chip, link_rate=chip.link_rate * by)
    assert seconds(faster, shape) <= now


@given(kinds, shapes, data_sheets, forms, st.booleans())
def test_backward_prediction_matches_the_reference(kind, shape, chip, form, saved):
    rows, k, n, size, itemsize = (shape[name] for name in LARGE)
    predicted = cost_model.predict_backward(
        kind,
        hardware=chip,
        mode=form[0],
        chunks=form[1],
        save_gathered=saved,
        **shape,
    )
    weights = matmul_seconds(k, rows, n, itemsize, chip) + chip.launch
    if kind == "reduce":
        expected = weights + chip.launch + matmul_seconds(rows, n, k, itemsize, chip)
        assert math.isclose(predicted, expected, rel_tol=1e-12)
        return
    saved = saved and kind == "gather"
    side = (0, 0.0)
    if form[0] != "plain" and not saved:
        ways = 2 if form[0] == "bidirectional" else 1
        sent_columns = k if kind == "gather" else n
        rate = chip.copy_rate or chip.memory_rate
        work = 2 * rows * sent_columns * itemsize / size / rate
        if k * n * 4 <= 32 * 2**20:
            work, weights = 0.0, 0.0
            for _ in range(ways):
                work += matmul_seconds(k, rows // size // ways, n, itemsize, chip)
                work += chip.launch
        side = (k if kind == "gather" else 0, work)
    transposed: dict[str, Any] = dict(rows=rows, k=n, n=k, size=size, itemsize=itemsize)
    transposed |= dict(chip=chip, mode=form[0], chunks=form[1], side=side)
    dual = "scatter" if kind == "gather" else "gather"
    expected = weights + reference(dual, **transposed)
    assert math.isclose(predicted, expected, rel_tol=1e-12)


def test_save_gathered_adds_forward_copies_and_saves_backward_traffic():
    form: dict[str, Any] = dict(mode="ring", chunks=2, hardware=cost_model.V5E, **LARGE)
    options = dict(save_gathered=True, **form)
    block = LARGE["rows"] / LARGE["size"] * LARGE["k"] * LARGE["itemsize"]
    forward = cost_model.predict("gather", **options) - cost_model.predict(
        "gather", **form
    )
    copies = LARGE["size"] * 2 * block / cost_model.V5E.memory_rate
    assert math.isclose(forward, copies, rel_tol=1e-9)
    assert cost_model.predict_backward(
        "gather", **options
    ) < cost_model.predict_backward("gather", **form)
    for kind in ("scatter", "reduce"):
        assert cost_model.predict(kind, **options) == cost_model.predict(kind, **form)
        assert cost_model.predict_backward(
            kind, **options
        ) == cost_model.predict_backward(kind, **form)


@pytest.mark.slow
@given(kinds, shapes, chips, st.booleans(), st.booleans())
def test_choice_is_the_fastest_ring_or_the_baseline(kind, shape, chip, backward, saved):
    options = dict(backward=backward, save_gathered=saved)
    choice = cost_model.choose_fastest(kind, hardware=chip, **options, **shape)

    def seconds(mode, chunks):
        form = dict(hardware=chip, mode=mode, chunks=chunks, **shape)
        form["save_gathered"] = saved and backward
        total = cost_model.predict(kind, **form)
        return total + cost_model.predict_backward(kind, **form) if backward else total

    rings = [
        seconds(m, c)
        for m, c in chip.forms
        if shape["rows"] % (shape["size"] * c * (2 if m != "ring" else 1)) == 0
    ]
    assert choice.plain_seconds == seconds("plain", 1)
    assert choice.seconds == seconds(choice.mode, choice.chunks)
    if rings and min(rings) < (1 - cost_model.MARGIN) * choice.plain_seconds:
        assert choice.seconds == min(rings)
    else:
        assert choice[:2] == ("plain", 1)


def test_a_form_that_wins_forward_can_lose_backward():
    shape: dict[str, Any] = dict(
        rows=8192, k=2048, n=512, size=8, itemsize=2, hardware=cost_model.V5E
    )
    assert cost_model.choose_fastest("gather", **shape).mode != "plain"
    assert cost_model.choose_fastest("gather", backward=True, **shape).mode == "plain"


@pytest.mark.slow
@given(kinds, shapes, st.booleans())
def test_only_the_hardwares_forms_are_chosen(kind, shape, backward):
    for chip in (cost_model.V5P, cost_model.V6E, cost_model.H100):
        free = dataclasses.replace(chip, forms=cost_model.FORMS)
        choice = cost_model.choose_fastest(
            kind, hardware=chip, backward=backward, **shape
        )
        other = cost_model.choose_fastest(
            kind, hardware=free, backward=backward, **shape
        )
        assert choice.mode != "bidirectional"
        assert choice.chunks == 1 or chip is not cost_model.H100
        if other[:2] in (("plain", 1), *chip.forms):
            assert choice == other


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("chip", cost_model.HARDWARE.values(), ids=cost_model.HARDWARE)
def test_tiny_shapes_keep_the_baseline(kind, chip):
    tiny: dict[str, Any] = dict(rows=64, k=64, n=64, size=8, itemsize=4)
    assert cost_model.choose_fastest(kind, hardware=chip, **tiny).mode == "plain"


def test_large_shapes_use_a_ring_except_on_one_device():
    for kind in KINDS:
        choice = cost_model.choose_fastest(kind, hardware=cost_model.V5E, **LARGE)
        assert choice.mode != "plain" and choice.seconds < choice.plain_seconds
    alone = cost_model.choose_fastest(
        "gather", hardware=cost_model.V5E, **{**LARGE, "size": 1}
    )
    assert alone.mode == "plain" and alone.seconds == alone.plain_seconds


def test_indivisible_rows():
    odd = {**LARGE, "rows": 8 * 9}
    with pytest.raises(ValueError, match="72 rows do not divide among 8 devices x 2"):
        cost_model.predict(
            "gather", hardware=cost_model.V5E, mode="bidirectional", **odd
        )
    with pytest.raises(ValueError, match="chunks is 2 for mode 'plain'"):
        cost_model.predict(
            "gather", hardware=cost_model.V5E, mode="plain", chunks=2, **odd
        )
    assert (
        cost_model.choose_fastest("gather", hardware=cost_model.V5E, **odd).chunks == 1
    )
    prime = cost_model.choose_fastest(
        "reduce", hardware=cost_model.V5E, **{**LARGE, "rows": 8191}
    )
    assert prime.mode == "plain"


@pytest.mark.parametrize(
    ("kind", "chip"),
    [
        ("TPU v5 lite", cost_model.V5E),
        ("TPU v5e", cost_model.V5E),
        ("TPU v5", cost_model.V5P),
        ("TPU v5p", cost_model.V5P),
        ("TPU v6 lite", cost_model.V6E),
        ("TPU v6e", cost_model.V6E),
        ("NVIDIA H100 80GB HBM3", cost_model.H100),
        ("NVIDIA H100 PCIe", None),
        ("cpu", None),
    ],
)
def test_find_hardware_by_device_kind(kind, chip):
    assert cost_model.find_hardware(kind) is chip


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
def test_measured_cpu_keeps_the_baseline(count):
    measured = measure_hardware(jax.devices()[:count])
    numbers = (
        measured.peak,
        measured.memory_rate,
        measured.link_rate,
        measured.latency,
    )
    for number in (*numbers, measured.launch):
        assert math.isfinite(number) and number > 0
    assert not measured.overlaps
    for kind in KINDS:
        assert (
            cost_model.choose_fastest(kind, hardware=measured, **LARGE).mode == "plain"
        )


def test_measuring_no_devices_raises():
    with pytest.raises(ValueError, match="no devices"):
        measure_hardware([])
