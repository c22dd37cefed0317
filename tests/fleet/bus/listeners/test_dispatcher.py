"""Tests how the dispatcher shares its slots between message handlers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, cast

from coordq import Agent
from coordq.fleet.bus.calls.receive import ReceivedEntry
from coordq.fleet.bus.listeners.dispatcher import MessageDispatcher
from coordq.fleet.bus.listeners.message_claim import MessageClaim, ReceivedEntryState, message_claim
from coordq.fleet.bus.listeners.shard_consumer import ShardConsumer
from coordq.fleet.bus.model import Message

NO_CONSUMER = cast("ShardConsumer", None)
"""Stands for the consumer that received a message."""
seen: ContextVar[str] = ContextVar("seen", default="nothing")

agent = Agent("ada")


@agent.on("a.*")
async def first() -> None:
    """Has no limit of its own."""


@agent.on("b.*", concurrency=2)
async def second() -> None:
    """Handles at most two messages at once."""


def claim(topic: str, number: int, priority: str = "normal") -> MessageClaim:
    """Return a message for the handler of that topic."""
    entry = ReceivedEntry("g", f"n{topic}.x", f"{number}-0", 2, 1, b"", b"{}")
    name = "@ada.first" if topic == "a" else "@ada.second"
    message = Message(str(number), f"{topic}.x", {}, priority=priority)
    return message_claim(message, agent.listeners[name], ReceivedEntryState(entry, 1), nth=0)


def run(
    handle: Callable[[str], Awaitable[bool]], topics: str, *, slots: int = 8
) -> tuple[MessageDispatcher, list[str]]:
    """Handle a message of each topic; return the ids in the order in which handling started."""
    begun: list[str] = []

    async def handled(_: ShardConsumer, one: MessageClaim) -> bool:
        begun.append(one.id)
        return await handle(one.id)

    async def play() -> MessageDispatcher:
        room = asyncio.Event()
        dispatcher = MessageDispatcher(
            agent.listeners.values(), handle=handled, on_room=room.set, slots=slots
        )
        for number, topic in enumerate(topics):
            dispatcher.add(NO_CONSUMER, claim(topic, number))
        dispatcher.start_ready()
        async with asyncio.timeout(30):
            while dispatcher.busy:
                room.clear()
                await room.wait()
            await dispatcher.wait_until_idle()
        return dispatcher

    return asyncio.run(play()), begun


def test_quick_handlers_share_an_asyncio_task() -> None:
    """Creating a task takes longer than most handlers run."""
    tasks: set[Any] = set()

    async def quick(_: str) -> bool:
        tasks.add(asyncio.current_task())
        return True

    _, begun = run(quick, "a" * 50)

    assert len(begun) == 50
    assert len(tasks) < 50


def test_context_variables_of_a_message_are_separate() -> None:
    """As if each message had an asyncio task of its own."""
    found: list[str] = []

    async def sets(which: str) -> bool:
        found.append(seen.get())
        seen.set(which)
        return True

    run(sets, "aaaa")

    assert found == ["nothing"] * 4


def test_cancelled_asyncio_task_handles_no_other_message() -> None:
    """The cancellation was meant for one message only."""
    ended: list[str] = []

    async def stopped(which: str) -> bool:
        task = asyncio.current_task()
        assert task is not None
        if which == "0":
            task.cancel()
            return True
        await asyncio.sleep(0)
        ended.append(which)
        return True

    run(stopped, "aaa")

    assert sorted(ended) == ["1", "2"]


def test_waiting_handlers_run_in_parallel_within_their_limits() -> None:
    """The limits are two for the second handler, and four for both."""
    running: list[str] = []
    most: list[int] = []
    seconds: list[int] = []

    async def waits(which: str) -> bool:
        running.append(which)
        for _ in range(20):  # long enough for all that may begin
            await asyncio.sleep(0)
            most.append(len(running))
            seconds.append(sum(one in "01234" for one in running))
        running.remove(which)
        return True

    run(waits, "bbbbbaaaaa", slots=4)

    assert max(most) == 4
    assert max(seconds) == 2


def test_handlers_take_turns() -> None:
    """A handler with many messages does not delay the others."""

    async def quick(_: str) -> bool:
        return True

    _, begun = run(quick, "aaaabb")

    assert begun == ["0", "4", "1", "5", "2", "3"]


def test_critical_messages_start_before_those_taken_ahead() -> None:
    """Among themselves they keep their order."""
    dispatcher = MessageDispatcher(
        agent.listeners.values(), handle=cast("Any", None), on_room=lambda: None, slots=2
    )
    for number, priority in enumerate(["normal", "critical", "normal", "critical"]):
        dispatcher.add(NO_CONSUMER, claim("a", number, priority))

    assert [one.id for _, one in dispatcher.clear()] == ["1", "3", "0", "2"]


def test_number_of_prefetched_messages_depends_on_the_duration() -> None:
    """Slow handlers prefetch nothing, nor do those whose pace is unknown."""

    async def slow(_: str) -> bool:
        await asyncio.sleep(0.3)
        return True

    async def quick(_: str) -> bool:
        return True

    dispatcher, _ = run(slow, "a", slots=2)
    fresh = MessageDispatcher(
        agent.listeners.values(), handle=cast("Any", None), on_room=lambda: None, slots=2
    )

    listener = agent.listeners["@ada.first"]
    assert dispatcher.room_of(listener) == fresh.room_of(listener) == 2
    assert dispatcher.room() == fresh.room() == 1, "free slots are filled in several calls"
    assert run(quick, "a" * 50, slots=2)[0].room() > 2


def test_messages_that_have_not_started_can_be_released() -> None:
    """A draining worker leaves them to others."""
    dispatcher = MessageDispatcher(
        agent.listeners.values(), handle=cast("Any", None), on_room=lambda: None, slots=2
    )
    for number in range(3):
        dispatcher.add(NO_CONSUMER, claim("a", number))

    assert [one.id for _, one in dispatcher.clear()] == ["0", "1", "2"]
    assert not dispatcher.busy
