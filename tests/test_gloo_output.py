"""Tests of several processes see their programs' output without Gloo's."""

import itertools

from tests.support.runs import without_gloo_lines

PIECES = (
    *("[Gloo] Rank ", "0", " is connected to ", "1", " peer ranks. "),
    *("Expected number of connected peer ranks is : ", "1", "\n"),
)


def test_message_that_another_thread_interrupts_leaves_nothing():
    for first, second in itertools.product(range(len(PIECES) + 1), repeat=2):
        starts = *PIECES[:first], *PIECES[:second]
        ends = *PIECES[first:], *PIECES[second:]
        output = "".join(["1\n", *starts, *ends, "\n2\n"])
        assert without_gloo_lines(output) == ["1", "2"], output
