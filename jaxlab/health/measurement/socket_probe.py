"""Measures latency between hosts over TCP, without JAX; see `link_probe`."""

import contextlib
import hashlib
import hmac
import secrets
import socket
import struct
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import numpy as np

Address = tuple[str, int]  # host, port

_NONCE_BYTES = 32
_PROOF_BYTES = hashlib.sha256().digest_size
_HEADER = struct.Struct("<QI")  # payload size in bytes, number of payloads
_MAX_PAYLOAD_BYTES = 2**28  # largest payload that a listener accepts
_MAX_REPS = 1000  # most payloads that a listener accepts in one probe
_MAX_CLIENTS = 256  # concurrent connections that a listener serves
_CHUNK_BYTES = 2**16
_MAX_PARALLEL_CONNECTS = 64


class Listener:
    """A server that answers other agents' `tcp_probe` at `address` until closed."""

    def __init__(self, token: bytes, host: str = "127.0.0.1", port: int = 0) -> None:
        """Starts listening; other hosts cannot reach the default `host`.

        `token` is a secret of at least 16 bytes that all agents share. Port 0 picks a
        free port.

        Raises:
            ValueError: the token is too short.
            OSError: the address is in use, or does not belong to this host.
        """
        self._token = _check_token(token)
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._server = socket.create_server((host, port), family=family)
        self._server.settimeout(0.2)
        self.address: Address = self._server.getsockname()[:2]
        self._stop = threading.Event()
        self._capacity = threading.Semaphore(_MAX_CLIENTS)
        self._thread = threading.Thread(
            target=self._accept, name="jaxlab-probe-listener", daemon=True
        )
        self._thread.start()

    def close(self) -> None:
        """Stops listening."""
        self._stop.set()
        self._thread.join()
        self._server.close()

    def _accept(self) -> None:
        while not self._stop.is_set():
            try:
                sock, _ = self._server.accept()
            except OSError:  # accept timed out, or the client disconnected
                continue
            if not self._capacity.acquire(blocking=False):
                sock.close()
                continue
            threading.Thread(target=self._serve, args=(sock,), daemon=True).start()

    def _serve(self, sock: socket.socket) -> None:
        try:
            with sock, contextlib.suppress(OSError):
                _serve_client(sock, self._token)
        finally:
            self._capacity.release()


def tcp_probe(
    addresses: Sequence[Address | None],
    token: bytes,
    timeout: float = 2.0,
    *,
    nbytes: int = 262144,
    reps: int = 3,
) -> np.ndarray:
    """Measures the latency from this agent to its peers, independently of training.

    `addresses` are the peers' listeners by rank (None skips one, such as this rank),
    and `token` is their shared secret. Connects to up to 64 concurrently, so that
    unresponsive ones share one `timeout` in seconds. Then sends `reps` payloads of
    `nbytes` to one peer at a time, with a `timeout` per peer, and keeps the fastest.

    Returns:
        float64[n] delays in seconds, one row of the matrix: NaN for skipped ranks, inf
        if no listener with the token replied in time.

    Raises:
        ValueError: an argument is not positive or exceeds the listeners' limits, or the
            token is too short.
    """
    _check_token(token)
    if timeout <= 0 or not (0 < nbytes <= _MAX_PAYLOAD_BYTES and 0 < reps <= _MAX_REPS):
        raise ValueError(f"{timeout=}, {nbytes=} or {reps=} is out of range")
    delay = np.full(len(addresses), np.nan)
    peers = [(i, address) for i, address in enumerate(addresses) if address]
    with contextlib.ExitStack() as stack:
        threads = stack.enter_context(ThreadPoolExecutor(_MAX_PARALLEL_CONNECTS))
        attempts = [threads.submit(_connect, a, token, timeout) for _, a in peers]
        sockets = [attempt.result() for attempt in attempts]
        for sock in sockets:
            if sock is not None:
                stack.callback(sock.close)
        for (i, _), sock in zip(peers, sockets, strict=True):
            delay[i] = _time_payloads(sock, nbytes, reps, timeout) if sock else np.inf
    return delay


def _check_token(token: bytes) -> bytes:
    if len(token) < 16:
        raise ValueError(f"the token has {len(token)} bytes; it needs at least 16")
    return token


def _proof(token: bytes, role: bytes, *nonces: bytes) -> bytes:
    return hmac.digest(token, b"jaxlab-probe " + role + b"".join(nonces), "sha256")


def _recv_exactly(sock: socket.socket, count: int, deadline: float) -> bytes:
    parts = []
    while count:
        sock.settimeout(max(deadline - time.monotonic(), 1e-3))
        part = sock.recv(min(count, _CHUNK_BYTES))
        if not part:
            raise ConnectionError("closed by the peer")
        parts.append(part)
        count -= len(part)
    return b"".join(parts)


def _connect(address: Address, token: bytes, timeout: float) -> socket.socket | None:
    """Connects and authenticates mutually by HMAC; returns None on failure."""
    deadline = time.monotonic() + timeout
    try:
        sock = socket.create_connection(address, timeout=timeout)
    except OSError:
        return None
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        nonce = secrets.token_bytes(_NONCE_BYTES)
        peer_nonce = _recv_exactly(sock, _NONCE_BYTES, deadline)
        sock.sendall(nonce + _proof(token, b"agent", peer_nonce, nonce))
        proof = _recv_exactly(sock, _PROOF_BYTES, deadline)
        if hmac.compare_digest(proof, _proof(token, b"listener", nonce, peer_nonce)):
            return sock
    except OSError:
        pass
    sock.close()
    return None


def _time_payloads(
    sock: socket.socket, nbytes: int, reps: int, timeout: float
) -> float:
    """Returns the fastest round trip in seconds, or inf if there is no reply."""
    deadline = time.monotonic() + timeout
    payload = bytes(nbytes)
    fastest = np.inf
    try:
        sock.sendall(_HEADER.pack(nbytes, reps))
        for _ in range(reps):
            begin = time.perf_counter()
            sock.settimeout(max(deadline - time.monotonic(), 1e-3))
            sock.sendall(payload)
            _recv_exactly(sock, 4, deadline)
            fastest = min(fastest, time.perf_counter() - begin)
    except OSError:
        pass  # keep the replies that arrived in time
    return fastest


def _serve_client(sock: socket.socket, token: bytes, timeout: float = 120.0) -> None:
    deadline = time.monotonic() + timeout
    sock.settimeout(timeout)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    nonce = secrets.token_bytes(_NONCE_BYTES)
    sock.sendall(nonce)
    # An unauthenticated client gets only a few seconds.
    peer_nonce, proof = (
        _recv_exactly(sock, size, min(deadline, time.monotonic() + 5.0))
        for size in (_NONCE_BYTES, _PROOF_BYTES)
    )
    if not hmac.compare_digest(proof, _proof(token, b"agent", nonce, peer_nonce)):
        return
    sock.sendall(_proof(token, b"listener", peer_nonce, nonce))
    nbytes, reps = _HEADER.unpack(_recv_exactly(sock, _HEADER.size, deadline))
    if not 0 < nbytes <= _MAX_PAYLOAD_BYTES or reps > _MAX_REPS:
        return
    for _ in range(reps):
        for start in range(0, nbytes, _CHUNK_BYTES):  # discard the payload
            _recv_exactly(sock, min(nbytes - start, _CHUNK_BYTES), deadline)
        sock.sendall(b"done")
