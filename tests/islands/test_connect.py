"""Tests exchanges between islands over loopback, and leases and their status table."""

import contextlib
import itertools
import json
import os
import queue
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from jaxlab import cli
from jaxlab.errors import UserError
from jaxlab.islands.membership import leases, status
from jaxlab.islands.membership.rendezvous import open_store
from jaxlab.islands.transport import messages, relay
from jaxlab.islands.transport.connect import (
    connect_peers,
    load_group_keys,
)
from jaxlab.system import channel
from tests.support.redis_server import server
from tests.support.waiting import PATIENCE_S, wait_until

TERM = 2.0


@pytest.fixture
def join(tmp_path):
    """Yields a function that connects an island; all leave at teardown."""
    joined = []

    def connect_island(name, fingerprint="model", where=tmp_path / "group", **options):
        island = connect_peers(str(where), name, fingerprint, term=TERM, **options)
        joined.append(island)
        return island

    yield connect_island
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda island: island.leave(), joined))


def run_concurrently(*calls):
    """Runs the calls concurrently and returns their results."""
    with ThreadPoolExecutor(len(calls)) as pool:
        return [each.result() for each in [pool.submit(call) for call in calls]]


@pytest.mark.slow
def test_tickets_are_unique(join):
    islands = [join(name) for name in "abc"]
    assert sorted(run_concurrently(*(island.ticket for island in islands))) == [0, 1, 2]
    islands[2].leave()
    assert islands[0].ticket(kept=0) == 0 and join("c").ticket() == 3


def test_incompatible_islands_are_rejected_with_the_reason(join, tmp_path, monkeypatch):
    join("a")
    for name, fingerprint, error_text in [
        ("a", "model", "island a is already running"),
        ("b", "other", r"island a has a different configuration \(model; here other\)"),
        ("b/c", "model", "invalid island name"),
    ]:
        with pytest.raises(UserError, match=error_text):
            join(name, fingerprint)
    with pytest.raises(UserError, match="island a on .* has another key"):
        join("b", key=str(tmp_path / "new.key"))
    with monkeypatch.context() as patch:
        patch.setattr(leases, "PROTOCOL_VERSION", 7)
        with pytest.raises(UserError, match="version 3, but this one uses 7"):
            join("b")
    monkeypatch.setattr(socket, "gethostname", lambda: "elsewhere")
    with pytest.raises(UserError, match="island b is reachable only from elsewhere"):
        join("b")


@pytest.mark.slow
def test_peer_of_an_earlier_release_is_rejected(join, tmp_path, monkeypatch, caplog):
    """It is found when this island joins, or later if both join at the same moment."""
    b = join("b")
    with monkeypatch.context() as patch:
        patch.setattr(leases, "PROTOCOL_VERSION", 2)
        patch.setattr(leases, "discover_members", lambda store: {})
        join("a")
    text = "island a uses protocol version 2, but this one uses 3: install the same"
    wait_until(lambda: text in caplog.text)
    assert not b.list_live()
    b.leave()
    with pytest.raises(UserError, match=text):
        join("c")


def test_invalid_stores_and_addresses_are_rejected(join, tmp_path):
    (tmp_path / "file").touch()
    key = str(tmp_path / "key")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        mine = f"127.0.0.1:{taken.getsockname()[1]}"
        for error_text, options in {
            "not http://": {"where": f"http://{mine}", "key": key},
            "cannot use the directory": {"where": tmp_path / "file" / "a", "key": key},
            "cannot write the key": {"where": tmp_path / "file" / "a"},
            "need a key file": {"where": f"redis://{mine}"},
            "invalid Redis address: Port": {"where": "redis://:x@:y", "key": key},
            "cannot listen at": {"address": mine},
            "invalid address '127.0.0.1:x'": {"address": "127.0.0.1:x"},
            "invalid address '127.0.0.1:65536'": {"relay": "127.0.0.1:65536"},
        }.items():
            with pytest.raises(UserError, match=error_text):
                join("a", **options)


