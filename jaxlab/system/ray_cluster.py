"""Connects to an existing Ray cluster, or starts a local one."""

import os
import signal
import socket
import threading
from typing import Any

from jaxlab.system.package import PACKAGE


def join(ray: Any, address: str | None, cpus: int, **options: Any) -> bool:
    """Connects to a Ray cluster; returns whether it started one, of `cpus` CPUs.

    `address` is HOST:PORT, or ray://HOST:PORT from outside the cluster. "auto" uses
    RAY_ADDRESS (set in submitted jobs) or the cluster on this machine; "local" starts a
    new one; None tries "auto", then starts a new one. A new cluster shuts down with
    this process. `options` are passed to `ray.init`. The caller's handler of SIGTERM
    stays in place.

    Raises:
        OSError, RuntimeError, ValueError: the cluster is unreachable.
    """
    handler = signal.getsignal(signal.SIGTERM)
    try:
        return _init(ray, address, cpus, options)
    finally:
        # `ray.init` installs one that exits at once, before anything is saved.
        if callable(handler) and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, handler)


def _init(ray: Any, address: str | None, cpus: int, options: dict[str, Any]) -> bool:
    new_cluster = {"num_cpus": cpus, "include_dashboard": False}
    runtime: dict[str, Any] = {}
    if "RAY_JOB_CONFIG_JSON_ENV_VAR" not in os.environ:  # a Ray job has its own env
        paths = [str(PACKAGE.parent), os.environ.get("PYTHONPATH", "")]
        variables = {"PYTHONPATH": os.pathsep.join(filter(None, paths))}
        runtime = {"runtime_env": {"env_vars": variables}}
    if address in (None, "auto"):
        address = os.environ.get("RAY_ADDRESS") or address
    if address is None:
        try:
            ray.init(**new_cluster, **options)
            return True
        except ValueError:  # `ray start` left a cluster, whose size cannot be set
            ray.init(**runtime, **options)
            return False
    if address == "local":
        ray.init(address, **new_cluster, **runtime, **options)
        return True
    _check_reachable(address)
    try:
        try:
            ray.init(address, **runtime, **options)
        except ConnectionAbortedError:  # a busy head node may drop the first attempt
            ray.init(address, **runtime, **options)
    except ConnectionError as error:
        if "AuthenticationError" not in str(error.__cause__):
            raise
        text = "it requires a token; set RAY_AUTH_MODE=token to send yours"
        raise ConnectionError(text) from error
    return False


def _check_reachable(address: str) -> None:
    """Raises OSError if nothing listens there; Ray would retry for ten minutes."""
    host, _, port = address.rpartition("://")[2].rpartition(":")
    if host and port.isdecimal():
        socket.create_connection((host, int(port)), timeout=10).close()
