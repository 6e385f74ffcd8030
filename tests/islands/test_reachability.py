"""Tests that an island reports being cut off, on a simulated clock and on sockets."""

import logging
import shutil
import socket
import subprocess
import sys

import jax.numpy as jnp
import pytest

from jaxlab import islands
from jaxlab.islands.membership.leases import Lease
from jaxlab.islands.transport.reachability import Reachability
from tests.support.waiting import PATIENCE_S, wait_until


class Pair:
    """The islands a and b, whose packets are lost on the way to those in `closed`."""

    def __init__(self, **fields_of_b):
        self.now = 0.0
        self.closed = set()
        self.has_store = True
        self.warnings = {"a": [], "b": []}
        self.ends = {k: Reachability(x.append) for k, x in self.warnings.items()}
        a = Lease("a", "1", "tcp://10.0.0.1:5", "one", 2, "m", "k", 10.0)
        b = a._replace(name="b", address="tcp://10.0.0.2:6", host="two", **fields_of_b)
        for own, other in (a, b), (b, a):
            self.ends[own.name].start(own)
            self.ends[own.name].add_peer(other)

    def run(self, seconds):
        """Returns the new warnings of a; those of b stay in `warnings`."""
        for _ in range(seconds):
            self.now += 1
            for name, end in self.ends.items():
                if self.has_store:
                    end.record_store_read(expired=())
                self.deliver(name, end.tick(self.now))
        new = [*self.warnings["a"]]
        self.warnings["a"].clear()
        return new

    def deliver(self, sender, outbox):
        for name, packet in outbox:
            if name not in self.closed:
                self.deliver(name, self.ends[name].handle_packet(sender, packet))


def test_being_cut_off_is_reported():
    pair = Pair()
    a = pair.ends["a"]
    for _ in range(2):  # from the start, and after the link has worked
        pair.closed = {"b"}
        [warning] = pair.run(20)
        assert "a cannot reach island b" in warning and "--island.address" in warning
        assert "10.0.0.2:6" in warning and "10.0.0.1:5" not in warning
        assert "10.0.0.2:6" in pair.warnings["b"][-1]  # it receives nothing at all
        assert not pair.run(100) and not a.reached and not pair.ends["b"].reached
        pair.closed = set()
        assert pair.run(2) == ["island a reaches island b again"]
        assert not pair.run(100) and a.reached == {"b/1"}

    pair.has_store = False
    a.record_store_error("the disk is gone")
    [warning] = pair.run(100)
    assert "cannot reach the rendezvous store" in warning and "disk is gone" in warning
    pair.has_store = True
    assert pair.run(1) == ["island a reaches the rendezvous store again"]

    pair.closed = {"a", "b"}  # b crashes, and its lease expires
    assert not pair.run(14)
    a.record_store_read(expired=["b"])
    a.remove_peer("b")
    [warning] = pair.run(100)
    assert "has lost island b" in warning and "restart it" in warning


def test_pauses_and_short_outages_give_no_warning():
    pair = Pair()
    pair.run(2)
    pair.now += 3600
    pair.closed = {"a", "b"}
    pair.has_store = False
    assert not pair.run(6)
    pair.closed = set()
    pair.has_store = True
    assert not pair.run(100)


def test_warning_names_the_relay():
    pair = Pair(relayed=True)
    pair.closed = {"b"}
    [warning] = pair.run(12)
    assert warning.endswith("the relay at 10.0.0.2:6 runs and that both reach it")


@pytest.mark.slow
def test_gossip_is_logged_only_with_a_reached_peer(tmp_path, caplog):
    caplog.set_level(logging.INFO, "jaxlab")
    settings = {"steps": 10**6, "rendezvous": str(tmp_path)}
    params = jnp.zeros(2)
    b = islands.join(params, name="b", **settings)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"tcp://127.0.0.1:{silent.getsockname()[1]}"
        b._peers._lease = b._peers._lease._replace(address=address)
        wait_until(lambda: address in (tmp_path / "members/b").read_text())
        a = islands.join(params, name="a", **settings)
        steps = iter(a)

        def has_logged(text):
            next(steps)
            a.sync(params)
            return text in caplog.text

        try:
            wait_until(lambda: has_logged("a cannot reach island b"))
            assert "trains alone" in caplog.text and "gossips" not in caplog.text
            b.close()
            b = islands.join(params, name="b", **settings)
            wait_until(lambda: has_logged("a gossips with b"))
        finally:
            a.close()
            b.close()


@pytest.mark.slow
def test_outage_of_the_store_and_a_crash_are_reported(tmp_path, caplog):
    a = islands.connect_peers(str(tmp_path), "a", "model", term=1.0)
    program = (
        "import sys; from jaxlab.islands import connect_peers\n"
        "connect_peers(sys.argv[1], 'b', 'model', term=1.0); sys.stdin.read()"
    )
    command = [sys.executable, "-c", program, str(tmp_path)]
    try:
        with subprocess.Popen(command, stdin=subprocess.PIPE) as b:
            wait_until(a.list_reached)
            b.kill()
            b.wait(PATIENCE_S)
        wait_until(lambda: "a has lost island b" in caplog.text)
        shutil.move(tmp_path / "members", tmp_path / "away")
        wait_until(lambda: "members does not exist" in caplog.text)
        shutil.move(tmp_path / "away", tmp_path / "members")
        wait_until(lambda: "reaches the rendezvous store again" in caplog.text)
    finally:
        a.leave()
