"""`client.bus`: publish messages, ask questions, and subscribe to both."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Self
from weakref import WeakSet

from coordq.base import tracing
from coordq.base.clock import monotonic
from coordq.base.durations import Duration
from coordq.base.handler_state import blocking_call_hook, is_served, waiting
from coordq.base.ids import is_id, new_id, shard_of
from coordq.base.number_validation import whole
from coordq.engine import dry_run
from coordq.engine.api_base import AsyncAPIBase
from coordq.engine.async_batcher import AsyncBatcher
from coordq.engine.async_concurrency import per_loop, sleep
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import chunks
from coordq.errors import ChannelFull, CoordqError, NotFound, invalid_message, suppress_errors
from coordq.fleet.bus import operations, publishing, request_reply, topology_check
from coordq.fleet.bus.async_reply_waiter import AsyncReplyWaiter
from coordq.fleet.bus.calls import queries
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup, explicit_settings
from coordq.fleet.bus.calls.publish import Reply
from coordq.fleet.bus.calls.queries import (
    ChannelCapacity,
    ChannelView,
    DeliveryLogLine,
    DeliveryReport,
    GroupDelivery,
    GroupView,
    check_delivered,
    get_open_deliveries,
    search_delivery_log,
)
from coordq.fleet.bus.causal import order as causal_order
from coordq.fleet.bus.causal.clock import CausalContext
from coordq.fleet.bus.causal.options import causal_options, check_context
from coordq.fleet.bus.channel import BROADCAST, check_channel, mailbox, shard_of_channel
from coordq.fleet.bus.copies.model import MessageCopy
from coordq.fleet.bus.copies.reader import CopyReader
from coordq.fleet.bus.dead_letters.api import AsyncBusDeadLettersAPI
from coordq.fleet.bus.model import OutgoingMessage
from coordq.fleet.bus.operations import publish_messages
from coordq.fleet.bus.owners import owner_of_caller
from coordq.fleet.bus.publishing import TIMEOUT_S, Item, OverflowPolicy, PublishResult
from coordq.fleet.bus.sender_budgets import pass_on_budgets
from coordq.fleet.bus.subscriptions.async_subscription import AsyncSubscription
from coordq.fleet.bus.subscriptions.group_member import GroupMember
from coordq.fleet.bus.subscriptions.prefetch_buffer import PREFETCH, PrefetchBuffer
from coordq.fleet.bus.subscriptions.received_messages import consumer_group, new_consumer_name
from coordq.fleet.topology.access import AccessView
from coordq.work.handlers.repeats import Outgoing, may_be_in_task, outgoing
from coordq.work.tasks import arguments
from coordq.work.tasks.calls.question_cycle import order_resource
from coordq.work.tasks.earlier_output import flush_earlier_output
from coordq.work.tasks.origin import Origin
from coordq.work.tasks.results.cycle_detector import CycleDetector

if TYPE_CHECKING:
    from coordq.client import AsyncClient
    from coordq.fleet.bus.routed_message import RoutedSendResult
    from coordq.fleet.routing.api import AsyncRoutingAPI

CHANNELS_PAGE: Final = 500


def _outgoing(
    items: Sequence[Item], envelope: dict[str, Any], *, once: object, causal: CausalContext | None
) -> Outgoing[Item] | None:
    """Finds the messages that an earlier run of the calling task has published."""
    # A causal context has to see each of its messages, or later ones would not depend on them.
    if causal is not None or not may_be_in_task():
        return None
    return outgoing(items, partial(publishing.describe_message, shared=envelope | {"once": once}))


class AsyncBusAPI(AsyncAPIBase):
    """Publishes and receives the messages of a namespace.

    A *channel* is a topic or an agent's mailbox. Every consumer group that has subscribed gets each
    message of a channel, and one consumer of the group handles it. A listener's group exists from
    the first start of that listener. If only one version of your code listens to a topic, and that
    version has had no worker for about eleven minutes, the group unsubscribes from the topic.

    A message from a handler has the ID of the task or message that caused it as `causation_id`, and
    shares its `correlation_id`, which is the job's ID by default. Log the `correlation_id` to
    follow one request through several agents.
    """

    def __init__(
        self,
        engine: AsyncEngine,
        routing: AsyncRoutingAPI,
        topology: Callable[..., Awaitable[AccessView]],
    ) -> None:
        super().__init__(engine)
        self.dead_letters = AsyncBusDeadLettersAPI(engine)
        self._routing = routing
        self._topology = topology
        self._batcher = per_loop(
            lambda: AsyncBatcher(engine, publishing.PublishCalls(engine.shards))
        )
        self._replies = per_loop(lambda: AsyncReplyWaiter(engine))
        self._subscriptions: WeakSet[AsyncSubscription] = WeakSet()

    @classmethod
    def _for_client(cls, client: AsyncClient) -> Self:
        """Builds this API as an attribute of a client."""
        return cls(client.engine, client.routing, client.topology.view)

    # -- Publishing messages -----------------------------------------------------------------------

    async def publish(
        self,
        topic: str,
        body: Any,
        /,
        *,
        on_full: str = "wait",
        timeout: Duration | None = TIMEOUT_S,
        once: bool = False,
        causal: CausalContext | None = None,
        **envelope: Any,
    ) -> PublishResult:
        """Publishes a message to a topic. Each consumer group that subscribes receives it.

        The envelope accepts these fields:

        - `priority`: "critical", "normal" or "low".
        - `sender`, `kind`, `correlation_id`, `causation_id`, `schema` and `id`: see `Message`.
        - `trace`: a W3C traceparent. By default, the current trace is used.
        - `expires`: the time after which the message is no longer delivered.
        - `compress`: True compresses a body of 4 KiB or more.
        - `max_hops`: only in a listener, as for `ctx.publish`.
        - `tenant`: the tenant for which the message's listeners run, or "" for no tenant. By
          default, they run for the current handler's tenant.

        Critical messages are delivered first, and low ones wait as long as there are others. Low
        ones are held back when the channel is 80 % full, and critical ones may fill it to 110 %.

        A handler that waits for room frees its slot, but still counts against the limits that you
        have set. A listener that publishes to the channel that its own message came from may fill
        that channel to twice its capacity, and then waits like any other publisher. So give a
        crawler's topic enough room for the pages that it has yet to visit.

        Outside handlers, a second `publish` is a new message, unless you pass `once` and the same
        `id`.

        Args:
            topic: Words separated by dots, such as `orders.created`.
            body: Any JSON value, pydantic model or dataclass, of up to 1 MiB as JSON. It cannot
                hold a `SecretStr`.
            on_full: What to do when the channel is full of unacknowledged messages. "wait" waits up
                to `timeout` for room. "reject" raises ChannelFull. "shed" removes unread
                low-priority messages, and drops the new message if that is not enough. Defaults to
                "wait".
            timeout: Seconds to wait for room, or None to wait indefinitely. Defaults to 30.
            once: If True, nothing is published if a message with the same `id` was sent to this
                topic in the last five minutes. Create the ID with `derive_id` or coordq.new_id().
            causal: Makes the message depend on every message that this context has sent or
                received. Subscriptions with order="causal" receive those messages first.
            **envelope: The fields above.

        Raises:
            InvalidInput: A topic or pattern is not valid (`invalid-topic`), or the message is not
                valid (`invalid-message`).
            InvalidOption: An argument is not valid.
            PayloadTooLarge: The value is too large.
            ChannelFull: The channel has no room for the message.
            RedisFull: Redis has no memory left.
            RedisUnreachable: Redis cannot be reached.
            Refused: `sender` is an agent that may not send to the receiver (`topology-denied`).
        """
        policy = publishing.overflow_policy(on_full, timeout)
        if once is not False:
            policy = publishing.publish_once(policy, once, envelope.get("id"))
        call = _outgoing([(topic, body)], envelope, once=once, causal=causal)
        if call is None:
            return await self._publish_one(topic, body, envelope, policy, causal)
        results = [
            await self._publish_one(topic, body, envelope, policy, causal) for _ in call.positions
        ]
        published: PublishResult = call.complete(results, PublishResult)[0]
        return published

    async def _publish_one(
        self,
        topic: str,
        body: Any,
        envelope: dict[str, Any],
        policy: OverflowPolicy,
        causal: CausalContext | None,
    ) -> PublishResult:
        if dry_run.current():  # Report success, so that the dry run continues past this call.
            return PublishResult(envelope.get("id") or new_id(), receivers=1)
        if topology_check.needs_topology_check(topic, envelope):
            envelope = await self._check_topology(topology_check.allowed, topic, envelope)
        await pass_on_budgets(self._engine)
        await flush_earlier_output()
        with tracing.sending("publish", topic) as add_to_span:
            message = publishing.new_message(self._shards, topic, body, self._with_origin(envelope))
            add_to_span([message])
            if policy.once or causal is not None:
                return (await self._publish([message], policy, causal))[0]
            reply = await self._batcher.get().add((message, policy.mode))
            # If the channel was full, publish this message again on its own, this time waiting for
            # room. The batched attempt did not wait, since that would have delayed the other
            # messages.
            if reply.full and policy.mode == "wait":
                return (await self._publish([message], policy, None))[0]
            return (await operations.read_results(self._engine, [message], [reply], policy))[0]

    async def publish_many(
        self,
        items: Iterable[Item],
        /,
        *,
        on_full: str = "wait",
        timeout: Duration | None = TIMEOUT_S,
        causal: CausalContext | None = None,
        **envelope: Any,
    ) -> list[PublishResult]:
        """Publishes `(topic, body)` or `(topic, body, envelope)` items in order, in batches of 250.

        The arguments and errors are the same as for `publish`, and `timeout` applies to each batch.
        ChannelFull lists the IDs of the rejected messages. All other messages are published, except
        that with `causal`, publishing stops at the first rejected message.
        """
        policy = publishing.overflow_policy(on_full, timeout)
        items = list(items)
        if call := _outgoing(items, envelope, once=False, causal=causal):
            items = call.new(items)
        if topology_check.any_needs_check(items, envelope):
            items = await self._check_topology(topology_check.all_allowed, items, envelope)
        await pass_on_budgets(self._engine)
        await flush_earlier_output()
        with tracing.sending("publish", None) as add_to_span:
            messages = publishing.new_messages(self._shards, items, self._with_origin(envelope))
            add_to_span(messages)
            results = await self._publish(messages, policy, causal)
        return call.complete(results, PublishResult) if call else results

    def _with_origin(self, envelope: dict[str, Any]) -> dict[str, Any]:
        """Keeps a handler's job and budgets from following a message into another namespace."""
        if is_served(self._namespace):
            return envelope
        return {"origin": Origin.of_caller(self._namespace), **envelope}

    async def _check_topology[T](self, check: Callable[..., T], *args: object) -> T:
        """Calls `check` with the agents' topology and `args`, and returns the result.

        Raises Refused (topology-denied) if the topology forbids the message.
        """
        with suppress_errors("topology-denied"):
            return check(await self._topology(), *args)
        # The cached topology denied the message, but may be outdated, so check again with a fresh
        # copy. For example, the recipient may have just become the stand-in for an absent agent.
        return check(await self._topology(max_age=0), *args)

    async def _publish(
        self,
        messages: Sequence[OutgoingMessage],
        policy: OverflowPolicy,
        causal: CausalContext | None,
    ) -> list[PublishResult]:
        """Publishes encoded messages immediately, without batching them with other calls.

        With `causal`, they are published in causal order.
        """
        if causal is None:
            return await publish_messages(self._engine, messages, policy)
        check_context(causal, once=policy.once)
        async with causal.turn_async:
            return await causal_order.publish_in_order(self._engine, messages, policy, causal)

    def derive_id(self, channel: str, origin: str, key: str, /) -> str:
        """Returns a deterministic message ID, for use with `publish(..., once=True)`.

        Args:
            channel: Where the message is published.
            origin: The ID of the message's source, such as a task.
            key: Distinguishes messages that have the same origin.

        Raises:
            InvalidInput: A topic or pattern is not valid (`invalid-topic`).
            InvalidOption: An argument is not valid.
        """
        return publishing.derive_id(channel, origin, key, self._shards)

    async def send(self, agent: str, body: Any, /, **options: Any) -> PublishResult:
        """Sends a message to an agent's mailbox. Options and errors are as for `publish`.

        Raises:
            AgentNotFound: There is no such agent.
        """
        return await self.publish(mailbox(agent), body, **options)

    async def broadcast(
        self, body: Any, /, *, wait: Duration | None = None, **options: Any
    ) -> PublishResult:
        """Sends a message to all agents that have a mailbox. Options are as for `publish`.

        The `sender` is excluded, and so are agents that the topology forbids it to send to.

        With `wait`, a stand-in's acknowledgement also counts for the agent that it replaces.

        Args:
            wait: Seconds to wait until all receivers have acknowledged the message.

        Raises:
            ChannelFull: With `wait`, the message was dropped because the channel was full.
            CoordqError: With `wait`, some agents have not acknowledged it in time
                (`delivery-incomplete`). `facts["missing"]` names their groups, `@<agent>`. The
                message still waits for them.
        """
        wait_s = arguments.timeout("wait", wait)
        published = await self.publish(BROADCAST, body, **options)
        if wait_s is not None and published.shed:
            lags = await operations.read_lags(self._engine, BROADCAST)
            raise ChannelFull(
                f"The broadcast was shed, so no agent got it: {queries.describe_lags(lags)}.",
                channel=BROADCAST,
                group=next(iter(lags), None),
                ids=[published.id],
            )
        if wait_s is not None and published.receivers:
            check_delivered(await self.delivery(published.id, wait=wait_s))
        return published

    async def recent(self, agent: str, /, *, limit: int = 50) -> list[MessageCopy]:
        """Returns copies of the messages from and to an agent, newest first.

        This method consumes nothing, and includes messages that were already handled. Each shard
        keeps about 2,000 copies for all agents together, which expire a day after the last message.
        The copies include the agent's answers and its messages to topics, but no turns of sessions.

        A copy has the first 2 KiB of the body. A broadcast for which a topology names hundreds of
        agents is listed only for its sender. The agent's page in the dashboard shows the same
        copies.

        Args:
            limit: The maximum number of copies. Defaults to 50.

        Raises:
            InvalidInput: The name is not valid (`invalid-name`).
            InvalidOption: The limit is not valid.
        """
        copies = await CopyReader(self._engine, agent).read(whole("limit", limit, 1))
        return copies[::-1]

    async def delivery(self, message_id: str, /, *, wait: Duration | None = None) -> DeliveryReport:
        """Returns the delivery state of a message in each consumer group.

        A shard remembers about its last 50,000 messages, for a day.

        Args:
            wait: Maximum seconds to wait for all groups to acknowledge or give up on the message.

        Raises:
            NotFound: The message is no longer on record, is a session turn, or had no receivers
                (`message-not-found`).
            InvalidInput: `message_id` is not an id (`invalid-message`).
        """
        deadline = monotonic() + (arguments.timeout("wait", wait) or 0)
        pause_s = 0.005
        report = await self._delivery(message_id)
        if wait and not report.ended:
            with waiting(), blocking_call_hook.get()():
                while not report.ended and (left_s := deadline - monotonic()) > 0:
                    await sleep(min(pause_s, left_s))
                    pause_s = min(2 * pause_s, 0.25)
                    report = await self._delivery(message_id)
        return report

    async def _delivery(self, message_id: str) -> DeliveryReport:
        """Builds the current delivery report of a message.

        Raises InvalidInput (invalid-message), NotFound (message-not-found).
        """
        if not isinstance(message_id, str) or not is_id(message_id):
            raise invalid_message(f"{message_id!r:.60} is not an id: pass `publish(...).id`.")
        # Search every shard, starting with the shard encoded in the message ID. The message can be
        # on another shard if its publisher chose the ID.
        for offset in range(self._shards):
            shard = (shard_of(message_id) + offset) % self._shards
            lines = await self._read_delivery_log(shard, message_id)
            while lines:
                states = await self._group_deliveries(shard, lines)
                # Reread the log, and start over if it has changed. A message may have been dropped
                # or dead-lettered since the first read. With the outdated log, we would see only
                # that it is no longer pending, and report it as acknowledged.
                lines_before = lines
                lines = await self._read_delivery_log(shard, message_id)
                if lines == lines_before:
                    channel = lines[-1].place[1:]  # Strip the priority letter.
                    return DeliveryReport(message_id, channel, states)
        raise NotFound(
            f"There is no record of message {message_id}. Check the id: a shard remembers about "
            "its last 50,000 messages for a day, except session turns and messages without "
            "receivers.",
            code="message-not-found",
            id=message_id,
        )

    async def _group_deliveries(
        self, shard: int, lines: Sequence[DeliveryLogLine]
    ) -> tuple[GroupDelivery, ...]:
        """Returns a message's delivery state in each consumer group.

        `lines` come from the delivery log. Only the newest line for each group is used.
        """
        states: dict[str, GroupDelivery] = {}
        for line in lines:
            names = [name for name in line.groups.split(",") if name not in states]
            if line.what in {"dead", "dropped"}:
                states |= {
                    name: GroupDelivery(name, line.what, reason=line.reason) for name in names
                }
                continue
            states |= {name: GroupDelivery(name, "acknowledged") for name in names}
            for page in chunks(names, 100):
                open_deliveries = await self._engine.run(
                    get_open_deliveries(shard, line.place, line.entry_id, page)
                )
                states |= {delivery.group: delivery for delivery in open_deliveries}
        return tuple(
            queries.credit_stand_in(states[name], states)
            for name in sorted(lines[-1].groups.split(","))
        )

    async def _read_delivery_log(self, shard: int, message_id: str) -> list[DeliveryLogLine]:
        """Returns a message's delivery log lines, newest first.

        Returns [] if the line that records its publication is no longer in the log.
        """
        lines = await self._engine.run(search_delivery_log(shard, message_id))
        return lines if lines and lines[-1].what == "published" else []

    async def route(
        self,
        text: str,
        body: Any,
        /,
        *,
        top: int = 1,
        threshold: float | None = None,
        fallback: str | None = None,
        on_full: str = "wait",
        timeout: Duration | None = TIMEOUT_S,
        **envelope: Any,
    ) -> RoutedSendResult:
        """Sends a message to the agents that best match a natural-language description.

        The sender is skipped. So is any agent that the topology forbids, that is offline without a
        stand-in, whose circuit breaker `agent:<name>` is open, or whose mailbox is full. The result
        lists the skipped agents with the reasons. A half-open breaker halves an agent's score.

        Args:
            text: What the message is about, in natural language. It is compared with the interests
                and capabilities of agents, and with declared routes, which may name topics.
            body: Any JSON value.
            top: How many agents receive the message, 1 to 16. Defaults to 1.
            threshold: The minimum similarity, from -1 to 1. By default, as set by
                `client.routing.configure`.
            fallback: The agent or topic (with a dot, or as `topic:<word>`) that receives the
                message when no agent is similar enough. By default, as set by
                `client.routing.configure`.
            on_full: As for `publish`. Defaults to "wait".
            timeout: As for `publish`. Defaults to 30.
            **envelope: As for `publish`, without id, once and causal.

        Raises:
            NoRoute: No agent qualifies, and there is no fallback. If the topology or full mailboxes
                are the cause, Refused (`topology-denied`) or ChannelFull is raised instead.
            CoordqError: The errors of `publish` and `client.routing.route`.
        """
        from coordq.fleet.bus.routed_message import RoutedSendRequest
        from coordq.fleet.bus.routed_send import RoutedSend

        policy = publishing.overflow_policy(on_full, timeout)
        request = RoutedSendRequest(text, body, top, threshold, fallback, policy, envelope)
        topology = await self._topology() if request.sender else None
        await pass_on_budgets(self._engine)
        await flush_earlier_output()
        send = RoutedSend(self._engine, request, self._routing.context, topology)
        while send.result is None:
            decision = await self._routing.route(text, among=send.among)
            await send.send_to_nearest(decision)
        return send.result

    # -- Asking questions and waiting for replies --------------------------------------------------

    async def ask(self, to: str, body: Any, /, *, timeout: Duration = 30.0, **options: Any) -> Any:
        """Sends a question to an agent or a topic, and returns the answer.

        If listeners that handle one message at a time wait for each other's replies, the newest
        question fails, usually within a second. Some cycles are not detected, such as those through
        a suspended task, and end only with the timeout.

        Args:
            to: An agent, or a topic with a dot, or `topic:<word>`. If several consumer groups
                answer, only the first is used.
            timeout: Seconds to wait for the answer. Defaults to 30.
            **options: As for `publish`.

        Raises:
            WaitTimeout: No answer came in time.
            AgentNotFound: There is no such agent.
            NotFound: Nobody subscribes to the topic (`group-not-found`).
            AskFailed: The listener has failed, or is itself waiting for the caller
                (`question-cycle`).
            CoordqError: The errors of `publish`.
        """
        async for reply in self._ask(to, body, timeout, options, parts=False):
            last = reply
        return last.body

    def ask_stream(
        self, to: str, body: Any, /, *, timeout: Duration = 30.0, **options: Any
    ) -> AsyncIterator[Reply]:
        """Sends a question like `ask`, and yields the parts of the answer as they arrive.

        The final part has kind == "last".

        All parts belong to one answer. If the listener is retried and its new answer does not begin
        with the parts already yielded, AnswerRestarted is raised with the whole new answer.

        A listener sends a part with `await ctx.reply(part, last=False)`, and returns the last one.

        Args:
            timeout: Seconds to wait for each part. Defaults to 30.
        """
        return self._ask(to, body, timeout, options, parts=True)

    async def _ask(
        self, to: str, body: Any, timeout: Duration, options: dict[str, Any], *, parts: bool
    ) -> AsyncIterator[Reply]:
        """Publishes a question and yields its replies: all parts, or only the last one."""
        dry_run.refuse("A question to another agent")
        limit_s = request_reply.limit(timeout)
        channel = request_reply.channel_of(to)
        options.setdefault("id", publishing.new_message_id(channel, self._shards))
        if owner_id := owner_of_caller(self._namespace):
            options["owner_id"] = owner_id
        with self._replies.get().expect() as replies:
            envelope = request_reply.envelope(replies.address, limit_s, options)
            detector = CycleDetector(self._engine, envelope["kind"])
            published = await self.publish(channel, body, **envelope)
            request_reply.check_received(to, published.receivers)
            collector = request_reply.ReplyCollector(published.id, to, limit_s, parts=parts)
            needs: tuple[str, ...] = ()
            # Enable deadlock detection only if exactly one consumer group received the question.
            # With several groups, one may be blocked by this caller while another still answers.
            if published.receivers == 1:
                needs = (published.id, channel, order_resource(channel))
            while not collector.ended:
                deadline = monotonic() + limit_s
                with waiting():
                    while True:
                        reply = await replies.next(detector.block_s(deadline - monotonic()))
                        if reply is not None and collector.counts(reply):
                            break
                        if reply is None and monotonic() >= deadline:
                            raise collector.too_late()
                        await detector.check(needs)
                for part in collector.take(reply):
                    yield part

    # -- Subscribing to channels -------------------------------------------------------------------

    def subscribe(
        self,
        *patterns: str,
        group: str | None = None,
        consumer: str | None = None,
        prefetch: int = PREFETCH,
        visibility_timeout: Duration | None = None,
        max_deliveries: int | None = None,
        ordered: bool | None = None,
        idle_timeout: Duration | None = None,
        order: str | None = None,
        causal_timeout: Duration | None = None,
        causal_buffer_size: int | None = None,
        causal: CausalContext | None = None,
    ) -> AsyncSubscription:
        """Subscribes to future messages on the topics that match a pattern, such as `orders.*`.

        Call `ack()` on each delivery, or `nack()` to have it delivered again, and
        `extend_visibility()` during long work. A crashed consumer uses up one delivery of each
        message that it held. To read an agent's mailbox, subscribe to `"@billing"`, and answer
        questions with `delivery.reply(body)`.

        A consumer without a group misses messages while it is disconnected, or if it freezes for
        about 10 seconds while its channel is full. If it crashes, it can block publishers for that
        long.

        An open subscription outlasts an outage of Redis, and logs one warning about it. A loop over
        it waits, and so do `ack`, `nack` and a final `reply`. `receive(timeout=5)` returns None,
        but with the sync client it can be late by up to `redis_timeout`. Opening and closing a
        subscription do not wait, and raise RedisUnreachable. If Redis comes back without its data,
        a subscription to a named group or a mailbox raises NotFound.

        Causal order keeps an answer from overtaking its question across topics or priorities.
        Listeners cannot use it, because the processes of a worker share their group.

            me = coordq.CausalContext("ada")
            with client.bus.subscribe("talk.*", order="causal", causal=me) as talk:
                client.bus.publish("talk.asked", "north?", priority="low", causal=me)
                client.bus.publish("talk.told", "south!", priority="critical", causal=me)
                print(talk.receive(timeout=5).body)  # north?

        Args:
            *patterns: `*` matches one word, and a final `**` matches any number of words.
                `@<agent>` is an agent's mailbox. Without patterns, an existing group is unchanged.
                A group subscribes to the patterns of all its live consumers.
            group: The consumer group to join, whose consumers share its messages. By default, a
                private group is created, which receives all messages and ends with the
                subscription. An existing group keeps any setting that you omit.
            consumer: A consumer name that stays the same across restarts. After a restart, the
                consumer immediately receives its unacknowledged messages again.
            prefetch: The maximum number of messages to fetch at a time. A consumer fetches only as
                many as it handles in 50 ms, so a slow consumer does not prefetch. Defaults to 16.
            visibility_timeout: Seconds until an unacknowledged message is delivered to another
                consumer. A new group uses 30.
            max_deliveries: The number of deliveries after which a message becomes a dead letter. A
                new group uses 5.
            ordered: Delivers the messages of a topic one at a time, in order.
            idle_timeout: How many seconds messages may wait without any consumer before a
                supervisor deletes the group, and makes them dead letters. 0 means no limit. By
                default the group stays, but after a day it stops blocking a full topic.
            order: "causal" makes this the only consumer of the group. Each message then arrives
                after the messages that it depends on, which publishers declare with `causal=`.
            causal_timeout: How many seconds a message waits for its dependencies (5 by default).
                It is then delivered with `delivery.missing` set, and a bus-order-gap event is
                recorded.
            causal_buffer_size: How many messages may wait for dependencies (256 by default).
            causal: Messages published with this context depend on all messages received here.

        Raises:
            InvalidInput: A topic or pattern is not valid (`invalid-topic`), or a name is not valid
                (`invalid-name`).
            InvalidOption: An argument is not valid.
            NotFound: There is no such group (`group-not-found`).
            Conflict: With order="causal", the group has another consumer.
        """
        settings = {
            "visibility": visibility_timeout,
            "max_deliveries": max_deliveries,
            "ordered": ordered,
            "abandon": idle_timeout,
        }
        requested_group = consumer_group(patterns, group, **settings)
        options = causal_options(order, causal_timeout, causal_buffer_size, causal, ordered=ordered)
        name = new_consumer_name() if consumer is None else arguments.claimant(consumer)
        member = GroupMember(self._engine, requested_group, name, explicit_settings(settings))
        if options is None:
            buffer = PrefetchBuffer(self._engine, member, prefetch)
        else:
            buffer = causal_order.CausalPrefetchBuffer(self._engine, member, prefetch, options)
        subscription = AsyncSubscription(self._engine, buffer)
        self._subscriptions.add(subscription)
        return subscription

    # -- Managing consumer groups and channels -----------------------------------------------------

    async def groups(self) -> list[GroupView]:
        """Returns all consumer groups with their lags, sorted by name.

        A group's `lag` is the number of messages that it has not read or not acknowledged, in all
        its topics. It includes the events that the group subscribes to, and the turns of sessions
        that are addressed to an agent. A large lag of recent messages indicates a burst, while a
        growing `oldest_age_ms` means that the group is stuck or too slow.

        The dashboard shows the lags under Agents, Topics. The metrics are
        `coordq_consumer_group_lag` and `coordq_consumer_group_oldest_message_age_seconds`.
        """
        return await operations.with_lags(self._engine, await operations.groups(self._engine))

    async def group(self, name: str) -> GroupView:
        """Returns one consumer group with its lag.

        Raises:
            NotFound: There is no such group (`group-not-found`).
        """
        view = await operations.group(self._engine, name)
        return (await operations.with_lags(self._engine, [view], name))[0]

    async def add_group(self, group: ConsumerGroup) -> None:
        """Creates or updates a consumer group. From now on, matching messages are kept for it."""
        await operations.add_group(self._engine, group)

    async def delete_group(self, name: str) -> None:
        """Deletes a consumer group, with the messages that wait for it.

        The bus cannot tell an agent that you have renamed, removed or moved to other queues from an
        agent that is down, so delete its old groups yourself.

        If you rename or remove only a listener, the new workers log a warning when the last old
        worker has stopped, and deal with the old group:

        - If exactly one new listener in the same module has the same patterns, it counts as
          renamed. It gets the messages that only the old group had, possibly after newer ones, and
          the old group is removed. For 30 days, it also gets the old group's dead letters that you
          requeue. A rollback works in the same way.
        - In all other cases, and for listeners of events, the group keeps its messages for a
          rollback, for up to a day. While their topic is full, the oldest become dead letters, so
          that publishers can continue.

        Nothing happens to a group that another agent shares, or while none of the agent's workers
        runs. A subscription keeps the old group in use only if it also passes the group's patterns.

        After a day, a supervisor removes the group of a listener that you have deleted from your
        code, and a mailbox that exists only for sessions. The waiting messages become dead letters,
        which you can requeue once the group exists again.

        Raises:
            NotFound: There is no such group (`group-not-found`).
        """
        await operations.delete_group(self._engine, name)

    async def channels(self, *, limit: int = 100) -> list[ChannelView]:
        """Returns topics and mailboxes that hold messages, the most recently used first."""
        whole("limit", limit)
        page_size = min(CHANNELS_PAGE, limit)
        channels: list[ChannelView] = []
        for shard in range(self._shards):
            for offset in range(0, limit, CHANNELS_PAGE):
                page = await self._engine.run(
                    queries.list_channels(shard, offset=offset, limit=page_size)
                )
                channels += page
                if len(page) < page_size:
                    break
        channels.sort(key=lambda view: (-view.used_ms, view.name))
        return channels[:limit]

    async def full_channels(self) -> list[ChannelView]:
        """Returns the topics and mailboxes that are full, sorted by name.

        Each channel's `slowest_group` names the group that causes the backlog.

        A channel counts as full from the moment it has no room until a fifth of its messages are
        gone. The dashboard lists full topics under "Needs attention", and the alert is
        `CoordqChannelFull`. `coordq doctor` and `coordq fleet check` warn of groups that have
        messages and no consumer, and fail once a topic is full.
        """
        return await operations.full_channels(self._engine)

    async def channel(self, name: str) -> ChannelView:
        """Returns one topic or mailbox.

        Raises:
            NotFound: There is no such channel (`channel-not-found`).
            InvalidInput: A topic or pattern is not valid (`invalid-topic`).
        """
        shard = shard_of_channel(check_channel(name), self._shards)
        channels = await self._engine.run(queries.list_channels(shard, name))
        if not channels:
            raise NotFound(
                f"Channel {name!r} has no messages and no recent activity: see `coordq bus list`.",
                code="channel-not-found",
            )
        return channels[0]

    async def set_channel_capacity(
        self, channel: str, *, max_entries: int | None = None, max_bytes: int | None = None
    ) -> ChannelCapacity:
        """Limits the number and size of a channel's unacknowledged messages. Returns the limits.

        Without a setting, the limits are 10,000 messages and 32 MiB. A limit that you leave out
        keeps the value that has applied to the channel so far.

        Args:
            channel: A topic, a mailbox, or a pattern; `**` sets the default for all channels.
            max_entries: The maximum number of messages. 0 removes the setting for both limits.
            max_bytes: The maximum total size of the messages.

        Raises:
            InvalidInput: A topic or pattern is not valid (`invalid-topic`).
            InvalidOption: An argument is not valid.
        """
        set_capacity = partial(
            queries.set_channel_capacity, entries=max_entries, max_bytes=max_bytes
        )
        capacity = await self._engine.run(set_capacity(0, channel))
        # Copy the result to the other shards, since the caller may have left out one limit.
        both = {"entries": capacity.max_entries, "max_bytes": capacity.max_bytes}
        for shard in range(1, self._shards):
            await self._engine.run(set_capacity(shard, channel, **both))
        return capacity

    async def channel_capacities(self) -> list[ChannelCapacity]:
        """Returns the capacities set with `set_channel_capacity`, sorted by channel or pattern."""
        return await self._engine.run(queries.get_channel_capacities(0))

    async def close(self) -> None:
        """Sends pending messages, closes subscriptions, and stops waiting for replies."""
        for subscription in list(self._subscriptions):
            # Ignore errors. No messages are lost, since they are redelivered after their visibility
            # timeout.
            with suppress(CoordqError):
                await subscription.close()
        await self._batcher.close()
        await self._replies.close()
