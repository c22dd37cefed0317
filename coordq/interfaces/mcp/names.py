"""Reserves agent names, so that two MCP clients cannot act as the same agent.

A name belongs to the first client that uses it. Redis stores an owner string for the name as long
as the agent counts as online. That string has one of three forms:

- `stdio <pid> <machine> <nonce>`: The name belongs to the client of one `coordq mcp` process.
- `token`: The name belongs to any HTTP client whose bearer token was issued for that name.
- `shared [<nonce>]`: The name belongs to an HTTP client that has a shared token, or no token.
"""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final
from uuid import uuid4

from coordq.base.content_hash import digest
from coordq.base.names import check_name
from coordq.engine import keys
from coordq.engine.agent_keys import agent_owner
from coordq.errors import Refused
from coordq.fleet.agents.calls import reserve_name

if TYPE_CHECKING:
    from coordq.client import AsyncClient

TOKEN_OWNER: Final = "token"  # noqa: S105 - a kind of owner
SHARED_OWNER: Final = "shared"


def new_stdio_owner() -> str:
    """Returns a unique owner string under which this process's client reserves agent names."""
    return f"stdio {os.getpid()} {_machine()} {uuid4().hex}"


def new_shared_owner() -> str:
    """Returns a unique owner string under which an HTTP client reserves an agent name.

    It is used for clients that have a shared token, or no token.
    """
    return f"{SHARED_OWNER} {uuid4().hex}"


async def reserve(
    client: AsyncClient, name: str, owner: str, ttl_s: float, *, resume: bool = False
) -> bool:
    """Reserves an agent name or renews the reservation. Returns whether the name was free.

    Args:
        resume: Whether the client says that it has registered this name before.

    Raises:
        Refused: Another client uses the name (`name-in-use`).
    """
    replaces = ""
    while True:
        previous = await client.engine.run(reserve_name(name, owner, ttl_s, replaces=replaces))
        if previous in {"", owner, replaces}:
            return not previous
        if not _may_replace(owner, previous, resume=resume):
            raise name_in_use(name, can_resume=_may_replace(owner, previous, resume=True))
        replaces = previous


async def is_taken(client: AsyncClient, name: str, owner: str) -> bool:
    """Returns whether an agent name is in use by a worker or another client. Writes nothing."""
    key = agent_owner(keys.root(client.namespace, 0), check_name("agent", name))
    if previous := await client.engine.execute_text(0, "GET", key):
        return previous != owner and not _may_replace(owner, previous, resume=owner == SHARED_OWNER)
    return bool(await client.catalog.list(agent=name))


def name_in_use(name: str, *, can_resume: bool) -> Refused:
    """Returns the error for an agent name that is already taken."""
    text = f"An agent that is online has the name {name!r}. Register with another name."
    if can_resume:
        text += " Only if you are that agent, call agent_register with resume=true."
    return Refused(text, code="name-in-use", name=name)


def _may_replace(owner: str, previous: str, *, resume: bool) -> bool:
    match previous.split():
        case ["stdio", pid, machine, _] if pid.isdecimal():
            # If the `coordq mcp` process that reserved the agent name is dead, the name can be
            # taken over without waiting for the reservation to expire.
            return machine == _machine() and not _is_running(int(pid))
        case ["token"]:
            return False
    return resume or owner == TOKEN_OWNER


def _machine() -> str:
    """Identifies the machine and PID namespace, since containers can share a host name."""
    facts = [socket.gethostname()]
    with suppress(OSError):  # These files exist only on Linux.
        facts.append(str(Path("/proc/self/ns/pid").readlink()))
        facts.append(Path("/proc/sys/kernel/random/boot_id").read_text())
    return digest(*facts)


def _is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError, OverflowError:
        return False
    except PermissionError:  # The process exists but belongs to another user.
        pass
    return True
