"""Tests islands as processes that are killed, stopped and partitioned."""

import contextlib
import itertools
import json
import signal
import subprocess
import sys

import pytest

from benchmarks.common.hosts import HEAD, full_mesh
from benchmarks.common.namespaces import address
from jaxlab.islands.transport.connect import connect_peers
from tests.support.waiting import wait_until

PROGRAM = """
import json, signal, sys, time
from jaxlab.islands import connect_peers

where, name, size, address, relay, mbit = sys.argv[1:]
options = {"address": address, "relay": relay, "max_mbit": float(mbit)}
stopped = []
signal.signal(signal.SIGTERM, lambda *_: stopped.append(True))
island = connect_peers(where, name, "model", term=2.0, **options)
mine = name.encode() * int(size)
greeted = reached = frozenset()
while not stopped:
    before, reached = reached, island.list_reached()
    if before and not reached:
        print(json.dumps(None), flush=True)
    for peer in reached - greeted:
        island.streams.send(peer, mine)
    greeted |= reached
    for peer, data in island.streams.take_messages():
        assert len(data) == len(mine)
        print(json.dumps(sorted(set(data))), flush=True)
        island.streams.send(peer, mine)
    time.sleep(0.1)
island.leave()
print(json.dumps("left"), flush=True)
"""


@contextlib.contextmanager
def islands(where, names, size=10, hosts=(), relay="", mbit=0):
    """Starts islands that exchange until SIGTERM and print the values they receive.

    An island prints `null` when it has lost contact with its last peer.
    `hosts` gives each island's network namespace and address; by default, loopback.
    """
    processes = {}
    try:
        for name, (host, ip) in itertools.zip_longest(
            names, hosts, fillvalue=("", "127.0.0.1")
        ):
            inside = ["ip", "netns", "exec", host] if host else []
            command = [
                sys.executable,
                "-c",
                PROGRAM,
                where,
                name,
                size,
                ip,
                relay,
                mbit,
            ]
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
def test_crash_during_a_transfer_delivers_nothing_of_it(tmp_path, number):
    island = connect_peers(str(tmp_path), "z", "model", term=2.0)
    size = 2**23
    try:
        with islands(tmp_path, "a", size, mbit=0.1) as first:  # would take 12 minutes
            peer = wait_until(island.list_live, running=[first["a"]])["a"]
            wait_until(lambda: island.streams.count_bytes(peer)[1])
            first["a"].send_signal(number)
            with islands(tmp_path, "b", size):
                [(_, data)] = wait_until(island.streams.take_messages)
                assert data == b"b" * size
                wait_until(lambda: "a" not in island.list_live())
    finally:
        island.leave()


@pytest.mark.slow
def test_exchanges_resume_after_a_link_failure(links, tmp_path):
    """An exchange moves 4 MB each way at 50 Mbit/s, so most failures hit a transfer."""

    with full_mesh(2, 50.0) as network:
        hosts = [(name, address(i)) for i, name in enumerate(network.names)]
        with islands(tmp_path, "ab", 2**22, hosts) as processes:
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
                with islands(tmp_path, "ab", 2**22, hosts, HEAD) as processes:
                    assert next_received(processes["a"]) == [ord("b")]
                    assert next_received(processes["b"]) == [ord("a")]
            finally:
                relay.kill()
