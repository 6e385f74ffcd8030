"""Tests the roster's requests to its agents, on a simulated clock."""

import math

import numpy as np
import pytest

from jaxlab.health.steer import Slot
from jaxlab.health.supervisor.membership import HOST_TIMEOUT_S, Roster
from jaxlab.health.supervisor.reporting.event_log import EventLog
from jaxlab.system.channel import Channel, Message

HELLO = dict(host="a", instance="1", slots=1, address="", probe=1, port=2, running=[])


class SlowAgent(Channel):
    """The connection to an agent that answers a request after `delay` seconds."""

    def __init__(self, delay):
        self.now, self.delay, self.reply = 0.0, delay, None
        self.inbox = [Message(b"a", "hello", HELLO)]

    def send(self, kind, body, to=b""):
        if kind == "tell":
            row = [0, [], ["OSError: full", [], [], True], [0, 0, 0]]
            self.reply = Message(b"a", "told", {"id": body["id"], "ranks": [row]})
        return True

    def receive(self, seconds, wake_fds=()):
        self.now += seconds
        if self.reply and self.now >= self.delay:
            self.inbox, self.reply = [self.reply], None
        messages, self.inbox = self.inbox, []
        return messages


@pytest.mark.parametrize(
    ("delay", "errors"),
    [(0.1, ["OSError: full"]), (3, ["OSError: full"]), (math.inf, [])],
)
def test_diagnostics_are_awaited_until_the_host_is_dead(delay, errors, tmp_path):
    agent = SlowAgent(delay)
    event_log = EventLog(tmp_path, None, print)
    roster = Roster(agent, event_log, clock=lambda: agent.now)
    roster.receive(0.0)
    roster.start(0, [Slot("a", 0)], ["true"])
    diagnostics = roster.collect_diagnostics(0.0)
    event_log.close()
    assert [d.log_tail.error for d in diagnostics.values()] == errors
    assert agent.now == pytest.approx(min(delay, HOST_TIMEOUT_S), abs=0.11)


def test_late_report_of_a_killed_generation_is_ignored(tmp_path):
    killed = dict(rank=0, generation=0, pid=7, code=-9, stopped=False, samples=[])
    killed |= dict(
        heartbeat=0.0, progress=0.0, enter_seq=0, exit_seq=0, phase=1, step=8
    )
    agent = SlowAgent(delay=0.0)
    event_log = EventLog(tmp_path, None, print)
    roster = Roster(agent, event_log, clock=lambda: agent.now)
    roster.receive(0.0)
    codes = []
    for generation in 0, 1:
        roster.start(generation, [Slot("a", 0)], ["true"])
        agent.inbox.append(Message(b"a", "report", {"workers": [killed]}))
        roster.receive(0.0)
        codes += roster.ranks.exit_codes()
    event_log.close()
    assert codes == [-9, None]


class ProbingAgents(Channel):
    """The connection to agents that measure the given delays to their peers."""

    def __init__(self, delays):
        self.now = 0.0
        self.delays = delays
        self.inbox = []

    def greet(self, hosts):
        self.inbox += [Message(x.encode(), "hello", HELLO | {"host": x}) for x in hosts]

    def send(self, kind, body, to=b""):
        if kind == "probe":
            reply = {"id": body["id"], "delay": self.delays[to.decode()]}
            self.inbox.append(Message(to, "probed", reply))
        return True

    def receive(self, seconds, wake_fds=()):
        self.now += seconds
        messages, self.inbox = self.inbox, []
        return messages


@pytest.mark.parametrize("live_hosts", ["bc", ""])
def test_a_lost_host_does_not_shift_the_ranks_of_a_probe(live_hosts, tmp_path):
    agents = ProbingAgents({"b": [None, 0.25], "c": [0.5, None]})
    event_log = EventLog(tmp_path, None, print)
    roster = Roster(agents, event_log, clock=lambda: agents.now)
    agents.greet("abc")
    roster.receive(0.0)
    roster.start(0, [Slot(host, 0) for host in "abc"], ["true"])
    agents.greet(live_hosts)
    roster.receive(2 * HOST_TIMEOUT_S)
    roster.check_liveness()
    delay = roster.probe_links()
    event_log.close()
    expected = np.full((3, 3), math.nan)
    if live_hosts:
        expected[1, 2] = 0.25
        expected[2, 1] = 0.5
    np.testing.assert_array_equal(delay, expected)
