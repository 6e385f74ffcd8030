"""The statistics of the choice, and the files that hold it."""

import json

import jax
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab.overlap.tuning import comparison, store
from jaxlab.overlap.tuning.consensus import RejectedError
from jaxlab.overlap.tuning.result import (
    MIN_ROUNDS,
    Row,
    Speedup,
    Tuning,
    choose_winner,
    estimate_speedup,
)

ROWS = Row("off"), Row("ring", speedup=Speedup(1.2, 1.1, 1.3)), Row("plain", "wrong")
TUNING = Tuning("ring", ROWS, {"program": "a"}, "2026-01-01 00:00:00 UTC")


@pytest.mark.parametrize(
    ("speedup", "rounds", "least", "most"),
    [(1.0, MIN_ROUNDS, 0, 0.02), (1.0, 60, 0, 0.02), (1.1, 60, 0.95, 1)],
)
def test_only_a_gain_beyond_the_noise_wins(speedup, rounds, least, most):
    rng, wins = np.random.default_rng(0), 0
    for _ in range(500):
        drift = np.linspace(1, 3, rounds)
        outliers = np.where(rng.random((2, rounds)) < 0.05, 10, 1)
        baseline, times = drift * outliers * rng.lognormal(0, 0.05, (2, rounds))
        estimate = estimate_speedup(baseline.tolist(), (times / speedup).tolist())
        wins += choose_winner([Row("off"), Row("ring", speedup=estimate)]) == "ring"
    assert least <= wins / 500 <= most


def test_interval_has_the_ranks_of_the_sign_test():
    # Of 20 fair coins, at most 4 show heads with probability 0.006, and 5 with 0.021.
    ratios = [float(i) for i in range(1, 21)]
    assert estimate_speedup(ratios, [1.0] * 20) == (10.5, 5, 16)
    assert estimate_speedup(ratios, [1.0] * MIN_ROUNDS) == (4, 1, 7)


@pytest.mark.parametrize(("flips", "accepted"), [(2, True), (100, False)])
def test_few_elements_of_an_adam_update_may_change_sign(flips, accepted):
    before = {(0,): np.ones(512, np.float32)}
    call = comparison.Call(before, {(): before[0,] + 1e-3})
    expected = comparison.calibrate(call, call, 2.0**-15)
    actual = {(): before[0,] + np.where(np.arange(512) < flips, -1e-3, 1e-3)}
    if accepted:
        assert comparison.compare(actual, expected, "output") is None
    else:
        with pytest.raises(RejectedError, match="the update of output is off"):
            comparison.compare(actual, expected, "output")


def test_unusable_file_is_ignored_with_a_warning(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path))
    assert store.load(TUNING.setup, ["ring"]) is None and not caplog.records
    assert store.save(TUNING) and store.load(TUNING.setup, ["ring"]) == TUNING
    path = store.locate(TUNING.setup)
    text = path.read_text()
    changes = [('"format": 1', '"format": 2'), ('"ring"', '"x"'), ('"a"', '"b"')]
    for bad in ["", text[:-9], "[]", "[" * 10**5, *(text.replace(*x) for x in changes)]:
        path.write_text(bad)
        caplog.clear()
        assert store.load(TUNING.setup, ["ring"]) is None
        assert f"ignoring the tuning result {path}" in caplog.text
    monkeypatch.setenv("JAXLAB_CACHE", str(path))  # a file, not a folder
    assert not store.save(TUNING) and "set JAXLAB_CACHE" in caplog.text
    assert store.load(TUNING.setup, ["ring"]) is None


WORDS = st.sampled_from(["", "ring", "name", "median"])
JSON = st.recursive(
    st.none() | st.integers() | st.floats() | WORDS,
    lambda x: st.lists(x, max_size=2) | st.dictionaries(WORDS, x),
    max_leaves=3,
)


@pytest.mark.slow
@settings(max_examples=60)
@given(st.integers(0, 99), JSON)
def test_any_changed_field_gives_a_usable_result_or_value_error(index, value):
    stored = json.loads(json.dumps(store.to_json(TUNING)))
    parents = [stored, *stored["rows"], stored["rows"][1]["speedup"]]
    fields = [(parent, name) for parent in parents for name in parent]
    parent, name = fields[index % len(fields)]
    parent[name] = value
    try:
        tuning = store.from_json(stored)
    except ValueError:
        return
    assert tuning.summarize().startswith("ring: ")


def test_setup_has_devices_versions_and_relevant_flags(monkeypatch):
    monkeypatch.setenv("XLA_FLAGS", "--xla_dump_to=a --xla_cpu_enable_fast_math")
    setup = store.describe_setup("a", jax.devices())
    assert setup["flags"] == "--xla_cpu_enable_fast_math"
    assert f"jax {jax.__version__}" in setup["versions"]
    assert store.locate(setup) != store.locate(
        store.describe_setup("a", jax.devices()[:4])
    )
