"""Loopback ports that stay free while their server is down."""

from __future__ import annotations

import random
import socket
from contextlib import ExitStack
from typing import Final

HOST: Final = "127.0.0.1"
PORTS: Final = range(2500, 10_000)
"""Below those that the kernel gives to outgoing connections, and those of tests/servers.py."""


def reserve_ports(amount: int, until: ExitStack) -> range:
    """Returns free TCP ports in a row, which no other caller gets before `until` is closed.

    The UDP port with the same number serves as the lock, also between processes.
    """
    for first in random.SystemRandom().sample(PORTS[:-amount], 1000):
        ports = range(first, first + amount)
        with ExitStack() as locks:
            try:
                for port in ports:
                    locks.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind((HOST, port))
                    with socket.socket() as probe:
                        probe.bind((HOST, port))
            except OSError:
                continue
            until.enter_context(locks.pop_all())
            return ports
    raise RuntimeError(f"no {amount} free ports between {PORTS.start} and {PORTS.stop}")
