"""The supervisor's released classes work under their released names."""

import contextlib

import pytest

from benchmarks.health.support.simulated import Cluster, Fault, Program
from jaxlab.health.closer_looks import CloserLooks
from jaxlab.health.debugger import Debuggers
from jaxlab.health.ends import Ends
from jaxlab.health.from_outside import Onlooker
from jaxlab.health.hardware.events import HardwareEvent
from jaxlab.health.heard import Heard, Word
from jaxlab.health.inquiry import Inquiry
from jaxlab.health.journal import Journal
from jaxlab.health.roster import Roster
from jaxlab.health.steer import Job, Slot, SteerConfig
from jaxlab.health.stopping import Stopping
from jaxlab.health.types import Diagnosis, Kind
from tests.health.support.agents import Agents

JOB = Job((Slot("a", 0), Slot("b", 0)))


@pytest.fixture
def start(tmp_path):
    """Returns a function that runs a simulated job without a supervisor."""
    with contextlib.ExitStack() as stack:

        def run(*faults):
            job = Cluster(Program(ranks=2, startup=1.0), faults)
            journal = Journal(tmp_path, None, print, on_event=job.events.append)
            stack.callback(journal.close)
            roster = Roster(Agents(job), journal, clock=lambda: job.now)
            roster.receive(0.0)
            roster.start(0, JOB.members, ["train"])
            roster.until(lambda: False, 5.0)
            return job, roster, journal

        yield run


def test_crash_is_located_and_explained(start, tmp_path):
    job, roster, _ = start(Fault("crash", 3, host="b"))
    alive = Ends(roster, lambda: job.now).alive(roster.board().alive, job.now)
    assert alive.tolist() == [True, False]
    found = Inquiry(roster, tmp_path).crash(Diagnosis(Kind.CRASH, (1,)), JOB)
    assert "rank 1 is dead on b" in found.diagnosis.evidence


def test_stacks_are_written_for_a_hang_and_on_request(start, tmp_path):
    job, roster, _ = start(Fault("hang", 3))
    inquiry = Inquiry(roster, tmp_path)
    hang = Diagnosis(Kind.NONCOMM_HANG, (0,))
    found = inquiry.explain(hang, JOB, roster.board(), job.now, 2)
    assert "train.py:7" in found.diagnosis.evidence
    (tmp_path / "stacks/wanted").touch()
    inquiry.answer(JOB, roster.board(), job.now, 2)
    for name in "g0-step2.txt", "now.txt":
        assert "train.py:7" in (tmp_path / "stacks" / name).read_text()


def test_profile_is_requested_and_its_reply_read(start, monkeypatch):
    job, roster, journal = start()
    requests = []
    monkeypatch.setattr(roster, "request_profile", lambda *x: requests.append(x))
    looks = CloserLooks(roster, journal, lambda: job.now)
    looks.ask("profile", job.now, pace=0.5)
    assert looks.awaited
    roster.answers.append({"id": requests[0][0], "busy": True})
    assert looks.answered(5, 0.5) is None and not looks.awaited
    assert looks.rest > job.now and job.select("blind")


def test_job_is_stopped(start):
    job, roster, journal = start()
    stopping = Stopping(roster, journal, 20.0)
    stopping.want("SIGTERM")
    assert not stopping.turn(job.now, 5).ended
    roster.until(lambda: False, 2.0)
    assert stopping.turn(job.now, 5).ended and not job.members


def test_debugger_and_hardware_are_remembered(start):
    job, roster, journal = start()
    debuggers = Debuggers(journal)
    debuggers.left_out(roster.board(), {1: {"traced": True}}, job.now)
    assert debuggers.there(job.now) and not debuggers.there(job.now + 2)

    heard = Heard(journal)
    words = [Word("b", "", 1, HardwareEvent("xid 79", "GPU lost", "broken"))]
    heard.take(words, JOB, 5, job.now)
    assert not words and heard.broken(job.now, SteerConfig()) == {Slot("b", 0)}
    crash = heard.explained(Diagnosis(Kind.CRASH, (1,)), JOB, {}, job.now)
    assert "GPU lost" in crash.evidence and len(job.select("debugger", "hardware")) == 2


def test_starved_rank_of_a_program_without_a_monitor_is_named(start):
    def diagnose(host):
        share = 0.1 if host == "a" else 1.0
        stats = share * job.now, (1 - share) * job.now, 0
        return {"ranks": [(job.members[host], [], ("", [], [], False), stats)]}

    job, roster, _ = start()
    job.diagnose = diagnose
    onlooker = Onlooker(roster, 900.0)
    states = {rank: {"code": None} for rank in range(2)}
    for _ in range(2):
        roster.until(lambda: False, 20.0)
        roster.ranks = roster.ranks._replace(states=states)  # as without a monitor
        diagnosis = onlooker.look(job.now)
    assert diagnosis.ranks == (0,)
