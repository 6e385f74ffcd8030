"""Tests that time in which an observer did not run is no evidence."""

import contextlib
import math

import pytest

from jaxlab.health.steer import Slot
from jaxlab.health.supervisor.clock import AwakeClock
from jaxlab.health.supervisor.membership import Roster
from jaxlab.health.supervisor.reporting.event_log import EventLog
from jaxlab.system.channel import Channel, Message

HELLO = dict(host="a", instance="1", slots=1, address="", probe=1, port=2, running=[])


class SuspendedHost(Channel):
    """The connection to an agent and a rank that resume at given times."""

    def __init__(self):
        self.now = self.agent_resumes = self.rank_resumes = 0.0

    def send(self, kind, body, to=b""):
        return True

    def receive(self, seconds, wake_fds=()):
        self.now += seconds
        if self.now < self.agent_resumes:
            return []
        rank = dict(rank=0, generation=0, pid=7, code=None)
        report = {"workers": [rank | {"stopped": self.now < self.rank_resumes}]}
        return [Message(b"a", "hello", HELLO), Message(b"a", "report", report)]


def test_age_of_a_phase_omits_a_suspension():
    clock = AwakeClock(iter([0.0, 1.0, 101.0, 102.0, 102.0, 102.0]).__next__)
    assert [clock(), clock(), clock()] == [1.0, 1.0, 2.0]
    assert clock.measure_age(0.5) == 1.5
    assert clock.measure_age(100.0) == 1.0  # the rank has resumed first


@pytest.mark.parametrize(
    ("agent_delay", "rank_delay", "lost"),
    [(20, 0, ()), (0, 20, ()), (math.inf, 0, (0,))],
)
def test_hosts_may_resume_after_the_supervisor(agent_delay, rank_delay, lost, tmp_path):
    host = SuspendedHost()
    with contextlib.closing(EventLog(tmp_path, None, print)) as event_log:
        roster = Roster(host, event_log, clock=AwakeClock(lambda: host.now))
        roster.receive(0.0)
        roster.start(0, [Slot("a", 0)], ["true"])
        host.now = 3600.0
        host.agent_resumes = host.now + agent_delay
        host.rank_resumes = host.now + rank_delay
        for _ in range(10):
            roster.receive(1.0)
            assert roster.check_liveness() == lost
            assert not roster.ranks.build_status(0.0).stopped.any()
