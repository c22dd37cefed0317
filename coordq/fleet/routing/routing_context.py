"""What a client knows of agents when it chooses among them."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

from threading import Lock
from typing import TYPE_CHECKING

from coordq.engine.async_engine import AsyncEngine
from coordq.fleet.agents.directory import Directory
from coordq.fleet.agents.selection import BreakerSnapshot

if TYPE_CHECKING:
    from coordq.fleet.routing.registry_router import RegistryRouter


class RoutingContext:
    """The directory, breakers and router that `client.routing` and `client.bus` share.

    Thread-safe.
    """

    def __init__(self, engine: AsyncEngine, directory: Directory) -> None:
        self.directory = directory
        self.breakers = BreakerSnapshot(engine)
        self._lock = Lock()
        self._router: RegistryRouter | None = None

    @property
    def router(self) -> RegistryRouter:
        """The router, made with its first use: others do not import what it needs."""
        from coordq.fleet.routing.registry_router import RegistryRouter

        with self._lock:
            if self._router is None:
                self._router = RegistryRouter(self.directory)
            return self._router