def check_exchange(a, b):
    """Checks that two islands receive each other's message of several chunks."""
    wait_until(
        lambda: b.id in a.list_live().values() and a.id in b.list_live().values()
    )
    sent = {x.id: os.urandom(3 * messages.CHUNK_BYTES + 1) for x in (a, b)}
    for sender, receiver in (a, b), (b, a):
        sender.streams.send(receiver.id, sent[sender.id])
    for sender, receiver in (a, b), (b, a):
        received = wait_until(receiver.streams.take_messages)
        assert received == [(sender.id, sent[sender.id])]


@contextlib.contextmanager
def running_relay(where, address="127.0.0.1:0"):
    """Runs a relay for the group at `where` and yields its address."""
    keys = load_group_keys(str(where))._replace(address=f"tcp://{address}")
    bound, stop = queue.SimpleQueue(), threading.Event()
    with ThreadPoolExecutor() as pool:
        running = pool.submit(relay.run_relay, keys, bound.put, stop.is_set)
        try:
            yield bound.get(timeout=PATIENCE_S).removeprefix("tcp://")
        finally:
            stop.set()
            running.result()


@pytest.mark.slow
def test_relayed_and_direct_islands_exchange(join, tmp_path):
    with running_relay(tmp_path / "group") as address:
        a, b, c = join("a", relay=address), join("b", relay=address), join("c")
        for pair in (a, b), (b, c), (c, a):
            check_exchange(*pair)
        b.leave()  # a must remain reachable at the same address
        wait_until(lambda: len(c._peers) == 1)
        check_exchange(a, c)
    with running_relay(tmp_path / "group", address):  # restarted
        check_exchange(a, c)


def test_relay_of_another_group_is_rejected(join, tmp_path, monkeypatch):
    monkeypatch.setattr(relay, "ECHO_TIMEOUT_S", 0.5)
    with running_relay(tmp_path / "other") as address:
        with pytest.raises(UserError, match=f"no relay answers at {address}: start"):
            join("a", relay=address)
    assert not open_store(str(tmp_path / "group")).read()


def lease_of(island, name, address):
    return island._lease._replace(name=name, life=name * 4, address=address)


@pytest.mark.slow
def test_unresponsive_peer_is_skipped(join, tmp_path):
    """The peer renews its lease and accepts connections, but never replies."""
    a, store = join("a"), open_store(str(tmp_path / "group"))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"tcp://127.0.0.1:{silent.getsockname()[1]}"
        lease = lease_of(a, "z", address)
        left = threading.Event()

        def renew():
            for beat in itertools.count():
                store.write("z", leases.encode_lease(lease._replace(beat=beat)))
                if left.wait(TERM / 5):
                    return

        with ThreadPoolExecutor() as pool:
            pool.submit(renew)
            try:
                silent_id = wait_until(a.list_live)["z"]
                a.streams.send(silent_id, bytes(10**6))
                b = join("b")
                check_exchange(a, b)
                assert a.list_reached() == {b.id}
            finally:
                left.set()
    wait_until(lambda: "z" not in a.list_live())  # its lease has expired


def test_malformed_and_oversized_packets_are_ignored(join, tmp_path):
    a, b = join("a"), join("b")
    keys = load_group_keys(str(tmp_path / "group"))
    raw = channel.Codec(lambda value: value["body"]["data"], json.loads, 2**30)
    incarnation = b._lease.life
    pack = messages.CODEC.dumps
    with channel.open_multi_channel(keys, raw) as raw_client:
        raw_client.connect(a._lease.address, b"a")
        for data in [
            b"",
            b"\x80\x04K\x01.",
            pack({"kind": "Ack", "body": {"by": incarnation, "is": ["0"]}}),
            pack({"kind": "Ack", "body": {"by": incarnation, "is": [0, 1]}}),
            pack({"kind": "Ack", "body": {"by": incarnation, "is": [-5]}}),
            pack({"kind": "Bye", "body": {"by": "nobody", "is": []}}),
            pack({"kind": "Chunk", "body": {"by": incarnation, "is": [1, 0, b"x"]}}),
            pack({"kind": "Exit", "body": {"by": incarnation, "is": []}}),
            b"\xc1" * (messages.CODEC.max_bytes + 1),
        ]:
            assert raw_client.send("", {"data": data}, b"a")
        check_exchange(a, b)


