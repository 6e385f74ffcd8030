"""A number is read whole or rejected, and text is read in any common encoding."""

import math
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab.system import parsing

MARKS = [(",", "."), (".", ","), (" ", ","), ("\u202f", ","), ("’", "."), ("_", ".")]


@pytest.mark.slow
@settings(max_examples=200)
@given(
    value=st.floats(-1e12, 1e12),
    digits=st.integers(0, 6),
    marks=st.sampled_from([*MARKS, ("", "."), ("", ",")]),
    minus=st.sampled_from("-−"),
)
def test_number_is_read_in_every_locale(value, digits, marks, minus):
    thousands, decimal = marks
    table = str.maketrans({",": thousands, ".": decimal, "-": minus})
    text = f"{value:,.{digits}f}".translate(table)
    expected = float(f"{value:.{digits}f}")
    assert parsing.parse_number(text, decimal) == expected
    assert parsing.find_decimal_mark([text]) in ("", decimal)
    if re.fullmatch(r"\D?[1-9]\d{0,2},\d{3}", text):  # its comma has two readings
        with pytest.raises(ValueError, match="decimals or thousands"):
            parsing.parse_number(text)
    elif thousands != "." or parsing.find_decimal_mark([text]):
        assert parsing.parse_number(text) == expected


@pytest.mark.slow
@settings(max_examples=500)
@given(text=st.text("0159.,_' -", max_size=10))
def test_no_digit_is_ever_dropped(text):
    try:
        value = parsing.parse_number(text)
    except ValueError:
        return
    written = "".join(filter(str.isdigit, text)).strip("0")
    assert f"{abs(value):.12e}".partition("e")[0].replace(".", "").strip("0") == written


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("1,23,456.5", 123456.5),
        ("1,5E−3", 0.0015),
        ("１２．５", 12.5),
        ("-inf", -math.inf),
        ("tensor([[0.3]], device='cuda:0', grad_fn=<Mean>)", 0.3),
        ("tf.Tensor(0.3, shape=(), dtype=float32)", 0.3),
    ],
)
def test_number_is_read(text, value):
    assert parsing.parse_number(text) == value


@pytest.mark.parametrize(
    "text",
    [
        *(
            "",
            "1.2.3",
            "1,2,3",
            "12,34.5",
            "1,234,5",
            "1,234e5",
            "10²",
            "0x1F",
            "(0.3)",
        ),
        *("5m", "7B", "1e", "1:23", "3/2", "0.3/0.4", "1/0", "exp(0.3)", "[1, 2]"),
        *("array([1 2])", "tensor(1, 2)", "[1 234]", "1,234k", "1 2"),
    ],
)
def test_what_is_not_one_number_is_rejected(text):
    with pytest.raises(ValueError, match="^its? "):
        parsing.parse_number(text)


@pytest.mark.parametrize(
    "encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32"]
)
def test_text_is_decoded(encoding):
    assert parsing.decode_text("é 1’0\r\nb\rc".encode(encoding)) == "é 1’0\nb\nc"


def test_stray_byte_spoils_no_other_character():
    body = b"\xe9 " + "−1".encode()
    assert parsing.decode_text(body) == "\ufffd −1"
    with pytest.raises(UnicodeDecodeError):
        parsing.decode_text(body, "strict")
