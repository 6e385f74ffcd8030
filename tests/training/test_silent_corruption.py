"""Silent data corruption is never saved, and the faulty device is reported."""

from pathlib import Path

import numpy as np
import pytest

import jaxlab.train
from jaxlab import config
from jaxlab.errors import UserError
from jaxlab.health import Baseline, DetectConfig, JobStatus, Kind, Phase, detect_stall
from jaxlab.health.steer import Job, Situation, Slot, SteerConfig, choose_recovery
from jaxlab.training.loop import setup
from tests.support.flipped import flipping
from tests.support.runs import tiny
from tests.training.support.cells import Blocks


def saved_steps(run):
    return sorted(int(p.name) for p in (Path(run.out) / "checkpoints").glob("[0-9]*"))


@pytest.mark.slow
def test_a_flipped_bit_stops_the_run_before_it_is_saved(tmp_path, monkeypatch):
    run = tiny(tmp_path, loggers=("jsonl",))
    monkeypatch.setattr(setup, "ReplicaConsistencyCheck", flipping(3, 5))
    with pytest.raises(UserError, match=r"corruption between steps 2 and 3 .* 5: "):
        jaxlab.train.train(run)
    assert saved_steps(run) == [2]
    assert not any(Path(run.out).rglob("*.snapshot"))  # step 3 is evaluated


@pytest.mark.slow
def test_two_replicas_give_no_majority(tmp_path, monkeypatch):
    run = tiny(
        tmp_path,
        model=Blocks(),
        loggers=("jsonl",),
        mesh=config.MeshShape(data=2, fsdp=4),
        checkpoint=config.Checkpoint(every=0),
        evaluate=config.Evaluate(every=0),
        health=config.Health(sdc_check_every=2),
    )
    monkeypatch.setattr(setup, "ReplicaConsistencyCheck", flipping(3, 5))
    with pytest.raises(UserError, match=r"between steps 2 and 4 .* devices 1, 5: "):
        jaxlab.train.train(run)
    assert not saved_steps(run)


@pytest.mark.parametrize("wrong, kept", [([1], (0, 2)), ([0, 1, 2], (0, 1, 2))])
def test_supervisor_restarts_without_the_corrupt_rank(wrong, kept):
    """Without a majority it restarts on the same slots."""
    phase = np.full(3, Phase.OTHER)
    phase[wrong] = Phase.CORRUPT
    no, zero = np.zeros(3, bool), np.zeros(3, int)
    status = JobStatus(~no, no, np.zeros(3), np.zeros(3), zero, zero, phase, zero)
    diagnosis = detect_stall(status, 0.1, Baseline(DetectConfig()))
    assert (diagnosis.kind, diagnosis.ranks) == (Kind.CORRUPT, tuple(wrong))
    slots = tuple(Slot("host", i) for i in range(3))
    suspected, first = choose_recovery(Job(slots), diagnosis, Situation(0.0))
    _, second = choose_recovery(suspected, diagnosis, Situation(0.3))
    assert (first.kind, second.kind) == ("continue", "restart")
    assert second.members == tuple(slots[i] for i in kept)
    all_needed = SteerConfig(sizes=(3,))  # then the bit may have flipped by chance
    _, again = choose_recovery(suspected, diagnosis, Situation(0.3), all_needed)
    assert again.members == slots
