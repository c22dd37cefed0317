"""As which agent a client of MCP may act. These decisions need no SDK."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest

from coordq import AsyncClient, connect_async
from coordq.errors import Refused
from coordq.interfaces.mcp import names
from coordq.interfaces.mcp.context import StdioSession, ToolContext
from coordq.interfaces.policy.tokens import LOCAL_CALLER, Caller

ADA = Caller("ada", can_write=True)
NO_PID = str(2**40)


def context(client: AsyncClient, caller: Caller, me: str | None = None) -> ToolContext:
    """The context of a call over HTTP, or over stdio if `me` is given."""
    session = None if me is None else StdioSession(me)
    return ToolContext(client, caller, session, asyncio.Event(), AsyncExitStack())


def stdio_owner(*, is_running: bool = True, is_here: bool = True) -> str:
    """The owner that a process of `coordq mcp` has stored."""
    kind, pid, machine, nonce = names.new_stdio_owner().split()
    return " ".join([kind, pid if is_running else NO_PID, machine if is_here else "far", nonce])


async def test_a_name_passes_only_to_a_client_that_can_be_its_agent(url: str) -> None:
    """Two clients under one name would take each other's messages and claims."""
    shared = names.new_shared_owner
    cases = [
        (stdio_owner(is_running=False), stdio_owner(), False, True),
        (stdio_owner(), stdio_owner(), True, False),
        (stdio_owner(is_running=False, is_here=False), stdio_owner(), True, False),
        (names.TOKEN_OWNER, names.TOKEN_OWNER, False, True),
        (names.TOKEN_OWNER, shared(), True, False),
        (shared(), shared(), False, False),
        (shared(), shared(), True, True),
        (shared(), names.TOKEN_OWNER, False, True),
    ]
    async with connect_async(url) as client:
        for number, (first, second, resume, passes) in enumerate(cases):
            name = f"agent{number}"
            assert await names.reserve(client, name, first, 600)
            if passes:
                assert not await names.reserve(client, name, second, 600, resume=resume)
            else:
                with pytest.raises(Refused, match="Register with another name"):
                    await names.reserve(client, name, second, 600, resume=resume)


@pytest.mark.parametrize(
    ("caller", "me", "expected"),
    [
        (ADA, None, {"": "ada", "ada": "ada"}),
        (LOCAL_CALLER, None, {"": "", "free": "free", "shared": "shared"}),
        (LOCAL_CALLER, "", {"": "", "free": "free"}),
        (LOCAL_CALLER, "ada", {"": "ada", "ada": "ada"}),
    ],
    ids=["own token", "shared token", "stdio", "stdio with a name"],
)
async def test_a_client_cannot_state_the_name_of_another(
    url: str, caller: Caller, me: str | None, expected: dict[str, str]
) -> None:
    """Messages, memories and edits of plans carry that name as their author."""
    accepted = {}
    async with connect_async(url) as client:
        await names.reserve(client, "ada", names.TOKEN_OWNER, 600)
        await names.reserve(client, "shared", names.new_shared_owner(), 600)
        assert not await names.is_taken(client, "ada", names.TOKEN_OWNER)
        for stated in ("", "ada", "free", "shared"):
            with suppress(Refused):
                accepted[stated] = await context(client, caller, me).own_name(stated)

    assert accepted == expected
