"""Measures a job's devices and links. All processes call these functions together."""

import contextlib
import ipaddress
import math
import secrets
import socket
import time

import jax
import jax.numpy as jnp
import numpy as np

from jaxlab.health.doctor.report import DeviceRate
from jaxlab.health.measurement import link_probe
from jaxlab.health.measurement.on_demand import make_process_mesh
from jaxlab.health.measurement.socket_probe import Address, Listener, tcp_probe
from jaxlab.system.coordination import all_gather, get_coordinator_host

MATMUL_SECONDS = 1.0
CONNECT_TIMEOUT_S = 5.0
PEERS_AT_ONCE = 64
"""Connections that a process has open at a time."""


def gather_hosts() -> list[str]:
    """Returns each rank's host name."""
    return all_gather("doctor/hosts", socket.gethostname())


def measure_devices() -> list[DeviceRate]:
    """Returns the rate of each device's fastest matmul; local ones take turns."""
    devices = jax.local_devices()
    on_cpu = jax.default_backend() == "cpu"
    size, dtype = (384, jnp.float32) if on_cpu else (8192, jnp.bfloat16)
    # Random values, since an accelerator draws less power on constant ones.
    x = np.random.default_rng(0).standard_normal((size, size), np.float32).astype(dtype)
    square = jax.jit(lambda x: x @ x)
    inputs = [jax.device_put(x, device) for device in devices]
    jax.block_until_ready([square(x) for x in inputs])  # compiles
    fastest = [math.inf] * len(devices)
    end = time.monotonic() + MATMUL_SECONDS
    repeats = 0
    while repeats < 5 or time.monotonic() < end:
        repeats += 1
        for i, x in enumerate(inputs):
            begin = time.perf_counter()
            square(x).block_until_ready()
            fastest[i] = min(fastest[i], time.perf_counter() - begin)
    rank = jax.process_index()
    flops = 2 * size**3
    own = [
        DeviceRate(rank, i, device.device_kind, flops / fastest[i])
        for i, device in enumerate(devices)
    ]
    return [
        DeviceRate(*entry)
        for entries in all_gather("doctor/rates", own)
        for entry in entries
    ]


def find_dead_links() -> np.ndarray:
    """Returns bool[n, n]: the rank of the row cannot send to that of the column.

    It connects all pairs over TCP, since a collective would hang on a dead link.
    """
    n = jax.process_count()
    rank = jax.process_index()
    dead = np.zeros((n, n), bool)
    if n == 1:
        return dead
    coordinator = get_coordinator_host()
    own = _find_source_address(coordinator)
    addresses, tokens = zip(
        *all_gather("doctor/ip", [own, secrets.token_hex(16)]), strict=True
    )
    token = tokens[0].encode()
    # The coordinator's host may know itself by a loopback address. The other hosts then
    # reach its processes as they reach the coordinator.
    loopback = [ipaddress.ip_address(address).is_loopback for address in addresses]
    if loopback[rank] and not all(loopback):
        own = "::" if ":" in addresses[loopback.index(False)] else "0.0.0.0"
    with contextlib.closing(Listener(token, own)) as listener:
        ports = all_gather("doctor/ports", listener.address[1])
        peers = [
            (coordinator if loopback[i] and not loopback[rank] else addresses[i], port)
            for i, port in enumerate(ports)
        ]
        # Each rank starts with its successor, so that no listener gets all at once.
        pending = [(rank + k) % n for k in range(1, n)]
        for _ in range(2):  # a busy host may miss one attempt
            pending = _find_unreachable(pending, peers, token)
        for source, destinations in enumerate(all_gather("doctor/dead", pending)):
            dead[source, destinations] = True
    return dead


def _find_source_address(host: str) -> str:
    """Returns this host's address on its route to `host`; sends nothing."""
    candidates = socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM)
    family, kind, _, _, address = min(candidates, key=lambda x: x[0] != socket.AF_INET)
    with socket.socket(family, kind) as sock:
        sock.connect(address)
        return sock.getsockname()[0]


def _find_unreachable(
    ranks: list[int], peers: list[Address], token: bytes
) -> list[int]:
    unreachable = []
    for start in range(0, len(ranks), PEERS_AT_ONCE):
        chunk = ranks[start : start + PEERS_AT_ONCE]
        # More than a jumbo frame, so that a wrong MTU shows.
        delay = tcp_probe(
            [peers[i] for i in chunk], token, CONNECT_TIMEOUT_S, nbytes=2**14, reps=1
        )
        unreachable += [chunk[i] for i in np.flatnonzero(np.isinf(delay))]
    return unreachable


def measure_links(nbytes: int, group: int) -> np.ndarray:
    """Returns the delays between ranks, by `ppermute_probe` on `sampled_schedule`."""
    n = jax.process_count()
    if n == 1:
        return np.full((1, 1), np.nan)
    mesh = make_process_mesh()
    rounds = link_probe.sampled_schedule(n, group)
    return link_probe.ppermute_probe(mesh, nbytes, rounds=rounds)
