"""Tests a supervised job in which one process has a flipped bit in its weights."""

import re
import sys

import pytest

from jaxlab import config
from jaxlab.training import trained
from tests.core.support.pair import PAIR_FILE, Pair
from tests.health.support.jobs import IGNORE_LOAD, TIMEOUT_S, job
from tests.support import ROOT, runs

__all__ = ["job"]  # a fixture


@pytest.mark.slow
def test_corrupt_rank_is_evicted_and_the_job_resumes(job, tmp_path):
    run = tmp_path / "run"
    config.save(runs.tiny(tmp_path, model=Pair()), tmp_path / "run.json")
    trainer = [sys.executable, str(ROOT / "tests/support/flipped.py")]
    args = f"""train run.json --code {PAIR_FILE} --batch-size 6 --steps 40
    --log-every 20 --evaluate.every 0 --evaluate.batches 1
    --checkpoint.every 20 --health.sdc-check-every 10""".split()
    fault = "1", "3", "25"  # rank 1 of 3, after step 25
    options = *IGNORE_LOAD.split(), "--sizes", "2", "3"
    supervised = job(*options, command=[*trainer, *fault, *args])
    assert supervised.process.wait(TIMEOUT_S) == 0
    (diagnosis,) = [e for e in supervised.events("diagnosis") if e["lines"]]
    assert (diagnosis["kind"], diagnosis["ranks"]) == ("corrupt", [1])
    assert "without local:1" in supervised.events("restart")[0]["text"]
    log = (supervised.health / "logs/g0-r0.log").read_text()
    assert re.search(
        r"corruption between steps 20 and 30 in process 1 on \S+, dev", log
    )
    assert "restored from step 20" in (supervised.health / "logs/g1-r0.log").read_text()
    assert trained.load_trained(run, PAIR_FILE).step == 40
