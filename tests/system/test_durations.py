"""Tests the unit and the precision of a formatted duration."""

import pytest

from jaxlab.system.durations import format_seconds


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        (0.00312, "3.1 ms"),
        (0.0999, "0.1 s"),
        (90.0, "90 s"),
        (720.0, "12 min"),
        (12e3, "3.3 h"),
    ],
)
def test_format_seconds(seconds, expected):
    assert format_seconds(seconds) == expected
