"""Tests the limits on a file's lines, and that its division into blocks is unseen."""

import gzip
import json

import hypothesis.strategies as st
import numpy as np
import pytest
from hypothesis import given, settings

from jaxlab.errors import UserError
from jaxlab.health.offline.reading.formats import lines
from jaxlab.health.offline.reading.formats.json_logs import MAX_DEPTH
from jaxlab.health.offline.reading.sources import load_trace


@pytest.mark.slow
def test_long_line_is_rejected_before_its_end_is_read(tmp_path):
    content = b"step,step_seconds\n1,1\n" + b"1" * (2 * lines.MAX_LINE_BYTES)
    # The truncated end would be another error.
    (tmp_path / "x").write_bytes(gzip.compress(content, 1)[:-20])
    with pytest.raises(UserError, match="line 3 is longer than the limit of 16 MiB"):
        load_trace(tmp_path / "x")


@pytest.mark.parametrize(
    "text",
    [
        "[" * 100_000,
        '{"a":' * 100_000,
        '{"step": 1, "dt": 1}\n' * 3
        + '{"a": '
        + "[" * MAX_DEPTH
        + "]" * MAX_DEPTH
        + "}",
    ],
    ids=["arrays", "objects", "later line"],
)
def test_deep_json_is_rejected_as_such(tmp_path, text):
    (tmp_path / "x").write_text(text)
    with pytest.raises(UserError, match="deeper than the limit of 64 levels"):
        load_trace(tmp_path / "x")


def test_a_unit_in_a_legacy_encoding_is_not_taken_for_another(tmp_path):
    (tmp_path / "x").write_bytes("step,step time (µs)\n1,5\n2,5\n".encode("cp1252"))
    with pytest.raises(UserError, match="has no step times"):
        load_trace(tmp_path / "x")


def test_brackets_in_strings_and_in_a_row_are_no_nesting(report):
    record = {"dt": 2, "text": '\\"[' * 100, "pairs": [[1, 2]] * 100}
    summary, _ = report(json.dumps(record | {"step": i}) for i in range(3))
    assert summary["seconds"] == 6


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(
    st.lists(st.text("ab é€,", max_size=9), max_size=8),
    st.sampled_from(["\n", "\r\n", "\r"]),
    st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-32", "cp1252"]),
    st.integers(4, 20),
)
def test_lines_are_the_same_in_any_blocks(tmp_path_factory, texts, end, encoding, size):
    texts = ["head", *texts]
    path = tmp_path_factory.getbasetemp() / "lines.txt"
    path.write_bytes("".join(text + end for text in texts).encode(encoding))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(lines, "BLOCK_BYTES", size)
        blocks = list(lines.TextFile(path).read_blocks())
    if encoding == "cp1252":  # only its bytes that are no UTF-8 are lost
        texts = [text.encode(encoding).decode(errors="replace") for text in texts]
    assert [x[:-1] for block in blocks for x in block.text.to_pylist()] == texts
    assert [i for block in blocks for i in block.numbers] == [*range(1, len(texts) + 1)]


@pytest.mark.slow
@pytest.mark.seeds(0, 1)
@pytest.mark.parametrize(
    "header, forms",
    [
        ("step,step_seconds,text", ["{},{},a", "{}, {}", '{},"{}","a\nb"', "{},{},a,"]),
        ("step;step_seconds", ["{};{}", "{};{}e0"]),
        ("", ['{{"step": {}, "dt": {}}}', '{{"step": {}, "dt": "{}"}}\n{{"step": 1,']),
        ("", ["step {} dt {}s", "step {} dt {}s\nsaving", "step {} dt {}e3ms"]),
    ],
)
def test_fast_and_slow_parsers_agree(tmp_path, monkeypatch, seed, header, forms):
    monkeypatch.setattr(lines, "BLOCK_BYTES", 256)
    rng = np.random.default_rng(seed)
    seconds = rng.uniform(1, 2, 200).round(5)
    is_usual = rng.random(200) < 0.9
    rows = [
        (forms[0] if is_usual[i] else rng.choice(forms)).format(i, x)
        for i, x in enumerate(seconds)
    ]
    text = "\n".join([header, *rows])
    (tmp_path / "x").write_text(text.replace(".", ",") if ";" in header else text)
    times = load_trace(tmp_path / "x").times
    assert times.steps.tolist() == [*range(200)]
    np.testing.assert_allclose(times.seconds, seconds, rtol=1e-12)
