"""Tests of the store under server restarts, full disks and stalled trainers."""

import contextlib
import importlib.util
import select
import socket
import threading

import pytest

from jaxlab.errors import UserError
from jaxlab.rl.config import RLRun
from jaxlab.rl.data_manager.database import Database
from jaxlab.rl.data_manager.schema import GroupDecision
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.runtime.store_writer import StoreWriter
from tests.rl.support.store import Clock, add, add_done, counts, lease
from tests.support import postgres

pytestmark = pytest.mark.slow  # independent of the JAX version


@pytest.fixture(scope="module")
def server():
    if postgres.find_binaries() is None:
        pytest.skip("no PostgreSQL server (apt-get install postgresql)")
    if importlib.util.find_spec("psycopg") is None:
        pytest.skip("psycopg not installed (extra `cluster`)")
    with postgres.server() as address:
        yield address


@pytest.fixture(params=["sqlite", "postgres"])
def address(request):
    return None if request.param == "sqlite" else request.getfixturevalue("server")


def end_connections(store):
    """Terminates all other connections, as a server shutdown does."""
    with store.database.transaction() as txn:
        txn.query(
            "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity"
            " WHERE pid <> pg_backend_pid() AND backend_type = 'client backend'"
        )


# --------------------------------------------------------------- server outages


def test_store_waits_for_server_restart(server, tmp_path, caplog):
    with Store(tmp_path, server) as store:
        add_done(store)
        postgres.stop(server)
        restart = threading.Timer(4.0, postgres.start, [server])
        restart.start()
        leased = lease(store)
        restart.join()
        assert len(leased.groups[0]) == 2 and counts(store) == {"LEASED": 1}
    assert caplog.text.count("retrying for") == 1


def test_long_outage_raises_one_line_error(server, tmp_path):
    with Store(tmp_path, server) as store:
        store.database.retry_timeout = 0.5
        postgres.stop(server)
        try:
            with pytest.raises(UserError, match="same command to resume") as caught:
                store.queued()
        finally:
            postgres.start(server)
        assert "\n" not in str(caught.value)
        assert store.queued() == []


def test_lost_transaction_is_retried(server, tmp_path):
    with Store(tmp_path, server) as store, Store(tmp_path, server) as other:
        add_done(store)
        calls = []

        def choose(group, task, rewards, pool):
            calls.append(group)
            if len(calls) == 1:
                end_connections(other)
            return GroupDecision(True)

        assert len(lease(store, choose=choose).groups) == 1
        assert calls == [1, 1]
        assert store.database.query("SELECT COUNT(*) FROM lease") == [(1,)]
        with pytest.raises(UserError), store.database.transaction() as txn:
            txn.execute(
                "DELETE FROM lease"
            )  # a bare transaction block cannot be retried
            end_connections(other)
        assert counts(store) == {"LEASED": 1}


