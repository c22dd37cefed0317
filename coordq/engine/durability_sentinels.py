"""Asks all Sentinels whether a primary without replicas is still the primary.

A primary that has lost its replicas may be on the small side of a partition, together with some
clients and a Sentinel. The other side then promotes a replica, and the old primary's writes are
discarded. A failover needs a majority of the Sentinels, so a majority also knows about it.
"""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import replace
from typing import Final

from coordq.base.clock import monotonic
from coordq.base.process_local import ProcessLock
from coordq.engine.deadline import Deadline
from coordq.engine.redis_errors import ConnectionLost
from coordq.engine.redis_url import RedisURL
from coordq.engine.server_discovery import SentinelLocator
from coordq.engine.wire import CONNECT_TIMEOUT_S, Endpoint
from coordq.errors import CoordqError

VOTE_VALID_S: Final = 0.5
"""How long concurrent calls share the answers of the Sentinels."""


class SentinelVote:
    """Finds the primary that most of the URL's Sentinels name. This is blocking code."""

    def __init__(self, address: RedisURL) -> None:
        self._sentinels = [
            SentinelLocator(replace(address, hosts=(host,))) for host in set(address.hosts)
        ]
        self._lock = ProcessLock()
        self._primary: Endpoint | None = None
        self._valid_until = -math.inf

    def names(self, endpoint: Endpoint, deadline: Deadline) -> bool:
        """Returns whether a majority of the Sentinels names `endpoint` as the primary."""
        with self._lock.get():
            if monotonic() >= self._valid_until:
                self._primary = self._find_primary(deadline)
                self._valid_until = monotonic() + VOTE_VALID_S
            return self._primary == endpoint

    def _find_primary(self, deadline: Deadline) -> Endpoint | None:
        answers: list[Endpoint] = []
        for sentinel in list(self._sentinels):
            with suppress(ConnectionLost, CoordqError):
                limit = Deadline(deadline.limit(CONNECT_TIMEOUT_S))
                answers.append(sentinel.locate(0, refresh=True, deadline=limit))
                # Ask this one first the next time, so that a dead Sentinel delays only one vote.
                self._sentinels.remove(sentinel)
                self._sentinels.insert(0, sentinel)
                if answers.count(answers[-1]) > len(self._sentinels) / 2:
                    return answers[-1]
        return None

    def close(self) -> None:
        """Closes the connections to the Sentinels."""
        for sentinel in list(self._sentinels):
            sentinel.close()
