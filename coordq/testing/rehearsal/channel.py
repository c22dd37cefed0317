"""The connection between a rehearsal's driver and the process that runs the application."""

from __future__ import annotations

import threading
from multiprocessing.connection import Connection
from typing import Any

from coordq.base.json_fields import dump_json, read_json


class Channel:
    """Sends and receives events. Each event is a name, followed by JSON values."""

    def __init__(self, descriptor: int) -> None:
        self._connection: Connection[Any, Any] = Connection(descriptor)
        self._lock = threading.Lock()

    def send(self, name: str, *values: object) -> None:
        """Sends an event. Any thread may call this. Raises OSError if the other side has ended."""
        with self._lock:
            self._connection.send_bytes(dump_json([name, *values]))

    def receive(self, timeout_s: float | None = None) -> list[Any]:
        """Returns the next event, `[]` after the timeout, or `["closed"]` at the end."""
        try:
            if not self._connection.poll(timeout_s):
                return []
            return list(read_json(self._connection.recv_bytes()))
        except EOFError, OSError:
            return ["closed"]

    def close(self) -> None:
        """Closes this side, which tells the application's process to exit."""
        self._connection.close()
