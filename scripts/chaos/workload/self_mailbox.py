"""Messages of a producer to itself: a critical one has to overtake others.

Workers receive messages as they are published, and many ahead. So a message seldom waits long
enough to be overtaken. Here it does. Nobody reads the mailbox until the producer has sent some
messages, a critical one, and later more. All of them wait together, and the critical one must come
first.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from chaos.history.journal import Journal, monotonic_ms
from chaos.workload.listeners import MANY_DELIVERIES, OVERTAKE_MS, PRODUCER_MAILBOX, VISIBILITY_S
from chaos.workload.retry import retry_until_accepted
from coordq.errors import AgentNotFound, NotFound, is_error
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup

if TYPE_CHECKING:
    from coordq import Client
    from coordq.fleet.bus._sync.delivery import Delivery
    from coordq.fleet.bus.subscriptions.sync_subscription import Subscription

BEFORE: Final = 2
"""Messages before the critical one."""
AFTER: Final = 7
"""Messages after the critical one, which it overtakes."""
MESSAGES_PER_ROUND: Final = BEFORE + 1 + AFTER
PAUSE_S: Final = 0.002
"""How long each takes, so that no two begin in the same millisecond."""
TICK_S: Final = 0.02

Send = Callable[[str, str], int]
"""Sends a message to a channel with a priority; returns when it was acknowledged, in ms."""


class SelfMailbox:
    """The mailbox that one producer reads itself."""

    def __init__(self, producer: int, journal: Journal) -> None:
        self.name = f"{PRODUCER_MAILBOX}{producer}"
        self._journal = journal

    def send_and_receive(self, client: Client, send: Send) -> None:
        """Sends a round of messages, then receives all, also those that an earlier process left."""
        retry_until_accepted(partial(self.make, client))
        for _ in range(BEFORE):
            send(self.name, "normal")
        sent_ms = send(self.name, "critical")
        while monotonic_ms() <= sent_ms + OVERTAKE_MS:
            time.sleep(TICK_S)
        for _ in range(AFTER):
            send(self.name, "normal")
        self._receive_all(client)

    def publish(self, client: Client, publish: Callable[[], Any]) -> Any:
        """Publishes once. A mailbox that a failover has lost is made again."""
        try:
            return publish()
        except AgentNotFound:
            self.make(client)
            raise

    def make(self, client: Client) -> None:
        """Makes the mailbox, so that messages wait in it."""
        client.bus.add_group(
            ConsumerGroup(self.name, visibility_s=VISIBILITY_S, max_deliveries=MANY_DELIVERIES)
        )

    def receive_rest(self, client: Client) -> None:
        """Receives all that is left, including messages that an earlier process held."""
        while retry_until_accepted(partial(self._left, client)):
            self._receive_all(client)
            time.sleep(TICK_S)

    def _left(self, client: Client) -> int:
        try:
            view = client.bus.group(self.name)
        except NotFound as error:
            if not is_error(error, "group-not-found"):
                raise
            return 0
        return view.unread_streams + view.in_flight

    def _receive_all(self, client: Client) -> None:
        # always the same consumer, so that what an earlier process held comes at once
        subscribe = partial(
            client.bus.subscribe,
            self.name,
            consumer=self.name[1:],
            visibility_timeout=VISIBILITY_S,
            max_deliveries=MANY_DELIVERIES,
        )
        subscription = retry_until_accepted(subscribe)
        while (delivery := retry_until_accepted(partial(_next, subscription))) is not None:
            self._handle(delivery)
            retry_until_accepted(delivery.ack)
        retry_until_accepted(subscription.close)

    def _handle(self, delivery: Delivery) -> None:
        message = delivery.message
        run = (self._journal.path.stem, 0, self.name, message.id, message.attempt)
        self._journal.write("delivery-began", *run, monotonic_ms())
        time.sleep(PAUSE_S)
        self._journal.write("delivery-ended", *run, "done", monotonic_ms())


def _next(subscription: Subscription) -> Delivery | None:
    """Returns the next message; None when there is none, or the mailbox is gone."""
    try:
        return subscription.receive(0)
    except NotFound as error:
        if not is_error(error, "group-not-found"):
            raise
        return None
