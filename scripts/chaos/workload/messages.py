"""The messages of one producer, and its sessions, drawn from its seed.

When Redis does not answer, a message is sent again under a new id: only acknowledged messages
count. A turn of a session is repeated under the same key, which has one effect. A burst is larger
than the capacity of its channel: the producer waits with the rest until there is room. Now and then
the producer sends messages to itself, see `self_mailbox`.
"""

from __future__ import annotations

import random
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from chaos.history.journal import Journal, monotonic_ms
from chaos.workload.listeners import (
    BURST_TOPIC,
    CATALOG,
    CATALOG_KINDS,
    CATALOG_TOPICS,
    DELIVERIES,
    FANOUT_TOPIC,
    IN_THREADS,
    MAILBOXES,
    PARTICIPANTS,
    TOPICS,
    VISIBILITY_S,
)
from chaos.workload.retry import retry_until_accepted
from chaos.workload.self_mailbox import MESSAGES_PER_ROUND, SelfMailbox
from coordq import new_id
from coordq.errors import ChannelFull, NotFound, is_error, suppress_errors
from coordq.fleet.bus.channel import LANES, shard_of_channel
from coordq.fleet.bus.sessions.arguments import SessionSpeaker

if TYPE_CHECKING:
    from coordq import Client

TURNS: Final = 10
"""Turns of a session; as many more are answers."""
CHANNELS: Final = {
    **dict.fromkeys(TOPICS, 24),
    **dict.fromkeys(MAILBOXES, 7),
    **dict.fromkeys((*CATALOG_TOPICS, f"@{CATALOG}"), 6),
    FANOUT_TOPIC: 8,
    BURST_TOPIC: 1,
    "session": 80,
}
PRIORITIES: Final = {"normal": 70, "critical": 15, "low": 15}
BODIES: Final = {"quick": 700, "sleep": 180, "flaky": 100, "failing": 10, "slow": 10}
BURST: Final = 30
"""Messages of a burst."""
PAUSE_S: Final = 0.005
"""How long each of them takes."""
SELF_MESSAGES_FIRST: Final = 10
SELF_MESSAGES_EVERY: Final = 200
"""Messages to itself are first sent after so many messages and turns, and then after so many
more."""
SLOW_TIMEOUTS: Final = 1.1
"""A slow message takes so many visibility timeouts."""


class PlannedMessage(NamedTuple):
    """What to send, and where."""

    channel: str
    """A topic, a mailbox, or "session"."""
    priority: str
    body: dict[str, Any]
    kind: str = ""


def planned_message(
    seed: int, producer: int, number: int, visibility_s: float = VISIBILITY_S
) -> PlannedMessage:
    """Message number `number` of a producer; the same each time."""
    rng = random.Random(f"{seed} message {producer} {number}")
    channel = _one_of(rng, CHANNELS)
    kind = _one_of(rng, BODIES)
    body: dict[str, Any] = {}
    if channel == BURST_TOPIC:
        return PlannedMessage(channel, "normal", {"seconds": PAUSE_S})
    if kind == "slow" and channel != "session" and channel not in IN_THREADS:
        body = {"seconds": SLOW_TIMEOUTS * visibility_s, "failures": 1}
    elif kind == "sleep":
        body["seconds"] = round(rng.uniform(0.01, 0.2), 3)
    elif kind == "flaky" or (kind == "failing" and channel not in TOPICS):
        body["failures"] = 1
    elif kind == "failing":
        body["failures"] = DELIVERIES
    message_kind = rng.choice(CATALOG_KINDS) if channel == f"@{CATALOG}" else ""
    return PlannedMessage(channel, _one_of(rng, PRIORITIES), body, message_kind)


def _one_of(rng: random.Random, shares: dict[str, int]) -> str:
    return rng.choices(list(shares), list(shares.values()))[0]


