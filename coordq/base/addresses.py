"""Parses and resolves the network addresses of gossip members."""

from __future__ import annotations

import re
import socket
from typing import Final

from coordq.errors import InvalidOption

DEFAULT_PORT: Final = 7946
PORT_MAX: Final = 65_535
WILDCARDS: Final = ("0.0.0.0", "[::]")  # noqa: S104 - only compared
LOOPBACK: Final = ("127.", "[::1]")
_ADDRESS: Final = re.compile(
    r"(?P<host>\[[0-9a-fA-F:.]+\]|[\w.-]{1,253})"
    r"(?::(?P<port>\d{1,5})(?:-(?P<last_port>\d{1,5}))?)?",
    re.ASCII,
)


def parse_bind(text: str) -> tuple[str, range]:
    """Parses HOST:PORT or HOST:FIRST-LAST into a host and a port range, or raises InvalidOption."""
    match = _ADDRESS.fullmatch(text)
    if match and match["port"]:
        first_port = int(match["port"])
        last_port = int(match["last_port"] or first_port)
        if first_port <= last_port <= PORT_MAX:
            return match["host"], range(first_port, last_port + 1)
    raise InvalidOption(
        f"{text!r} is not an address to gossip on: write HOST:PORT, such as 0.0.0.0:7946. The "
        "port may be 0 for any free one, or a range such as 7946-7999.",
        option="gossip",
    )


def parse_member_address(text: str) -> tuple[str, int | None]:
    """Parses a gossip member's address into its host and its optional port.

    Raises:
        InvalidOption: If the address is not HOST or HOST:PORT.
    """
    match = _ADDRESS.fullmatch(text)
    if match and not match["last_port"]:
        host = match["host"]
        port = int(match["port"]) if match["port"] else None
        is_valid_host = host not in WILDCARDS and not host.isdigit()
        is_valid_port = port is None or 0 < port <= PORT_MAX
        if is_valid_host and is_valid_port:
            return host, port
    raise InvalidOption(
        f"{text!r} is not an address at which a gossip member can be reached: write HOST or "
        "HOST:PORT, such as 10.0.0.5:7946.",
        option="gossip",
    )


def parse_seeds(text: object) -> tuple[str, ...]:
    """Parses a list of seeds such as `a:7946,b` into HOST:PORT strings. The default port is 7946.

    Raises:
        InvalidOption: If a seed is not an address.
    """
    if not isinstance(text, str):
        raise InvalidOption(
            f"gossip={text!r}: give the seeds as one string, such as 'a:7946,b:7946'.",
            option="gossip",
        )
    parsed = [parse_member_address(part.strip()) for part in text.split(",")] if text else []
    return tuple(f"{host}:{port or DEFAULT_PORT}" for host, port in parsed)


def resolve_host(host: str) -> list[str]:
    """Returns a host's IP addresses: IPv4 first, then IPv6 in brackets.

    Returns an empty list for an unknown host.
    """
    try:
        entries = socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_DGRAM)
    except OSError, UnicodeError:
        return []
    ips = {str(socket_address[0]) for *_, socket_address in entries}
    return sorted(map(_bracketed, ips))


def resolve_seed(seed: str) -> list[str]:
    """Resolves HOST:PORT to a list of IP:PORT strings."""
    host, _, port = seed.rpartition(":")
    return [f"{ip}:{port}" for ip in resolve_host(host)]


def local_host_towards(address: str) -> str | None:
    """Returns the local IP address that would be used to reach `address` (IP:PORT).

    Returns None if there is no route. Sends no packets.
    """
    host, _, port = address.rpartition(":")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host.strip("[]"), int(port)))
            return _bracketed(probe.getsockname()[0])
    except OSError:
        return None


def _bracketed(ip: str) -> str:
    return f"[{ip}]" if ":" in ip else ip
