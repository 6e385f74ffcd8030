"""Parses the addresses of islands and relays into ZeroMQ's `tcp://IP:PORT`.

An address is HOST or HOST:PORT, with an IPv6 host in brackets if a port follows. Where
a port is forwarded, as on a cloud host or into a container, HOST:PORT:LOCAL_PORT has
the meaning of Docker's `--publish`: peers connect to HOST:PORT, and their connections
arrive at LOCAL_PORT, on any interface.
"""

import errno
import ipaddress
import re
import socket
from typing import NamedTuple

from jaxlab.errors import ConfigError

_ADDRESS = re.compile(r"(\[[^][]+\]|[^][:]*)((?::[0-9]{1,5})*)")


class Endpoints(NamedTuple):
    """The two sides of a listening socket."""

    bound: str
    """The address to listen on; with port 0, the system chooses a port."""
    forwarded: str = ""
    """The endpoint that peers connect to, if that is not the bound one."""


def resolve_endpoint(address: str, default_port: int = 0) -> str:
    """Resolves HOST[:PORT] to `tcp://IP:PORT` (0: any), or raises `ConfigError`."""
    host, ports = _split_address(address, "HOST or HOST:PORT", max_ports=1)
    return _format_endpoint(_resolve_host(host), ports[0] if ports else default_port)


def resolve_listener(address: str, default_port: int = 0) -> Endpoints:
    """Resolves HOST[:PORT[:LOCAL_PORT]] of this host, or raises `ConfigError`."""
    forms = "HOST, HOST:PORT or HOST:PORT:LOCAL_PORT"
    host, ports = _split_address(address, forms, max_ports=2)
    ip = _resolve_host(host)
    if len(ports) < 2:
        port = ports[0] if ports else default_port
        _check_local(ip, address)
        return Endpoints(_format_endpoint(ip, port))
    if 0 in ports:
        raise ConfigError(f"invalid address {address!r}: a forwarded port cannot be 0")
    any_interface = "::" if ":" in ip else "0.0.0.0"
    bound = _format_endpoint(any_interface, ports[1])
    return Endpoints(bound, _format_endpoint(ip, ports[0]))


def is_loopback(endpoint: str) -> bool:
    """Returns whether a connection to an endpoint stays on the host that makes it."""
    return endpoint.startswith(
        ("tcp://127.", "tcp://0.0.0.0:", "tcp://[::1]:", "tcp://[::]:")
    )


def _split_address(address: str, forms: str, max_ports: int) -> tuple[str, list[int]]:
    """Returns the host, without brackets, and the ports."""
    if "@" in address or "?" in address:  # not quoted, as it may hold a password
        raise ConfigError(
            "an island's or a relay's address has a login or a query: use HOST or "
            "HOST:PORT, since the group's key file authenticates"
        )
    if _is_ipv6(address):
        return address, []
    if match := _ADDRESS.fullmatch(address):
        ports = [int(port) for port in match[2].split(":")[1:]]
        if len(ports) <= max_ports and all(port < 2**16 for port in ports):
            return match[1].strip("[]"), ports
    raise ConfigError(
        f"invalid address {address!r}: use {forms}, with an IPv6 host in brackets"
    )


def _is_ipv6(host: str) -> bool:
    try:
        ipaddress.IPv6Address(host)
    except ValueError:
        return False
    return True


def _resolve_host(host: str) -> str:
    """Returns a host's IP address; the IPv4 one if it has both."""
    if _is_ipv6(host):
        ip = ipaddress.IPv6Address(host)
        return str(ip.ipv4_mapped or ip)
    try:
        results = socket.getaddrinfo(host or "0.0.0.0", None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise ConfigError(f"cannot resolve the host {host!r}: {error}") from None
    first = min(results, key=lambda result: result[0] != socket.AF_INET)
    return str(first[4][0])


def _check_local(ip: str, address: str) -> None:
    """Raises `ConfigError` if no interface has an IP address."""
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    try:
        with socket.socket(family) as probe:
            probe.bind((ip, 0))
    except OSError as error:
        if error.errno == errno.EADDRNOTAVAIL:  # the listener reports any other error
            raise ConfigError(
                f"cannot listen at {address}, which no interface of this host has: if "
                "a port is forwarded from there, as on a cloud host or into a "
                f"container, pass {_format_host(ip)}:PORT:LOCAL_PORT"
            ) from None


def _format_endpoint(ip: str, port: int) -> str:
    return f"tcp://{_format_host(ip)}:{port}"


def _format_host(ip: str) -> str:
    return f"[{ip}]" if ":" in ip else ip
