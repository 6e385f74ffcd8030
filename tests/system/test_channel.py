"""Tests that the channel delivers messages from authenticated peers only."""

import json
import os
import socket
import threading

import pytest
import zmq

from jaxlab.errors import UserError
from jaxlab.system import channel
from tests.support.waiting import PATIENCE_S, wait_until


@pytest.fixture
def keys():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    return channel.generate_keys(f"tcp://127.0.0.1:{port}")


def receive_all(endpoint, seconds=PATIENCE_S):
    return [(m.kind, m.body) for m in endpoint.receive(seconds)]


def test_request_and_reply(keys):
    with channel.listen(keys) as master, channel.connect(keys) as agent:
        assert agent.send("hello", {"host": "a", "slots": 2})
        (message,) = master.receive(PATIENCE_S)
        assert (message.kind, message.body) == ("hello", {"host": "a", "slots": 2})
        assert master.send("start", {"ranks": [0, 1]}, message.sender)
        assert receive_all(agent) == [("start", {"ranks": [0, 1]})]
        assert not master.send("start", {}, b"nobody")


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x80\x04K\x01.",  # a pickle
        b"{}",
        b'{"kind": 1, "body": {}}',
        b'{"kind": "a", "body": []}',
        b"[" * 100_000,
        "é".encode("latin-1"),
    ],
)
def test_malformed_message_is_dropped_and_counted(keys, data):
    with channel.listen(keys) as master, channel.connect(keys) as agent:
        agent._socket.send(data)
        agent.send("after", {})
        assert wait_until(lambda: receive_all(master)) == [("after", {})]
        assert master.num_dropped == 1


@pytest.mark.slow
def test_oversized_message_is_not_delivered(keys):
    with channel.listen(keys) as master, channel.connect(keys) as agent:
        agent.send("large", {"text": "x" * channel.MAX_MESSAGE_BYTES})
        assert receive_all(master, 1.0) == []


@pytest.mark.parametrize("case", ["no key", "other key", "other master"])
def test_unauthenticated_peers_are_ignored(keys, case):
    stranger = channel.generate_keys(keys.address)
    with channel.listen(keys) as master:
        if case == "no key":
            context = zmq.Context()
            endpoint = context.socket(zmq.DEALER)
            endpoint.connect(keys.address)
            endpoint.send(json.dumps({"kind": "hello", "body": {}}).encode())
            assert receive_all(master, 1.0) == []
            context.destroy(linger=0)
            return
        if case == "other key":
            stranger = stranger._replace(master_public=keys.master_public)
        with channel.connect(stranger) as agent:
            agent.send("hello", {})
            assert receive_all(master, 1.0) == []


def test_key_file_round_trip_and_errors(keys, tmp_path):
    path = tmp_path / "agent.key"
    channel.write_keys(path, keys)
    assert path.stat().st_mode & 0o777 == 0o600
    assert channel.read_keys(path) == keys
    os.chmod(path, 0o644)
    with pytest.raises(UserError, match="chmod 600"):
        channel.read_keys(path)
    path.write_text("{")
    with pytest.raises(UserError, match="corrupt"):
        channel.read_keys(path)
    with pytest.raises(UserError, match="no key file"):
        channel.read_keys(tmp_path / "none")


def test_error_names_the_address_in_use(keys):
    with channel.listen(keys), pytest.raises(UserError, match=keys.address):
        with channel.listen(keys):
            pass


@pytest.mark.slow
def test_agent_reconnects_to_a_restarted_master(keys):
    with channel.connect(keys) as agent:
        for attempt in range(2):
            with channel.listen(keys) as master:
                agent.send("report", {"turn": attempt})
                assert ("report", {"turn": attempt}) in receive_all(master)


def test_close_does_not_wait_for_undelivered_messages(keys):
    def talk():
        with channel.open_multi_channel(keys) as multi:
            with channel.listen(keys) as inbox:
                multi.connect(keys.address, b"master")
                while not inbox.receive(0.1):
                    multi.send("hello", {}, b"master")
            for _ in range(100):
                multi.send("hello", {}, b"master")
            multi.disconnect(keys.address)

    thread = threading.Thread(target=talk, daemon=True)
    thread.start()
    thread.join(PATIENCE_S)
    assert not thread.is_alive()


@pytest.mark.parametrize(
    ("host", "resolved", "bound"),
    [
        ("alder", "127.0.1.1", "0.0.0.0"),
        ("alder", "192.0.2.7", "192.0.2.7"),
        ("localhost", "127.0.0.1", "127.0.0.1"),
        ("127.0.0.1", "127.0.0.1", "127.0.0.1"),
    ],
)
def test_only_a_host_name_on_loopback_takes_all_interfaces(
    host, resolved, bound, monkeypatch
):
    monkeypatch.setattr(channel, "gethostbyname", {host: resolved}.get)
    assert channel.find_bind_address(host) == bound


def test_master_is_connected_while_it_lives_even_if_it_never_reads(keys):
    with channel.connect_watched(keys, b"a") as agent:
        assert not agent.is_connected()
        with channel.listen(keys):
            wait_until(agent.is_connected)
        wait_until(lambda: not agent.is_connected())
