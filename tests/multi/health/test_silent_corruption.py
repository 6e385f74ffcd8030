"""Tests a supervised job in which one process has a flipped bit in its weights."""

import re
import sys

import pytest

from jaxlab.training import trained
from tests.health.support.jobs import IGNORE_LOAD, TIMEOUT_S, job
from tests.support import ROOT

__all__ = ["job"]  # a fixture


@pytest.mark.slow
def test_corrupt_rank_is_evicted_and_the_job_resumes(job, tmp_path):
    run = tmp_path / "run"
    trainer = [sys.executable, str(ROOT / "tests/support/flipped.py")]
    args = f"""train gpt_tiny --out {run} --batch-size 6 --seq-len 16 --steps 40
    --model.layers 1 --model.width 16 --model.heads 2 --model.mlp 32 --log-every 20
    --evaluate.every 0 --evaluate.batches 1 --sample.tokens 0
    --checkpoint.every 20 --health.sdc-check-every 10""".split()
    fault = "1", "3", "25"  # rank 1 of 3, after step 25
    supervised = job(*IGNORE_LOAD.split(), command=[*trainer, *fault, *args])
    assert supervised.process.wait(TIMEOUT_S) == 0
    (diagnosis,) = [e for e in supervised.events("diagnosis") if e["lines"]]
    assert (diagnosis["kind"], diagnosis["ranks"]) == ("corrupt", [1])
    assert "without local:1" in supervised.events("restart")[0]["text"]
    log = (supervised.health / "logs/g0-r0.log").read_text()
    assert re.search(
        r"corruption between steps 20 and 30 in process 1 on \S+, dev", log
    )
    assert "restored from step 20" in (supervised.health / "logs/g1-r0.log").read_text()
    assert trained.load_trained(run).step == 40
