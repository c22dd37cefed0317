"""Tests of the messages between a worker's parent and its children."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import pytest

from coordq.work.worker import ipc
from coordq.work.worker.ipc import IPCConnection, Message

Connection = IPCConnection[Any, Message]


def test_messages_arrive_whole_and_in_order() -> None:
    """Also a message that is larger than a buffer."""
    large = {"event": "ready", "agents": ["x" * 1_000_000]}

    async def talk() -> list[Message]:
        ours, theirs = socket.socketpair()
        here, there = Connection(ours), Connection(theirs)
        here.send(large)
        here.send({"do": "drain"})
        received = []
        async for message in there.messages():
            received.append(message)
            if len(received) == 2:
                break
        here.close()
        there.close()
        return received

    assert asyncio.run(talk()) == [large, {"do": "drain"}]


def test_messages_end_when_the_other_process_ends() -> None:
    """Otherwise an orphaned child would hold its claims forever."""

    async def talk() -> list[Message]:
        ours, theirs = socket.socketpair()
        there = Connection(theirs)
        ours.sendall(b'{"do": "drain"}\n{"do": "st')
        ours.close()
        received = [message async for message in there.messages()]
        there.close()
        return received

    assert asyncio.run(talk()) == [{"do": "drain"}]


def test_invalid_line_is_skipped() -> None:
    """A handler that writes into the wrong file descriptor must not bring down the child."""

    async def talk() -> list[Message]:
        ours, theirs = socket.socketpair()
        there = Connection(theirs)
        ours.sendall(b'hello\n[1]\n\xff\n{"level": "info"}\n{"do": "stop"}\n')
        ours.close()
        received = [message async for message in there.messages("do")]
        there.close()
        return received

    assert asyncio.run(talk()) == [{"do": "stop"}]


def test_sending_to_a_dead_process_does_nothing() -> None:
    """The parent may have died a moment ago; its child must still release its claims."""

    async def talk() -> None:
        ours, theirs = socket.socketpair()
        here = Connection(ours)
        theirs.close()
        for _ in range(3):
            here.send({"event": "idle"})
            await here.flush()
        here.close()

    asyncio.run(talk())


def test_receive_reads_one_line_only() -> None:
    """A child reads its settings before it has an event loop; the rest belongs to the loop."""
    ours, theirs = socket.socketpair()
    ours.sendall(ipc.encode({"do": "start", "log_name": "w"}) + ipc.encode({"do": "drain"}))

    first = ipc.receive(theirs)

    assert first == {"do": "start", "log_name": "w"}
    assert theirs.recv(100) == ipc.encode({"do": "drain"})
    ours.close()
    theirs.close()


def test_receive_returns_none_when_the_parent_has_died() -> None:
    """A child must end with its parent."""
    ours, theirs = socket.socketpair()
    ours.close()

    assert ipc.receive(theirs) is None
    theirs.close()


@pytest.mark.parametrize("sent_before_exit", [True, False])
async def test_sending_to_an_exiting_process_keeps_its_last_messages(
    *, sent_before_exit: bool
) -> None:
    """The parent answers "retiring" with "drain", and must still read outcomes and "bye"."""
    parent_end, child_end = socket.socketpair()
    parent = Connection(parent_end)
    if sent_before_exit:
        parent.send({"do": "drain"})
    ipc.send(child_end, {"event": "bye"})
    child_end.close()
    if not sent_before_exit:
        parent.send({"do": "drain"})
    for _ in range(5):  # the event loop meets the error before anybody asks for messages
        await asyncio.sleep(0)

    received = [message async for message in parent.messages()]

    parent.close()
    assert received == [{"event": "bye"}]


async def test_messages_can_be_ended_while_the_other_end_is_open() -> None:
    """A fork that outlives a child must not delay the release of the child's claims."""
    parent_end, child_end = socket.socketpair()
    parent = Connection(parent_end)
    ipc.send(child_end, {"event": "bye"})

    parent.end_messages()

    assert [message async for message in parent.messages()] == [{"event": "bye"}]
    parent.close()
    child_end.close()
