# Generated from ../routing_context.py by scripts/generate_sync_client.py: do not edit.
"""What a client knows of agents when it chooses among them."""

from __future__ import annotations

from threading import Lock
from typing import TYPE_CHECKING

from coordq.engine.sync_engine import Engine
from coordq.fleet.agents._sync.selection import BreakerSnapshot
from coordq.fleet.agents.directory import Directory

if TYPE_CHECKING:
    from coordq.fleet.routing.registry_router import RegistryRouter


class RoutingContext:
    """The directory, breakers and router that `client.routing` and `client.bus` share.

    Thread-safe.
    """

    def __init__(self, engine: Engine, directory: Directory) -> None:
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