@pytest.mark.slow
@pytest.mark.requires("redis", "redis-server")
def test_group_survives_a_redis_restart(join, tmp_path):
    with server() as redis:
        options = {"where": f"{redis.address}#one", "key": str(tmp_path / "key")}
        a, b = join("a", **options), join("b", **options)
        join("a", where=f"{redis.address}#other", key=str(tmp_path / "other"))
        assert [a.ticket(), b.ticket()] == [0, 1]
        wait_until(a.list_live)  # it has seen the other
        redis.stop()
        with pytest.raises(UserError, match=f"127.0.0.1:{redis.port} failed") as error:
            join("c", **options)
        assert "secret" not in str(error.value)
        check_exchange(a, b)
        redis.start()
        wait_until(lambda: len(open_store(options["where"]).read()) == 2)
        c = join("c", **options)
        assert len(c._peers) == 2 and c.ticket() == 2
        a.leave()
        assert {*open_store(options["where"]).read()} == {"b", "c"}
        b.leave()
        c.leave()


def test_status_command_lists_live_islands(join, tmp_path, capsys):
    join("a")
    cli.run_command(["islands", "status", str(tmp_path / "group")])
    head, row = capsys.readouterr().out.splitlines()
    assert head.startswith("island  state") and row.startswith("a       alive")
    for argv, error_text in {
        ("status", "none"): "no island is registered at none: wait until one has",
        ("relay", "--key", ""): "--key is empty",
        ("a",): "usage",
    }.items():
        with pytest.raises(UserError, match=error_text):
            cli.run_command(["islands", *argv])


def test_lease_liveness_depends_on_renewals_not_clocks():
    lease = leases.Lease("a", "1", "", "one", 1, "m", "k", term=10.0)

    def observe(observed, elapsed, own="", **others):
        entries = {name: leases.encode_lease(each) for name, each in others.items()}
        observed = leases.update_observed(observed, entries, elapsed, own)
        return observed, {name for name, each in observed.items() if each.is_alive}

    observed, alive = observe(None, 0.0, a=lease)
    assert not alive  # the lease may be stale
    observed, alive = observe(observed, 2.0, a=lease._replace(beat=1))
    assert alive == {"a"}
    b = lease._replace(name="b")
    observed, alive = observe(
        observed, 9.0, a=lease._replace(beat=1), b=b, garbled=lease
    )
    assert alive == {"a", "b"}
    assert observe(observed, 2.0, a=lease._replace(beat=1), b=b)[1] == {"b"}
    assert observe(observed, 0.5)[1] == {"a", "b"}  # the server has lost its data
    observed, alive = observe(observed, 0.5, "b", b=b)
    assert observe(observed, 0.5, "b", b=b)[1] == {"b"}  # a has left
    assert leases.find_stale(observe(observed, 2000.0)[0]) == ["a", "b"]
    for data in (b"", b"[]", b"{}", b'{"name": 3}', leases.encode_lease(lease)[:-9]):
        assert leases.decode_lease(data) is None


def test_status_table_format():
    lease = leases.Lease("a", "1", "tcp://10.0.0.1:5", "one", 1, "m", "k", 10.0)
    ahead = lease._replace(name="b", sent=1_234_567)
    reports = {"b": {"step": 12, "interval": 2.5, "overhead": 0.04}}
    observed = {
        "b": leases.ObservedLease(ahead, 1.0),
        "a": leases.ObservedLease(lease, 30.0),
    }
    _, one, other = [
        line.split() for line in status.format_status(observed, reports).splitlines()
    ]
    assert " ".join(one) == (
        "a silent for 30 s or more - - - 0 B 0 B 10.0.0.1:5 on one"
    )
    assert " ".join(other) == (
        "b alive 12 2.5 steps 4.0% 1.23 MB 0 B 10.0.0.1:5 on one"
    )
    relayed = leases.ObservedLease(lease._replace(relayed=True), 1.0)
    assert status.format_status({"a": relayed}, {}).endswith("one via 10.0.0.1:5")
