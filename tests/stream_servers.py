"""Closes the asyncio servers of tests without leaking connections."""

from __future__ import annotations

import asyncio

ACCEPT_ROUNDS = 5
"""An accepted connection needs three rounds of the event loop to reach its handler."""


async def close_server(server: asyncio.Server) -> None:
    """Stops accepting connections, and closes the server once the last ones have their handlers.

    `Server.close` alone leaks a connection that was just accepted. The garbage collector then
    reports it as a ResourceWarning, which fails whichever test happens to be running.
    """
    for listener in server.sockets:
        server.get_loop().remove_reader(listener.fileno())
    for _ in range(ACCEPT_ROUNDS):
        await asyncio.sleep(0)
    server.close()