class MessageProducer:
    """Sends the messages of one producer. Sessions of an earlier process are left as they are."""

    def __init__(
        self,
        seed: int,
        producer: int,
        journal: Journal,
        sent: int,
        visibility_s: float = VISIBILITY_S,
    ) -> None:
        """`sent` is how many messages and turns were acknowledged to earlier processes."""
        self._seed = seed
        self._producer = producer
        self._journal = journal
        self._sent = sent
        self._visibility_s = visibility_s
        self._next_self_messages = sent + SELF_MESSAGES_FIRST
        self._self_mailbox = SelfMailbox(producer, journal)
        self._session = ""
        self._turns = TURNS
        self._finished_sessions: deque[str] = deque()
        """Sessions in which all turns of the producer were said."""

    def keep_up(self, client: Client, done: int, *, share: float) -> None:
        """Sends messages until there are `share` for each of the `done` tasks."""
        while self._sent < share * done:
            if self._sent >= self._next_self_messages:
                self._next_self_messages = self._sent + SELF_MESSAGES_EVERY
                self._self_mailbox.send_and_receive(client, partial(self._send_to_self, client))
                self._sent += MESSAGES_PER_ROUND
                continue
            planned = planned_message(self._seed, self._producer, self._sent, self._visibility_s)
            if planned.channel == "session":
                self._say_turn(client, planned)
                self._sent += 1
            elif planned.channel == BURST_TOPIC:
                self._publish_burst(client, planned)
                self._sent += BURST
            else:
                retry_until_accepted(partial(self._publish, client, planned))
                self._sent += 1

    def finish(self, client: Client) -> None:
        """Receives what is left in the producer's own mailbox."""
        self._self_mailbox.receive_rest(client)

    # -- messages ------------------------------------------------------------------------------

    def _send_to_self(self, client: Client, channel: str, priority: str) -> int:
        publish = partial(self._publish, client, PlannedMessage(channel, priority, {}))
        sent_ms: int = retry_until_accepted(partial(self._self_mailbox.publish, client, publish))
        return sent_ms

    def _publish(self, client: Client, planned: PlannedMessage) -> int:
        """Publishes one message; returns when it was acknowledged."""
        message_id = self._new_id(client, planned)
        requested_ms = monotonic_ms()
        published = client.bus.publish(
            planned.channel,
            planned.body,
            kind=planned.kind,
            priority=planned.priority,
            id=message_id,
        )
        stream = f"{LANES[planned.priority]}{planned.channel}"
        return self._acknowledged(
            "published", message_id, stream, published.receivers, requested_ms
        )

    def _publish_burst(self, client: Client, planned: PlannedMessage) -> None:
        """Publishes more than fits, records how many were rejected, and waits with these."""
        left = BURST
        on_full = "reject"
        while left:
            accepted = retry_until_accepted(
                partial(self._publish_many, client, planned, left, on_full)
            )
            if accepted < left:
                self._journal.write("channel-full", planned.channel, left - accepted)
            left = left - accepted
            on_full = "wait"

    def _publish_many(
        self, client: Client, planned: PlannedMessage, amount: int, on_full: str
    ) -> int:
        """Publishes so many at once; returns how many were accepted."""
        ids = [self._new_id(client, planned) for _ in range(amount)]
        requested_ms = monotonic_ms()
        items = [(planned.channel, planned.body, {"id": one_id}) for one_id in ids]
        try:
            client.bus.publish_many(items, on_full=on_full)
        except ChannelFull as error:
            full = set(error.facts["ids"])
            ids = [one_id for one_id in ids if one_id not in full]
        for one_id in ids:
            self._acknowledged("published", one_id, f"n{planned.channel}", 1, requested_ms)
        return len(ids)

    def _new_id(self, client: Client, planned: PlannedMessage) -> str:
        message_id = new_id(shard_of_channel(planned.channel, client.engine.shards))
        self._journal.write("publishing", message_id)
        return message_id

    # -- sessions ------------------------------------------------------------------------------

    def _say_turn(self, client: Client, planned: PlannedMessage) -> None:
        if self._turns == TURNS:
            self._begin(client)
        self._turns += 1
        speaker = PARTICIPANTS[self._turns % 2]
        body = planned.body | {"n": self._turns}
        requested_ms = monotonic_ms()

        def attempt() -> Any:
            session_speaker = SessionSpeaker(self._session, speaker, key=f"turn-{self._turns}")
            return client.sessions._for_handler(session_speaker).say(body)  # noqa: SLF001

        try:
            turn = retry_until_accepted(attempt)
        except NotFound as error:  # a failover has lost the session
            if not is_error(error, "session-not-found"):
                raise
            self._session = ""
            self._turns = TURNS
            return
        self._acknowledged("turn-said", turn.id, f"n~{self._session}", turn.turn, requested_ms)

    def _begin(self, client: Client) -> None:
        """Opens the next session, and closes the oldest one that has all its answers."""
        if self._session:
            self._finished_sessions.append(self._session)
        if self._finished_sessions:
            self._end(client, self._finished_sessions.popleft())
        self._session = new_id(self._sent % client.engine.shards)
        self._turns = 0
        retry_until_accepted(
            partial(client.sessions.open, participants=PARTICIPANTS, id=self._session)
        )

    def _end(self, client: Client, session_id: str) -> None:
        """Closes a session; keeps it for later when some turns have no answer yet."""
        session = client.sessions.get(session_id)
        with suppress_errors("session-not-found"):
            if retry_until_accepted(session.get).last_turn < 2 * TURNS:
                self._finished_sessions.append(session_id)
            else:
                retry_until_accepted(partial(session.close, "all was said"))

    def _acknowledged(
        self, kind: str, id_: str, stream: str, number: int, requested_ms: int
    ) -> int:
        ms = monotonic_ms()
        self._journal.write(kind, id_, self._producer, stream, number, requested_ms, ms)
        return ms
