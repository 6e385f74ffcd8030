"""Tests that deadlines end hung processes, and spare slow ones."""

import threading

import pytest

from jaxlab.rl import messages
from jaxlab.rl.config import RLRun
from jaxlab.rl.envs import observation_space
from jaxlab.rl.runtime.deadlines import Deadlines
from jaxlab.rl.training import trainer
from tests.support.waiting import wait_until

COMPILING = "loading or compiling"


def stay_silent(deadlines, activity, seconds):
    """Returns (time, has expired) of each lapse, up to the first expiry."""
    lapses = []
    for now in range(10, seconds + 1, 10):
        for lapse in deadlines.advance(10.0, {"w": activity}):
            lapses.append((now, lapse.has_expired))
            if lapse.has_expired:
                return lapses
    return lapses


@pytest.mark.parametrize("activity", ["running", COMPILING, "sampling"])
def test_frozen_process_expires(activity):
    deadlines = Deadlines(lambda name: False, 1)
    assert stay_silent(deadlines, activity, 600)[-1] == (80, True)


def test_brief_disconnection_is_forgiven():
    answers = iter([False] * 5)
    deadlines = Deadlines(lambda name: next(answers, True), 1)
    assert stay_silent(deadlines, COMPILING, 600) == [(70, False), (220, False)]


@pytest.mark.parametrize(
    "phases",
    [
        [("starting", 7200), (COMPILING, 86400), ("sampling", 7200)],
        [(COMPILING, 10), ("sampling", 100), ("sampling", 16 * 100)],  # a full batch
        [(COMPILING, 900), ("sampling", 0), ("sampling", 900)],  # it recompiles
        [(COMPILING, 10), (COMPILING, 3000)],  # only the first was cached
    ],
)
def test_slow_worker_never_expires(phases):
    deadlines = Deadlines(lambda name: True, 16)
    for activity, seconds in phases:
        lapses = stay_silent(deadlines, activity, seconds)
        assert not any(has_expired for _, has_expired in lapses)
        assert deadlines.record("w", activity) == bool(lapses)
    assert not stay_silent(deadlines, *phases[-1])  # that is now known to be normal


def test_connected_worker_that_hangs_expires_and_the_next_gets_longer():
    deadlines = Deadlines(lambda name: True, 16)
    deadlines.record("w", "sampling")
    assert stay_silent(deadlines, "sampling", 9000)[-1] == (310, True)
    assert stay_silent(deadlines, "sampling", 9000)[-1] == (610, True)


def test_trainer_sends_heartbeats_until_it_has_saved(tmp_path, monkeypatch):
    monkeypatch.setattr(messages, "HEARTBEAT_INTERVAL_S", 0.02)
    keys = messages.new_keys("127.0.0.1")
    space = observation_space(8, 8, 4, 4, 4)
    spec = trainer.TrainerSpec("learner", keys, RLRun(out=str(tmp_path)), space)
    stopping = threading.Event()
    saved = threading.Event()
    thread = threading.Thread(target=trainer._heartbeat, args=(spec, stopping, saved))

    def answer_with_stop():
        beats = channel.receive(0.05)
        for beat in beats:
            channel.send("stop", {}, beat.sender)
        return bool(beats) and stopping.is_set()

    with messages.listen(keys) as channel:
        thread.start()
        try:
            for _ in range(5):
                wait_until(answer_with_stop)
        finally:
            saved.set()
            thread.join()
