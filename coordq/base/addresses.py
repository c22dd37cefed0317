"""Reads and resolves the addresses of gossip members."""

from __future__ import annotations

import re
import socket
from typing import Final

from coordq.base import features, settings
from coordq.errors import InvalidOption

DEFAULT_PORT: Final = 7946
PORT_MAX: Final = 65_535
WILDCARDS: Final = ("0.0.0.0", "[::]")  # noqa: S104 - only compared
LOOPBACK: Final = ("127.", "[::1]")
_ADDRESS: Final = re.compile(
    r"(\[[0-9a-fA-F:.]+\]|[\w.-]{1,253})(?::(\d{1,5})(?:-(\d{1,5}))?)?", re.ASCII
)


def parse_bind(text: str) -> tuple[str, range]:
    """The host and the ports of HOST:PORT or HOST:FIRST-LAST. Raises InvalidOption."""
    found = _ADDRESS.fullmatch(text)
    if not (found and found[2] and int(found[2]) <= int(found[3] or found[2]) <= PORT_MAX):
        raise InvalidOption(
            f"{text!r} is not an address to gossip on: write HOST:PORT, such as 0.0.0.0:7946. The "
            "port may be 0 for any free one, or a range such as 7946-7999.",
            option="gossip",
        )
    return found[1], range(int(found[2]), int(found[3] or found[2]) + 1)


def parse_member_address(text: str) -> tuple[str, int | None]:
    """The host and, if given, the port at which a member is reached. Raises InvalidOption."""
    found = _ADDRESS.fullmatch(text)
    if (
        not found
        or found[3]
        or found[1] in WILDCARDS
        or found[1].isdigit()
        or not 0 < int(found[2] or DEFAULT_PORT) <= PORT_MAX
    ):
        raise InvalidOption(
            f"{text!r} is not an address at which a gossip member can be reached: write HOST or "
            "HOST:PORT, such as 10.0.0.5:7946.",
            option="gossip",
        )
    return found[1], int(found[2]) if found[2] else None


def parse_seeds(text: object) -> tuple[str, ...]:
    """The HOST:PORT of each seed in `a:7946,b`; the default port is 7946. Raises InvalidOption."""
    if not isinstance(text, str):
        raise InvalidOption(
            f"gossip={text!r}: give the seeds as one text, such as 'a:7946,b:7946'.",
            option="gossip",
        )
    parsed = [parse_member_address(part.strip()) for part in text.split(",")] if text else []
    return tuple(f"{host}:{port or DEFAULT_PORT}" for host, port in parsed)


def resolve_host(host: str) -> list[str]:
    """The IP addresses of a host, IPv4 first and IPv6 in brackets; none if it is unknown."""
    try:
        found = socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_DGRAM)
    except (OSError, UnicodeError):
        return []
    return sorted({_bracketed(str(entry[4][0])) for entry in found})


def resolve_seed(seed: str) -> list[str]:
    """Each IP:PORT that HOST:PORT stands for."""
    host, _, port = seed.rpartition(":")
    return [f"{ip}:{port}" for ip in resolve_host(host)]


def local_host_towards(address: str) -> str | None:
    """The local IP address on the route to IP:PORT; None without a route. Sends nothing."""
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


def configured_consensus_url(url: str | None) -> str | None:
    """Returns `url`, else COORDQ_CONSENSUS, else None. Raises InvalidInput (invalid-url)."""
    chosen = settings.get("CONSENSUS") if url is None else url
    if chosen is not None:
        with features.loading:
            from coordq.coordination.consensus.store_url import parse_store_url
        parse_store_url(chosen)
    return chosen
