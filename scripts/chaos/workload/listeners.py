"""The agents under test that handle messages, and record each delivery and its outcome.

Ada, bob and dan read a mailbox each. The mailbox of cyn, who is absent, is read by dan or ada. Ada
and bob take part in every session, and answer each turn of the other that is not an answer itself.

What is published to topics goes to two groups, one of each agent. A broadcast goes to every
process. Bursts go to one slow group, through a channel of small capacity. The slow group and bob's
mailbox have plain functions as handlers: these run in threads, one message at a time.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from chaos.history.journal import monotonic_ms, seconds_until
from chaos.workload.handlers import Recorder
from chaos.workload.tasks import BACKOFF
from coordq import Agent
from coordq.engine.codes import LANE, SETTLEMENT
from coordq.errors import CoordqError, RedisUnreachable
from coordq.fleet.bus.calls.receive import ReceivedEntry
from coordq.fleet.bus.listeners.shard_consumer import ShardConsumer
from coordq.work.handlers.context import Context

PARTICIPANTS: Final = ("ada", "bob")
"""The agents that take part in sessions."""
ABSENT: Final = "cyn"
STAND_INS: Final = ("ada", "dan")
"""The agents that act for her: normally the first, during a fault the other one."""
MAILBOXES: Final = ("@ada", "@bob", "@cyn", "@dan")
TOPICS: Final = ("news.north", "news.south", "news.east", "news.west")
FANOUT_TOPIC: Final = "broadcast.all"
BURST_TOPIC: Final = "burst.all"
BURST_CAPACITY: Final = 20
"""The capacity of the channel; a burst has more messages."""
UNORDERED: Final = "unordered"
ORDERED: Final = "ordered"
"""An ordered group: one message of a topic at a time."""
FANOUT: Final = "fanout"
"""Each process has a group of its own, `fanout:<process>` in the journals."""
SLOW: Final = "slow"
"""Handles the bursts."""
CATALOG: Final = "catalog"
"""An agent, and its group. Its version 2 knows the second of these topics and kinds as well."""
CATALOG_TOPICS: Final = ("catalog.old", "catalog.new")
CATALOG_KINDS: Final = ("old", "new")
IN_THREADS: Final = frozenset({SLOW, "@bob"})
PRODUCER_MAILBOX: Final = "@producer-"
"""The mailbox that a producer reads itself, see `self_mailbox`; the producer's number follows."""
VISIBILITY_S: Final = 2.0
"""The shortest visibility timeout; see `visibility_for`."""
OVERTAKE_MS: Final = 500
"""A critical message certainly overtakes what was published so much later, unless a worker has
given it back."""
DELIVERIES: Final = 8
MANY_DELIVERIES: Final = 100
"""In a session no turn may become a dead letter: a full Redis rejects answers, and that costs
deliveries."""


def visibility_for(lease_s: float) -> float:
    """The listeners' visibility timeout: so short that a stopped worker loses its messages.

    It is longer than the lease, as by default. A silence of Redis gets a grace period only from
    half a lease on, so a message has to outlast a shorter one.
    """
    return max(VISIBILITY_S, 1.5 * lease_s)


def groups_for(channel: str) -> tuple[str, ...]:
    """The groups that receive a channel's messages, without those of single processes."""
    if channel[0] == "@":
        return (channel,)
    if channel in CATALOG_TOPICS:
        return (CATALOG,)
    return {FANOUT_TOPIC: (), BURST_TOPIC: (SLOW,)}.get(channel, (UNORDERED, ORDERED))


def listening_agents(recorder: Recorder, visibility_s: float) -> tuple[Agent, ...]:
    """Returns ada, bob and dan."""
    ada, bob, dan = agents = tuple(Agent(name) for name in ("ada", "bob", "dan"))
    options: dict[str, Any] = {"visibility_timeout": visibility_s, "backoff": BACKOFF}
    _add_topic_listeners(ada, bob, recorder, options | {"max_deliveries": DELIVERIES})
    for agent in (ada, dan):
        _add_mailbox(agent, recorder, options)

    @bob.on(concurrency=1, max_deliveries=MANY_DELIVERIES, **options)
    def mailbox(ctx: Context, body: dict[str, Any]) -> None:
        """Handles messages to bob, and turns of sessions."""
        _handle_in_thread(recorder, ctx, _mailbox_of(ctx, bob), body)

    return agents


def record_returned_messages(recorder: Recorder) -> None:
    """Makes this process record the critical messages that it gives back, as when it shuts down.

    No listener sees that, and the next delivery has the same attempt. Without the record, the
    checker would take it for a first delivery that came late.
    """
    settle = ShardConsumer.settle

    def recording(self: ShardConsumer, action: str, received: ReceivedEntry, **more: Any) -> None:
        is_returned = action in {SETTLEMENT.RETURN, SETTLEMENT.DEFER}
        if is_returned and received.place.startswith(LANE.CRITICAL):
            message_id = received.message().id
            recorder.journal.write("delivery-returned", received.group, message_id, monotonic_ms())
        settle(self, action, received, **more)

    ShardConsumer.settle = recording  # type: ignore[method-assign]