@contextlib.contextmanager
def drop_at_commit(address, delivered):
    """Proxies a server and drops the connection at the first COMMIT once `armed`.

    Args:
        address: the server's address.
        delivered: whether that COMMIT reaches the server; the reply is always lost.
    """
    armed, path = threading.Event(), postgres.folder_of(address) / ".s.PGSQL.5432"

    def relay(client):
        with (
            contextlib.suppress(ConnectionError),
            client,
            socket.socket(socket.AF_UNIX) as server,
        ):
            server.connect(str(path))
            while True:
                for source in select.select([client, server], [], [])[0]:
                    data = source.recv(1 << 16)
                    if not data:
                        return
                    if source is client and b"COMMIT\0" in data and armed.is_set():
                        armed.clear()
                        if delivered:
                            server.sendall(data)
                            server.recv(1 << 16)
                        return
                    (server if source is client else client).sendall(data)

    def accept():
        with contextlib.suppress(OSError):
            while True:
                client, _ = listener.accept()
                threading.Thread(target=relay, args=(client,), daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        port = listener.getsockname()[1]
        yield f"postgresql://test@127.0.0.1:{port}/postgres", armed
        listener.shutdown(socket.SHUT_RDWR)


@pytest.mark.parametrize("reaches", [True, False])
def test_unconfirmed_commit_is_applied_once(server, tmp_path, reaches):
    with drop_at_commit(server, reaches) as (address, armed):
        with Store(tmp_path, address) as store:
            armed.set()
            requests = add(store)
            assert not armed.is_set()
            assert store.queued() == requests and counts(store) == {"OPEN": 1}


def test_store_writer_survives_dropped_connections(server, tmp_path):
    writer = StoreWriter(RLRun(out=str(tmp_path), store=server))
    writer.thread.start()
    assert writer.outbox.get(timeout=60)[0] == "tickets"
    with Store(tmp_path, server) as other:
        for number in range(3):
            writer.inbox.put(("note", ("event", {"number": number})))
            end_connections(other)
        writer.inbox.put(("stop", None))
        writer.thread.join(60)
        assert writer.failure is None and not writer.thread.is_alive()
        rows = other.database.query("SELECT body FROM event ORDER BY id")
        assert rows == [(f'{{"number": {number}}}',) for number in range(3)]


# ------------------------------------------------------------------ a full disk


def test_full_disk_is_reported_and_rolled_back(tmp_path):
    with Store(tmp_path) as store:
        [(pages,)] = store.database.query("PRAGMA page_count")
        store.database.query(f"PRAGMA max_page_count = {pages + 2}")
        with pytest.raises(UserError, match="store.db: .* full; free some space"):
            with store.database.transaction():
                for _ in range(100):
                    store.log_event("x", text="y" * 3000)
        assert store.database.query("SELECT COUNT(*) FROM event") == [(0,)]
        store.database.query("PRAGMA max_page_count = 100000")
        store.log_event("x", text="y" * 3000)


def test_full_server_disk_is_reported(server, tmp_path):
    with Store(tmp_path, server) as store:
        with pytest.raises(UserError, match="free some space"):
            with store.database.transaction() as txn:
                txn.execute("DO $$ BEGIN RAISE SQLSTATE '53100'; END $$")
        assert store.queued() == []


# ----------------------------------------------------------------- lease expiry


def test_stalled_trainer_never_gets_trained_groups_again(address, tmp_path):
    clock = Clock()
    with Store(tmp_path, address, clock) as store:
        add_done(store)
        store.publish(1, 1, "weights/1", "00", lease(store).id)
        clock.now += 61
        assert lease(store, version=1) is None  # the same trainer's next lease
        assert store.expire() == 0 and lease(store, consumer="b") is None
        assert store.acknowledge(2, "a") == 1 and counts(store) == {"USED": 1}


@pytest.mark.parametrize("end", ["expire", "release", "acknowledge"])
def test_lease_ends_atomically_despite_concurrent_renewal(
    server, tmp_path, monkeypatch, end
):
    """Renews the lease between any two statements, as READ COMMITTED allows."""
    clock = Clock()
    with (
        Store(tmp_path, server, clock) as store,
        Store(tmp_path, server, clock) as heartbeat_store,
    ):
        add_done(store)
        leased = lease(store)
        if end == "acknowledge":
            store.publish(1, 1, "weights/1", "00", leased.id)
        clock.now += 61

        def renewed(method):
            def call(self, *arguments):
                result = method(self, *arguments)
                if store.database is self:
                    heartbeat_store.renew("a")
                return result

            return call

        with monkeypatch.context() as patch:
            for name in ("execute", "query", "execute_many"):
                patch.setattr(Database, name, renewed(getattr(Database, name)))
            calls = {
                "expire": store.expire,
                "release": lambda: store.release("a"),
                "acknowledge": lambda: store.acknowledge(2, "a"),
            }
            assert calls[end]() == 1
        state = store.database.query("SELECT state FROM lease")
        if end == "acknowledge":
            assert counts(store) == {"USED": 1} and state == [("USED",)]
        else:
            assert counts(store) == {"READY": 1} and state == [("RELEASED",)]
            with pytest.raises(KeyError, match="expired"):
                store.publish(1, 1, "weights/1", "00", leased.id)
