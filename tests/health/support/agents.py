"""Connects the real `Supervisor` to simulated hosts, by the agents' messages."""

import contextlib
import math

import numpy as np

from jaxlab.health.protocol import encode_delays
from jaxlab.health.steer import SteerConfig
from jaxlab.health.supervisor.context import Settings
from jaxlab.health.supervisor.membership import Roster
from jaxlab.health.supervisor.reporting.event_log import EventLog
from jaxlab.health.supervisor.supervisor import Supervisor
from jaxlab.system.channel import Channel, Message


class Agents(Channel):
    """Answers the supervisor as the agents of `job`'s hosts would."""

    def __init__(self, job):
        self.job = job
        self.inbox = []
        for host in job.hosts:
            hello = dict(instance="", slots=1, probe=1, port=2, running=[])
            self.reply(host, "hello", host=host, address=host, **hello)

    def reply(self, sender, kind, **body):
        self.inbox.append(Message(sender.encode(), kind, body))

    def send(self, kind, body, to=b""):
        job = self.job
        host = to.decode()
        if kind == "start":
            for worker in body["workers"]:
                job.members[host] = worker["rank"]
            job.generation = body["generation"]
            job.start()
        elif kind == "end":
            job.signal()
        elif kind == "kill":
            job.kill()
            self.reply(host, "killed", port=2)
        elif kind == "probe":
            delay = [p and 1e-3 + job.link_delay(host, p[0]) for p in body["peers"]]
            cells = encode_delays(np.array(delay, float))
            self.reply(host, "probed", id=body["id"], delay=cells)
        elif kind == "tell" and host in job.members:
            self.reply(host, "told", id=body["id"], **job.diagnose(host))
        elif kind == "test":
            self.reply(host, "tested", index=0, failure=job.test_slot(host))
        return True

    def receive(self, seconds, wake_fds=()):
        job = self.job
        if not self.inbox:
            entries = job.advance()
            for host in job.hosts:
                fields = {"generation": job.generation, "pid": 1}
                workers = []
                if host in entries:
                    workers = [entries[host] | fields | {"rank": job.members[host]}]
                self.reply(host, "report", workers=workers, facts=[])
        messages, self.inbox = self.inbox, []
        return messages


def supervise_by_messages(job, folder, timeout=math.inf):
    """Runs a job to its end, with its files in `folder`."""

    def clock():
        return job.now

    log = EventLog(folder, None, lambda _: None, clock, job.events.append)
    with contextlib.closing(log):
        settings = Settings(
            SteerConfig(sizes=job.sizes), timeout=timeout, folder=folder
        )
        roster = Roster(Agents(job), log, clock=clock)
        supervisor = Supervisor(["train"], roster, log, settings, clock=clock)
        supervisor.run(dict.fromkeys(job.hosts, 1))
