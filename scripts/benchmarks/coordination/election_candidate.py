"""A candidate of the election benchmark. It prints a line whenever it would act as the leader."""

from __future__ import annotations

import json
import os
import socket
import sys
import time
from typing import Any, Final

import coordq
from coordq.base import clock

ACT_EVERY_S: Final = 0.01


def redirect_ports(ports: dict[str, int]) -> None:
    """Sends all connections through this candidate's own proxies, so that it alone can be cut off.

    Another URL would not do: a client learns the addresses of the voters from the store.
    """
    connect = socket.socket.connect

    def connect_to_proxy(self: socket.socket, address: Any) -> None:
        connect(self, (address[0], ports[str(address[1])]))

    socket.socket.connect = connect_to_proxy  # type: ignore[method-assign,assignment]


def campaign(url: str, lease_s: float, ports: dict[str, int], *, ignores_lease: bool) -> None:
    """Leads whenever it can. `ignores_lease` plants a bug: it never stops leading."""
    redirect_ports(ports)
    with coordq.connect_consensus(url, timeout=60) as store:
        store.get("connected")
        os.write(1, b"ready\n")
        while True:
            with store.lead("benchmark", lease=lease_s) as term:
                while True:
                    now = clock.monotonic()  # read first: a stop in between then claims less
                    remaining = max(0.0, term.remaining)
                    if not (remaining or ignores_lease):
                        break
                    os.write(1, f"leads {term.epoch} {now} {now + remaining}\n".encode())
                    time.sleep(ACT_EVERY_S)


if __name__ == "__main__":
    campaign(**json.loads(sys.argv[1]))
