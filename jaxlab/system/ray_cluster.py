"""Connects to an existing Ray cluster, or starts a local one."""

import contextlib
import os
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from typing import Any

from jaxlab.system.package import PACKAGE

_MULTI_HOST_VARIABLE = "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"
"""With 0, Ray listens only on loopback; despite the name, also on Linux."""


def join(ray: Any, address: str | None, cpus: int, **options: Any) -> bool:
    """Connects to a Ray cluster; returns whether it started one, of `cpus` CPUs.

    `address` is HOST:PORT, or ray://HOST:PORT from outside the cluster. "auto" uses
    RAY_ADDRESS (set in submitted jobs) or the cluster on this machine; "local" starts a
    new one; None tries "auto", then starts a new one. A new cluster listens only on
    loopback, and shuts down with this process. `options` are passed to `ray.init`. The
    caller's handler of SIGTERM stays in place.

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
            with _bind_to_loopback():
                ray.init(**new_cluster, **options)
            return True
        except ValueError:  # `ray start` left a cluster, whose size cannot be set
            ray.init(**runtime, **options)
            return False
    if address == "local":
        with _bind_to_loopback():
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


@contextlib.contextmanager
def _bind_to_loopback() -> Iterator[None]:
    """Makes a cluster that starts in the block listen only on loopback.

    Ray replaces a `_node_ip_address` of 127.0.0.1 by the host's address, unless it is
    limited to one host. Its processes inherit the variable, and this one has already
    read it into a constant.
    """
    constants = sys.modules.get("ray._private.ray_constants")
    settings = {} if constants is None else vars(constants)
    was_enabled = settings.get("ENABLE_RAY_CLUSTER")
    previous = os.environ.get(_MULTI_HOST_VARIABLE)
    settings["ENABLE_RAY_CLUSTER"] = False
    os.environ[_MULTI_HOST_VARIABLE] = "0"
    try:
        yield
    finally:
        settings["ENABLE_RAY_CLUSTER"] = was_enabled
        del os.environ[_MULTI_HOST_VARIABLE]
        if previous is not None:
            os.environ[_MULTI_HOST_VARIABLE] = previous


def _check_reachable(address: str) -> None:
    """Raises OSError if nothing listens there; Ray would retry for ten minutes."""
    host, _, port = address.rpartition("://")[2].rpartition(":")
    if host and port.isdecimal():
        socket.create_connection((host, int(port)), timeout=10).close()
