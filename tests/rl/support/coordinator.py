"""A stand-in for the coordinator of environment hosts."""

import numpy as np

from jaxlab.rl.data_manager.trajectory import decode
from tests.support.waiting import wait_until


class FakeCoordinator:
    """Answers every request, and records "done" and "died" messages in `received`."""

    def __init__(self, channel, requests):
        self.channel, self.requests, self.received = channel, requests, []
        self.store = True

    def run(self, until):
        def check_or_serve():
            if until(self.received):
                return True
            for message in self.channel.receive(0.05):
                self.handle(message)
            return False

        wait_until(check_or_serve, explain=lambda: self.received, interval=0)

    def handle(self, m):
        if m.kind == "free" and self.requests:
            self.channel.send("run", self.requests.pop(0), m.sender)
        elif m.kind == "act":
            self.channel.send("acted", self.answer(m.body), m.sender)
        elif m.kind in ("done", "died"):
            self.received.append((m.kind, m.body))
            if m.kind == "done" and self.store:
                traj = decode(m.body["blob"])
                self.channel.send("stored", {"rollout": traj.id}, m.sender)

    def answer(self, body):
        return {
            "rollout": body["rollout"],
            "t": body["t"],
            "tokens": np.array([1, -1], np.int32),
            "logp": np.array([-0.5, 0], np.float32),
            "entropy": np.array([0.5, 0], np.float32),
            "version": 3,
            "worker": 1,
            "action": {"kind": 0},
        }


def rollout_request(rollout, task, cap=5):
    return {
        "rollout": rollout,
        "group": 1,
        "task": task,
        "seed": 9,
        "cap": cap,
        "probe": False,
        "least": 0,
    }
