"""A save that a program completes alone is also completed under the supervisor."""

import itertools
import sys

import pytest

from tests.health.support.jobs import job as job
from tests.support import ROOT
from tests.support.cases import campaign

PROGRAM = ROOT / "tests/health/support/programs/slow_save.py"
ENDINGS = "signal", "exception", "peer"
KINDS = "monitored", "plain"
CASES = [
    *itertools.product(["resume"], ENDINGS, KINDS),
    *itertools.product(["orbax"], ENDINGS[:2], KINDS),  # its save needs all peers
    *itertools.product(["files"], ENDINGS, ["monitored"]),  # only a pause shows these
]
IN_CI = [
    ("resume", "signal", "plain"),
    ("resume", "peer", "plain"),
    ("orbax", "signal", "plain"),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    "case", [x if x in IN_CI else campaign(x) for x in CASES], ids=" ".join
)
def test_save_outlasts_the_grace_period(job, tmp_path, case):
    _, ending, _ = case
    command = [sys.executable, str(PROGRAM), *case]
    supervised = job(processes=2 if ending == "peer" else 1, command=command)
    supervised.wait((tmp_path / "saving").exists, "save")
    if ending == "signal":
        supervised.process.terminate()
    assert supervised.process.wait(120) == (130 if ending == "signal" else 0)
    assert (tmp_path / "checkpoints/1").exists(), supervised.events()
