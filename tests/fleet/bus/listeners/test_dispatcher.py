"""Tests how the dispatcher shares its slots between message handlers."""

from __future__ import annotations

import asyncio
import math
import sys
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from itertools import combinations
from typing import Any, cast

import pytest

from coordq import Agent, Client
from coordq.base.ids import new_id
from coordq.engine.codes import SETTLEMENT
from coordq.fleet.bus.calls.receive import SUSPECT, ReceivedEntry
from coordq.fleet.bus.listeners.dispatcher import BLOCKED_MAX, MessageDispatcher
from coordq.fleet.bus.listeners.message_claim import MessageClaim, ReceivedEntryState, message_claim
from coordq.fleet.bus.listeners.shard_consumer import ShardConsumer
from coordq.fleet.bus.model import Message, dump
from coordq.testing import InProcessWorker
from coordq.work.tasks.calls.question_cycle import turn_resource
from tests.waiting import wait_until, wait_until_async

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


@pytest.mark.integration
def test_a_worker_leaves_the_asyncio_task_fit_for_the_next_message(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A single context variable that the worker does not reset makes its batches tiny."""
    monkeypatch.setattr("coordq.fleet.bus.listeners.dispatcher.TIME_SLICE_S", math.inf)
    # An earlier test may have imported Django, with which each message gets its own asyncio task.
    monkeypatch.delitem(sys.modules, "django.db", raising=False)
    reader = Agent("reader")
    tasks: list[object] = []

    @reader.on("news")
    async def read() -> None:
        tasks.append(asyncio.current_task())

    with InProcessWorker(client, reader):
        pass  # its group stays subscribed
    for _ in range(20):
        client.bus.publish("news", {})
    with InProcessWorker(client, reader):
        wait_until(lambda: len(tasks) == 20)

    assert len(set(tasks)) < 20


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
    dispatcher = new_dispatcher(slots=2)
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
    fresh = new_dispatcher(slots=2)

    listener = agent.listeners["@ada.first"]
    assert dispatcher.room_of(listener) == fresh.room_of(listener) == 2
    assert dispatcher.room() == fresh.room() == 1, "free slots are filled in several calls"
    assert run(quick, "a" * 50, slots=2)[0].room() > 2


def test_messages_that_have_not_started_can_be_released() -> None:
    """A draining worker leaves them to others."""
    dispatcher = new_dispatcher(slots=2)
    for number in range(3):
        dispatcher.add(NO_CONSUMER, claim("a", number))

    assert [one.id for _, one in dispatcher.clear()] == ["0", "1", "2"]
    assert not dispatcher.busy


def new_dispatcher(handle: Any = None, *, slots: int) -> MessageDispatcher:
    return MessageDispatcher(
        agent.listeners.values(), handle=handle, on_room=lambda: None, slots=slots
    )


def test_only_stale_prefetched_messages_are_given_back() -> None:
    """Events stay however old they are, since several of them are settled as one."""
    dispatcher = new_dispatcher(slots=2)
    stale, event, fresh = claim("a", 0), claim("a", 1), claim("b", 2)
    event.entry.received = event.entry.received._replace(place="etask.ready")
    fresh.entry.taken_s = math.inf
    for message in (stale, event, fresh):
        dispatcher.add(NO_CONSUMER, message)

    assert [message for _, message in dispatcher.remove_stale_prefetch()] == [stale]
    assert [message for _, message in dispatcher.clear()] == [event, fresh]
    assert not dispatcher.busy


def test_slots_of_an_older_child_count_until_it_frees_them() -> None:
    """A listener's concurrency must hold while its process is being replaced."""
    dispatcher = new_dispatcher(slots=8)
    listener = agent.listeners["@ada.second"]
    for held, room in [(2, 0), (1, 1), (0, 2)]:
        dispatcher.set_held_by_predecessors({listener.name: held})

        assert dispatcher.room_of(listener) == room
        assert dispatcher.slots_in_use()[listener.name] == 0


def test_suspects_run_beside_each_other_but_not_beside_other_messages() -> None:
    """Otherwise a suspect could be blamed for a crash that a new message causes."""
    log: list[str] = []

    async def handle(_: ShardConsumer, message: MessageClaim) -> bool:
        log.append(message.id)
        for _turn in range(10):  # long enough for any other to begin
            await asyncio.sleep(0)
        log.append(message.id)
        return True

    async def play() -> None:
        dispatcher = new_dispatcher(handle, slots=8)
        for message in (claim("a", 0), suspect("a", 1), suspect("a", 2), claim("a", 3)):
            dispatcher.add(NO_CONSUMER, message)
        dispatcher.start_ready()
        await wait_until_async(lambda: not dispatcher.busy)

    asyncio.run(play())

    assert "".join(log) == "00121233"


def test_a_waiting_handler_lends_its_slot_once() -> None:
    """It takes the slot back when it goes on, and frees it when it ends."""
    free_slots: list[int] = []

    async def handle(_: ShardConsumer, message: MessageClaim) -> bool:
        for waiting in (True, True, False, True):
            dispatcher.set_waiting(message, waiting=waiting)
            free_slots.append(dispatcher.room())
        return True

    async def play() -> None:
        dispatcher.add(NO_CONSUMER, claim("a", 0))
        dispatcher.start_ready()
        await wait_until_async(lambda: not dispatcher.busy)

    dispatcher = new_dispatcher(handle, slots=1)
    asyncio.run(play())

    assert free_slots == [1, 1, 0, 1]
    assert dispatcher.slots_in_use()["@ada.first"] == 0


def test_an_entry_of_events_is_settled_last_and_by_its_worst_outcome() -> None:
    """An event that must be retried is not lost with one that was acknowledged."""
    for milder, worse in combinations("axdprn", 2):
        for earlier, later in [(milder, worse), (worse, milder)]:
            entry = ReceivedEntryState(claim("a", 0).entry.received, left=2)

            assert not entry.end_message(earlier, reason=earlier)
            assert entry.end_message(later, reason=later)
            assert (entry.action, entry.reason) == (worse, worse)


def held_by(entry: ReceivedEntry, message: Message, listener: str) -> list[str]:
    """Return the names of the resources that a handler holds."""
    one = message_claim(message, agent.listeners[listener], ReceivedEntryState(entry, 1), nth=0)
    return [resource.name for resource in one.holds()]


def test_a_handler_holds_only_what_a_question_could_wait_for() -> None:
    """That is its own question, its turn in a session, and a place of a limited listener."""
    entry = ReceivedEntry("@ada", "nb.x", "1-0", 2, 1, b"", b"{}")

    assert held_by(entry, Message("1", "a.x", {}), "@ada.first") == []
    assert held_by(entry, Message("1", "b.x", {}, reply_to="0/me"), "@ada.second") == ["1", "b.x"]
    turn = Message("1", "~plan", {}, turn=1)
    assert held_by(entry, turn, "@ada.first") == [turn_resource("plan", "ada")]


def test_a_handler_gets_a_compressed_body_as_json() -> None:
    """A message outside of a session has no speaker."""
    body = "x" * 5000
    entry = ReceivedEntry("g", "na.x", "1-0", 2, 1, b"", dump(body, compress=True))
    listener = agent.listeners["@ada.first"]

    one = message_claim(Message("1", "a.x", body), listener, ReceivedEntryState(entry, 1), nth=0)

    assert (one.args, one.session_speaker) == (dump(body), None)


def test_what_a_handler_publishes_after_its_end_is_not_remembered() -> None:
    """Nothing would remove the record any more."""
    one = claim("a", 1)
    assert one.note_published(new_id()) == one.nonce_owner

    one.entry.end_message(SETTLEMENT.ACK)

    assert one.note_published(new_id()) == ""


def suspect(topic: str, number: int) -> MessageClaim:
    """Return a message that crashed processes have held."""
    one = claim(topic, number)
    one.entry.received = one.entry.received._replace(suspicion=SUSPECT)
    return one


def test_a_listener_fetches_more_behind_suspects_that_can_start() -> None:
    """The suspect that should go first may be among the messages that are still in Redis."""
    dispatcher = new_dispatcher(slots=4)
    first = suspect("a", 0)

    dispatcher.add(NO_CONSUMER, first)

    assert dispatcher.room_of(first.listener) > 0


def test_a_suspect_that_is_next_is_not_given_back() -> None:
    """It waits for the others to end, and would never run alone otherwise."""
    dispatcher = new_dispatcher(slots=1)
    for one in (suspect("a", 0), claim("a", 1)):
        one.entry.taken_s = -math.inf
        dispatcher.add(NO_CONSUMER, one)

    assert [one.id for _, one in dispatcher.remove_stale_prefetch()] == ["1"]


async def test_a_suspect_that_waits_for_an_answer_lets_other_messages_run() -> None:
    """One of them may be the question."""
    answered = asyncio.Event()

    async def handle(_: ShardConsumer, one: MessageClaim) -> bool:
        if one.id == "0":
            dispatcher.set_waiting(one, waiting=True)
            await answered.wait()
        answered.set()
        return True

    dispatcher = new_dispatcher(handle, slots=1)
    dispatcher.add(NO_CONSUMER, suspect("a", 0))
    dispatcher.add(NO_CONSUMER, claim("a", 1))
    dispatcher.start_ready()

    await wait_until_async(lambda: not dispatcher.busy)


async def test_a_listener_gets_nothing_more_while_too_many_of_its_runs_wait() -> None:
    """They hold no slots, so nothing else limits them."""
    answered = asyncio.Event()

    async def handle(_: ShardConsumer, one: MessageClaim) -> bool:
        dispatcher.set_waiting(one, waiting=True)
        await answered.wait()
        return True

    dispatcher = new_dispatcher(handle, slots=4)
    for number in range(BLOCKED_MAX):
        assert dispatcher.room_of(agent.listeners["@ada.first"])
        dispatcher.add(NO_CONSUMER, claim("a", number))
        dispatcher.start_ready()
        while len(dispatcher.running) <= number:  # noqa: ASYNC110 - it takes two turns of the loop
            await asyncio.sleep(0)

    assert dispatcher.room_of(agent.listeners["@ada.first"]) == 0
    answered.set()
    await dispatcher.wait_until_idle()


async def test_a_quick_handler_takes_no_slot_that_an_older_child_has_taken_meanwhile() -> None:
    """Its asyncio task would otherwise go on with the next message."""
    begun: list[str] = []

    async def handle(_: ShardConsumer, one: MessageClaim) -> bool:
        begun.append(one.id)
        dispatcher.set_held_by_predecessors({"@ada.second": 1})
        return True

    dispatcher = new_dispatcher(handle, slots=1)
    for number in range(2):
        dispatcher.add(NO_CONSUMER, claim("a", number))
    dispatcher.start_ready()
    await wait_until_async(lambda: begun)
    await dispatcher.wait_until_idle()

    assert begun == ["0"]


async def test_a_listener_whose_messages_were_given_back_starts_nothing() -> None:
    """It was already in line for a slot."""
    begun: list[str] = []

    async def handle(_: ShardConsumer, one: MessageClaim) -> bool:
        begun.append(one.id)
        return True

    dispatcher = new_dispatcher(handle, slots=1)
    dispatcher.add(NO_CONSUMER, claim("a", 0))
    assert len(list(dispatcher.clear())) == 1
    dispatcher.add(NO_CONSUMER, claim("b", 1))

    dispatcher.start_ready()

    await wait_until_async(lambda: begun)
    assert begun == ["1"]
