"""A save that a program completes alone is also completed under the supervisor."""

import itertools
import sys
import time

import pytest

from jaxlab import storage
from tests.health.support.jobs import job as job
from tests.support import ROOT
from tests.support.cases import campaign
from tests.support.faulty_proxy import FaultyProxy
from tests.support.s3_server import bucket as bucket
from tests.support.s3_server import loopback_environment
from tests.support.s3_server import s3_server as s3_server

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


class SlowBucket(FaultyProxy):
    """Takes its time to answer the first upload of step 1."""

    def __init__(self, upstream, marker):
        super().__init__(upstream)
        self.marker = marker

    def choose_fault(self, method, path):
        if method == "PUT" and "/1/" in path and not self.marker.exists():
            self.marker.touch()
            time.sleep(5)


@pytest.mark.slow
@pytest.mark.parametrize(
    "case", [campaign(x) for x in CASES if x[0] == "resume"], ids=" ".join
)
def test_save_to_a_slow_bucket_does_too(
    job, tmp_path, bucket, s3_server, monkeypatch, case
):
    """CI runs `test_save_outlasts_the_grace_period`."""
    _, ending, _ = case
    upstream = s3_server.environment["AWS_ENDPOINT_URL"]
    with SlowBucket(upstream, tmp_path / "saving") as proxy:
        for name, value in loopback_environment(proxy.endpoint).items():
            monkeypatch.setenv(name, value)
        command = [sys.executable, str(PROGRAM), *case, bucket]
        supervised = job(processes=2 if ending == "peer" else 1, command=command)
        supervised.wait(proxy.marker.exists, "save")
        if ending == "signal":
            supervised.process.terminate()
        assert supervised.process.wait(120) == (130 if ending == "signal" else 0)
        manifest = storage.as_path(bucket) / "1/manifest.json"
        assert manifest.exists(), supervised.events()
