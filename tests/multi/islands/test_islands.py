"""Tests islands as processes that are killed, stopped and partitioned."""

import contextlib
import itertools
import json
import signal
import subprocess
import sys
import threading

import numpy as np
import pytest

from benchmarks.common.hosts import HEAD, full_mesh
from benchmarks.common.namespaces import address
from jaxlab.islands.peers import Message
from jaxlab.islands.transport.connect import connect_peers

PROGRAM = """
import json, signal, sys
import numpy as np
from jaxlab.islands.transport.connect import connect_peers
from jaxlab.islands.peers import Message

where, name, size, address, relay = sys.argv[1:]
island = connect_peers(where, name, "model", term=2.0, address=address, relay=relay)
island.share(lambda: name.encode() * 100)
left = []
signal.signal(signal.SIGTERM, lambda *_: left.append(island.leave()))
mine = np.full(int(size), ord(name), np.int32)
turn = 0
while not left:
    got = island.swap(Message(turn, 0, 1.0, (mine,)), 5.0)
    print(json.dumps(got and sorted({*got.arrays[0].tolist()})), flush=True)
    turn += 1
print(json.dumps("left"), flush=True)
"""


@contextlib.contextmanager
def islands(where, names, size=10, hosts=(), relay=""):
    """Starts islands that exchange until SIGTERM and print the values they receive.

    `hosts` gives each island's network namespace and address; by default, loopback.
    """
    processes = {}
    try:
        for name, (host, ip) in itertools.zip_longest(
            names, hosts, fillvalue=("", "127.0.0.1")
        ):
            inside = ["ip", "netns", "exec", host] if host else []
            command = [sys.executable, "-c", PROGRAM, where, name, size, ip, relay]
            processes[name] = subprocess.Popen(
                [*inside, *map(str, command)], stdout=subprocess.PIPE, text=True
            )
        yield processes
    finally:
        for process in processes.values():
            process.kill()
            process.communicate()


def next_received(process):
    """Returns the values that an island receives in its next successful exchange."""
    while (received := json.loads(process.stdout.readline())) is None:
        pass
    return received


@pytest.mark.slow
def test_five_concurrent_islands_all_find_partners(tmp_path):
    with islands(tmp_path, "abcde") as processes:
        for name, process in processes.items():
            (partner,) = next_received(process)
            assert chr(partner) in {*processes} - {name}
        for process in processes.values():
            process.send_signal(signal.SIGTERM)
        for process in processes.values():
            assert '"left"' in process.communicate(timeout=60)[0]
            assert process.returncode == 0
    assert not [*(tmp_path / "members").iterdir()]


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_crash_during_a_transfer_costs_at_most_one_round(tmp_path, number):
    island = connect_peers(str(tmp_path), "z", "model", term=2.0)
    size = 2**23
    message = Message(0, 0, 1.0, (np.zeros(size, np.int32),))
    interrupted = threading.Event()
    with islands(tmp_path, "a", size) as first:

        def interrupt_partner():
            """Signals the partner after pairing, before its chunks have arrived."""
            first["a"].send_signal(number)
            interrupted.set()
            return message

        while not interrupted.is_set():  # the partner may still be starting
            assert first["a"].poll() is None
            assert island.swap(message, 5.0, interrupt_partner) is None
        with islands(tmp_path, "b", size) as second:
            received = None
            while received is None:
                received = island.swap(message, 20.0)
            assert {*received.arrays[0][::99].tolist()} == {ord("b")}
            second["b"].send_signal(signal.SIGTERM)
            island.leave()


@pytest.mark.slow
def test_exchanges_resume_after_a_link_failure(links, tmp_path):
    """A round moves 4 MB each way at 50 Mbit/s, so most failures hit a transfer."""

    with full_mesh(2, 50.0) as network:
        hosts = [(name, address(i)) for i, name in enumerate(network.names)]
        with islands(tmp_path, "ab", 2**20, hosts) as processes:
            for _ in range(2):
                assert next_received(processes["a"]) == [ord("b")]
                assert next_received(processes["b"]) == [ord("a")]
                network.cut((0, 1))
                for process in processes.values():
                    while json.loads(process.stdout.readline()) is not None:
                        pass
                network.join((0, 1))


@pytest.mark.slow
def test_partitioned_hosts_exchange_through_a_relay(links, tmp_path):

    with full_mesh(2) as network:
        network.cut((0, 1))
        command = ["ip", "netns", "exec", network.head, sys.executable, "-m", "jaxlab"]
        command += ["islands", "relay", "--address", HEAD]
        command += ["--key", str(tmp_path / "islands.key")]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as relay:
            try:
                assert relay.stdout.readline().startswith(f"relay at {HEAD}:7377 ")
                hosts = [(name, "127.0.0.1") for name in network.names]
                with islands(tmp_path, "ab", 2**20, hosts, HEAD) as processes:
                    assert next_received(processes["a"]) == [ord("b")]
                    assert next_received(processes["b"]) == [ord("a")]
            finally:
                relay.kill()
