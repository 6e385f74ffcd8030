"""Tests that several ranks' progress bars give the report of one rank's bar."""

import random

import pytest

from jaxlab.errors import UserError

STEPS = 1000
HEAD_STARTS = {"close": [0.0, 0.7, 1.3, 1.9], "far": [0.0, 12.0, 45.0]}


def draw(step, seconds, title=""):
    clock = f"{int(seconds) // 60:02d}:{int(seconds) % 60:02d}"
    return f"{title} 10%|#   | {step}/{STEPS} [{clock}<01:00,  2.50it/s, loss=2.1]"


def draw_bar(head_start, steps, step_s=0.4, every=1, phase=0, title=""):
    """Returns the time and text of each drawing; step 600 stalls for 100 s."""
    drawings = [(-1.0, draw(steps[0], 0, title))]
    for step in steps[1:]:
        now = (step - steps[0]) * step_s + 100 * (steps[0] < 600 <= step)
        if step % every == phase or step in (599, 600, steps[-1]):
            drawings.append((now, draw(step, head_start + now, title)))
    return drawings


def interleave(bars, buffer=1):
    """Returns the lines in the order in which the ranks write their buffers."""
    rng = random.Random(0)
    chunks = [bar[i : i + buffer] for bar in bars for i in range(0, len(bar), buffer)]
    chunks.sort(key=lambda chunk: (chunk[-1][0], rng.random()))
    return [text for chunk in chunks for _, text in chunk]


def write_log(head_starts, case):
    whole = range(STEPS + 1)
    if case == "throttled":
        return interleave(
            [draw_bar(x, whole, every=4, phase=i) for i, x in enumerate(head_starts)]
        )
    runs = {
        "epochs": [(whole, f"Epoch {epoch}:") for epoch in range(3)],
        "untitled epochs": [(whole, "")] * 3,
        "restart": [(range(301), ""), (range(250, STEPS + 1), "")],
    }
    lines = []
    for steps, title in runs.get(case, [(whole, "")]):
        bars = [draw_bar(x, steps, title=title) for x in head_starts]
        new = interleave(bars, buffer=12 if case == "buffered" else 1)
        if lines and "epochs" in case and len(bars) > 1:  # one rank begins early
            lines[-1], new[0] = new[0], lines[-1]
        lines += new
    return lines


@pytest.mark.slow
@pytest.mark.parametrize("ranks", HEAD_STARTS)
@pytest.mark.parametrize(
    "case", ["plain", "throttled", "buffered", "epochs", "untitled epochs", "restart"]
)
def test_report_is_that_of_the_first_rank(report, case, ranks):
    head_starts = HEAD_STARTS[ranks]
    expected, expected_findings = report(write_log(head_starts[-1:], case))
    summary, findings = report(write_log(head_starts, case))
    assert summary["median_seconds"] == pytest.approx(0.4, rel=0.05)
    assert summary["steps"] == pytest.approx(expected["steps"], abs=15)
    # The rank's head start is part of its first step.
    margin = 0.02 * expected["seconds"] + head_starts[-1] * (case == "buffered")
    assert summary["seconds"] == pytest.approx(expected["seconds"], abs=margin)
    assert [x["kind"] for x in findings] == [x["kind"] for x in expected_findings]


def test_bars_of_different_jobs_are_rejected(report):
    bars = [draw_bar(0, range(STEPS + 1)), draw_bar(0, range(400), step_s=2.0)]
    with pytest.raises(UserError, match="cannot be separated"):
        report(interleave(bars))