def catalog_agent(recorder: Recorder, version: int, visibility_s: float) -> Agent:
    """Returns the agent whose listeners differ between the versions 1 and 2."""
    agent = Agent(CATALOG)
    options: dict[str, Any] = {"visibility_timeout": visibility_s, "backoff": BACKOFF}

    @agent.on(CATALOG_TOPICS[:version], group=CATALOG, **options)
    async def topics(ctx: Context, body: dict[str, Any]) -> None:
        """Handles the topics of this version."""
        await _handle(recorder, ctx, CATALOG, body)

    async def old(ctx: Context, body: dict[str, Any]) -> None:
        await _handle(recorder, ctx, f"@{CATALOG}", body)

    async def new(ctx: Context, body: dict[str, Any]) -> None:
        await old(ctx, body)

    for kind, listener in zip(CATALOG_KINDS[:version], (old, new), strict=False):
        agent.on(kind=kind, **options)(listener)
    return agent


def _add_topic_listeners(
    ada: Agent, bob: Agent, recorder: Recorder, options: dict[str, Any]
) -> None:
    """Adds the listeners to topics."""

    @ada.on("news.*", group=UNORDERED, **options)
    async def unordered(ctx: Context, body: dict[str, Any]) -> None:
        """Handles messages in any order."""
        await _handle(recorder, ctx, UNORDERED, body)

    @bob.on("news.*", group=ORDERED, ordered=True, **options)
    async def ordered(ctx: Context, body: dict[str, Any]) -> None:
        """Handles the messages of a topic in order."""
        await _handle(recorder, ctx, ORDERED, body)

    @ada.on(FANOUT_TOPIC, group=FANOUT, fanout=True, **options)
    async def fanout(ctx: Context, body: dict[str, Any]) -> None:
        """Handles each message in every process."""
        await _handle(recorder, ctx, f"{FANOUT}:{recorder.journal.path.stem}", body)

    @bob.on(BURST_TOPIC, group=SLOW, concurrency=1, **options)
    def slow(ctx: Context, body: dict[str, Any]) -> None:
        """Handles fewer messages than come in a burst."""
        _handle_in_thread(recorder, ctx, SLOW, body)


def _add_mailbox(agent: Agent, recorder: Recorder, options: dict[str, Any]) -> None:
    @agent.on(max_deliveries=MANY_DELIVERIES, **options)
    async def mailbox(ctx: Context, body: dict[str, Any]) -> None:
        """Handles messages to the agent and to those it stands in for, and turns of sessions."""
        await _handle(recorder, ctx, _mailbox_of(ctx, agent), body)


def _mailbox_of(ctx: Context, agent: Agent) -> str:
    """The mailbox through which a message came."""
    channel: str = ctx.message.channel
    return channel if channel[0] == "@" else f"@{agent.name}"


async def _handle(recorder: Recorder, ctx: Context, group: str, body: dict[str, Any]) -> None:
    """Does what the message asks for: takes its time, answers, and fails so often."""
    with _recorded(recorder, ctx, group, body):
        await asyncio.sleep(_seconds(body))
        if _wants_answer(ctx, body):
            await ctx.session.say({"re": ctx.message.id})


def _handle_in_thread(recorder: Recorder, ctx: Context, group: str, body: dict[str, Any]) -> None:
    """The same, as a plain function."""
    with _recorded(recorder, ctx, group, body):
        time.sleep(_seconds(body))
        if _wants_answer(ctx, body):
            ctx.session.say({"re": ctx.message.id})


def _seconds(body: dict[str, Any]) -> float:
    return seconds_until(body["until_ms"]) if "until_ms" in body else body.get("seconds", 0)


def _wants_answer(ctx: Context, body: dict[str, Any]) -> bool:
    return bool(ctx.message.turn) and "re" not in body


@contextmanager
def _recorded(recorder: Recorder, ctx: Context, group: str, body: dict[str, Any]) -> Iterator[None]:
    run = _run(recorder, ctx, group)
    recorder.journal.write("delivery-began", *run, monotonic_ms())
    try:
        yield
    except CoordqError as error:
        # Redis may refuse an answer, as when it is full. Its silence is no outcome of the run.
        if not (isinstance(error, RedisUnreachable) or ctx.cancelled):
            recorder.journal.write("delivery-ended", *run, "refused", monotonic_ms())
        raise
    _end(recorder, ctx, group, body)


def _end(recorder: Recorder, ctx: Context, group: str, body: dict[str, Any]) -> None:
    """Raises ValueError when the message asks for it."""
    attempt = ctx.message.attempt
    fails = attempt <= body.get("failures", 0)
    # a run that was told to stop does not count, whatever it returns
    outcome = "failed" if fails else "done"
    if ctx.cancelled:
        outcome = "stopped"
    recorder.journal.write("delivery-ended", *_run(recorder, ctx, group), outcome, monotonic_ms())
    if fails:
        raise ValueError(f"delivery {attempt} of those that fail")


def _run(recorder: Recorder, ctx: Context, group: str) -> tuple[object, ...]:
    # The attempt does not identify a run: a thread that was told to stop may still go on when its
    # process receives the same delivery again.
    return recorder.journal.path.stem, id(ctx), group, ctx.message.id, ctx.message.attempt
