"""Tests the limits on a file's lines, and that its spelling changes no result."""

import csv
import gzip
import io
import json

import hypothesis.strategies as st
import pytest
from hypothesis import given, settings

from jaxlab.errors import UserError
from jaxlab.health.offline.reading.formats import lines
from jaxlab.health.offline.reading.sources import load_trace


@pytest.mark.slow
def test_long_line_is_rejected_before_its_end_is_read(tmp_path):
    content = b"step,step_seconds\n1,1\n" + b"1" * (2 * lines.MAX_LINE_BYTES)
    # The truncated end would be another error.
    (tmp_path / "x").write_bytes(gzip.compress(content, 1)[:-20])
    with pytest.raises(UserError, match="line 3 is longer than the limit of 16 MiB"):
        load_trace(tmp_path / "x")


@pytest.mark.parametrize("before", ["", '{"step": 1, "dt": 1}\n' * 3], ids=[0, 3])
@pytest.mark.parametrize("opening", ["[", '{"a":'])
def test_deep_json_is_rejected_as_such(tmp_path, before, opening):
    (tmp_path / "x").write_text(before + opening * 100_000)
    with pytest.raises(UserError, match="nests JSON too deeply"):
        load_trace(tmp_path / "x")


def test_a_unit_in_a_legacy_encoding_is_not_taken_for_another(tmp_path):
    (tmp_path / "x").write_bytes("step,step time (µs)\n1,5\n2,5\n".encode("cp1252"))
    with pytest.raises(UserError, match="has no step times"):
        load_trace(tmp_path / "x")


def test_unclosed_quotation_mark_hides_no_rows(report):
    with pytest.raises(UserError, match="no valid CSV"):
        report(["step,step_seconds,note", "1,2,a", '2,2,"b', "3,2,c"])


@st.composite
def draw_table(draw, rows):
    """Returns the lines of a table in any dialect."""
    delimiter = draw(st.sampled_from(",;\t|"))
    decimal = draw(st.sampled_from(".,"))
    spell = draw(st.sampled_from([str, str.upper, lambda x: x.replace("_", " ")]))
    note = st.sampled_from(["", "a", "a,b;c", 'say "a"', "two\nlines", "é"])
    order = draw(st.permutations(range(3)))
    quoting = draw(st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]))
    text = io.StringIO()
    writer = csv.writer(text, delimiter=delimiter, quoting=quoting, lineterminator="\n")
    header = [spell(x) for x in ("step", "step_time", "note")]
    writer.writerows(draw(st.sampled_from([[], [["Step time"], []], [["# run 1"]]])))
    writer.writerow(header[i] for i in order)
    for step, ms in rows:
        cells = step, f"{ms / 1e3:.4f}".replace(".", decimal), draw(note)
        writer.writerow(cells[i] for i in order)
        writer.writerows(draw(st.sampled_from([[], [], [[]], [["", "", ""]]])))
    return text.getvalue()


@st.composite
def draw_json(draw, rows):
    """Returns JSON Lines or a document, with numbers or with strings."""
    convert = draw(st.sampled_from([float, str, "{} s".format]))
    records = [{"step": x, "perf": {"step_time": convert(ms / 1e3)}} for x, ms in rows]
    if draw(st.booleans()):
        return json.dumps(records, indent=draw(st.sampled_from([None, 1])))
    return draw(st.sampled_from(["\n", "\n\n"])).join(map(json.dumps, records))


@st.composite
def draw_log(draw, rows):
    """Returns nanoGPT's lines among other output."""
    prefix = draw(st.sampled_from(["", "[rank0]:", " 0: ", "\x1b[32m", "INFO "]))
    other = st.sampled_from(["", "\n", "saving\n", "Map:  5%|# | 1/9 [00:01<00:09]\r"])
    lines = [f"{prefix}iter {step}: loss 2.0, time {ms}.00ms\n" for step, ms in rows]
    return "".join(draw(other) + line for line in lines)


@settings(max_examples=150, deadline=None)
@given(st.data(), st.lists(st.integers(1, 10**5), min_size=2, max_size=6))
def test_any_spelling_gives_the_written_times(tmp_path_factory, data, times_ms):
    rows = list(enumerate(times_ms, 1))
    text = data.draw(draw_table(rows) | draw_json(rows) | draw_log(rows))
    text = text.replace("\n", data.draw(st.sampled_from(["\n", "\r\n", "\r"])))
    encodings = st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-32", "cp1252"])
    content = text.encode(data.draw(encodings))
    path = tmp_path_factory.getbasetemp() / "spelled"
    path.write_bytes(gzip.compress(content) if data.draw(st.booleans()) else content)
    times = load_trace(path).times
    assert times.steps.tolist() == [step for step, _ in rows]
    assert (1e3 * times.seconds).tolist() == pytest.approx(times_ms)
