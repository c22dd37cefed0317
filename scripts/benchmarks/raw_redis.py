"""A client of redis-py, for questions to a server."""

from __future__ import annotations

from typing import Any

import redis


class RawClient:
    """Returns replies unparsed. Raises ConnectionError at once if the server does not answer."""

    def __init__(self, port: int, host: str = "127.0.0.1") -> None:
        self._redis = redis.Redis(host=host, port=port)
        try:
            self._redis.execute_command("INFO", "server")  # a Sentinel answers this as well
        except redis.ConnectionError as error:
            raise ConnectionError(str(error)) from error
        self._asking = redis.Redis(host=host, port=port)
        self._asking.response_callbacks.clear()

    def command(self, *words: str | bytes | float) -> Any:
        """Sends any command; returns the reply as it came."""
        return self._asking.execute_command(*words)

    def close(self) -> None:
        """Closes the connections."""
        self._redis.close()
        self._asking.close()
