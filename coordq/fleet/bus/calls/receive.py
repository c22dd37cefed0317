"""Delivers messages: a consumer settles the last ones and receives more in one round trip."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, NamedTuple

from coordq.base.untrusted_data import count_or_zero
from coordq.engine.call import Argument, Call, NamedArguments, paged
from coordq.engine.codes import CHANNEL, LANE, RECEIVE_MODE, SETTLEMENT, SUSPICION
from coordq.fleet.bus.channel import PRIORITIES
from coordq.fleet.bus.model import Message, read_message

BATCH_MAX: Final = 500
EVENTS: Final = LANE.EVENTS
"""The place of events of coordq, which are in the event stream of the shard."""
SUSPECT: Final = SUSPICION.SUSPECT
"""A message that crashed processes have held. It runs alone, to show whether it is the cause."""
CRASHED: Final = SUSPICION.CRASHED_ALONE
"""A suspect whose process has crashed while it ran alone."""
TRACEBACK_SEPARATOR: Final = "\x1f"
"""In the reason of a settlement, a traceback may follow this character."""

ListenerLimits = dict[str, dict[str, int]]
"""By group and route: how many messages each listener of a worker has room for."""


class ReceivedEntry(NamedTuple):
    """A message that was delivered to a consumer, with everything that is needed to settle it."""

    group: str
    place: str
    """The letter of the priority and the channel, such as `norders.created`; `e` for events."""
    entry_id: str
    """Its id in the Redis stream."""
    size: int
    """Bytes of its fields."""
    attempt: int
    """Number of this delivery to the group, from 1."""
    header: bytes
    body: bytes
    expires_ms: int = 0
    channel: str = ""
    """The original channel of a requeued dead letter; "" if it is that of `place`."""
    suspicion: str = ""
    """For workers: SUSPECT, CRASHED or ""."""
    tried: tuple[str, ...] = ()
    """For workers: the routes of the listeners that could not read it."""
    counted: bool = True
    """False: it was prefetched, and this delivery counts only after `start_deliveries`."""

    def message(self) -> Message:
        """The message. Raises ValueError if coordq did not write it."""
        channel_name, priority, is_session = _parse_place(self.place)
        turn = int(self.entry_id.partition("-")[0]) if is_session else 0
        channel = self.channel or channel_name
        return read_message(
            channel,
            priority,
            self.header,
            self.body,
            attempt=self.attempt,
            expires_ms=self.expires_ms,
            turn=turn,
        )


@lru_cache(maxsize=1024)
def _parse_place(place: str) -> tuple[str, str, bool]:
    """The channel and priority of a place, and whether it is a session."""
    return place[1:], PRIORITIES.get(place[0], "normal"), place[1:2] == CHANNEL.SESSION


@dataclass(frozen=True, slots=True)
class Settlement:
    """The outcome of messages of one group from one place."""

    action: str
    """a (acknowledged), n (rejected), r (returned, which is no delivery) or d (dead letter).

    Workers also use p (returned and deferred for a listener), s (a suspect begins to run) and
    x (dropped, with a reason).
    """
    group: str
    place: str
    entries: tuple[tuple[str, int], ...]
    """Up to 500 entry ids, with the size if acknowledged, else with the attempt."""
    delay_ms: int = 0
    """For n: time until the redelivery."""
    reason: str = ""
    """For d, and for n after the last delivery: the reason of the dead letter. For p: the route."""


@dataclass(frozen=True, slots=True)
class ReceiveResult:
    """The result of receiving."""

    entries: tuple[ReceivedEntry, ...]
    next_due_ms: int | None
    """Time until the next redelivery; None if there is none."""
    more: bool
    """Whether there may be more messages now."""
    missing_groups: tuple[str, ...]
    """Groups that do not exist."""


def ack_and_receive(
    shard: int,
    consumer: str,
    groups: Sequence[str],
    *,
    limit: int,
    nonce: str,
    settlements: Sequence[Settlement] = (),
    is_first_call: bool = False,
    listener_limits: ListenerLimits | None = None,
    interrupt_wait: bool = False,
    prefetch: bool = False,
    hold_ms: int = 0,
) -> Call[ReceiveResult]:
    """Settle messages, and receive up to `limit` (0 to 500) new ones for some groups.

    consumer: the name of the consumer, which stays the same after a restart. is_first_call: whether
    this is its first call; then messages that an earlier process of that name held are redelivered
    at once.
    prefetch: the messages may wait for a handler, see `ReceivedEntry.counted`.
    hold_ms: a worker holds them for so long at least, whatever the visibility time is.
    nonce: new for every call, and the same if a call is repeated.
    listener_limits: given by workers, for all groups. interrupt_wait: wake that worker's waiter.
    """
    lines = [" ".join(groups)]
    if listener_limits is not None:
        lines += (str(int(interrupt_wait)), *(_limits_line(listener_limits[one]) for one in groups))
    settled: list[Argument] = []
    for settlement in settlements:
        ids, numbers = zip(*settlement.entries, strict=True)
        if settlement.action == SETTLEMENT.ACK:
            detail = str(sum(numbers))
        else:
            detail = f"{settlement.delay_ms} {settlement.reason}"
        settled += (settlement.action, settlement.group, settlement.place, detail)
        settled += (" ".join(map(str, numbers)), len(ids), *ids)
    mode = RECEIVE_MODE.PREFETCH if prefetch else hold_ms
    args: NamedArguments = {
        "consumer": consumer,
        "nonce": nonce,
        "want": min(limit, BATCH_MAX),
        "join": f"{is_first_call:d}{mode}",
        "groups": "\n".join(lines),
        "settlements": settled,
    }
    return paged("bus/ack_and_receive", shard, args, _read_result)


def _limits_line(routes: dict[str, int]) -> str:
    line = str(max(routes.values()))
    for name, room in routes.items():
        line += f" {name} {room}"
    return line


def settle_all(action: str, given: Sequence[ReceivedEntry], **more: Any) -> list[Settlement]:
    """Settlements with the same action for many messages."""
    places: dict[tuple[str, str], list[tuple[str, int]]] = {}
    for each in given:
        number = each.size if action == SETTLEMENT.ACK else each.attempt
        places.setdefault((each.group, each.place), []).append((each.entry_id, number))
    return [
        Settlement(action, group, place, tuple(entries[at : at + BATCH_MAX]), **more)
        for (group, place), entries in places.items()
        for at in range(0, len(entries), BATCH_MAX)
    ]


def _read_result(reply: Any) -> ReceiveResult:
    _, words, next_due_ms, more, missing = reply
    given: list[ReceivedEntry] = []
    at = 0
    while at < len(words):
        group, place, *numbers = words[at].decode().split(" ")
        attempt, amount, width = map(int, numbers[:3])
        end = at + 1 + width * amount
        ids, texts, *rest = (words[at + column : end : width] for column in range(1, width + 1))
        parts = zip(texts, *rest, strict=True) if rest else [one.partition(b"\n") for one in texts]
        batch = [
            ReceivedEntry(
                group, place, entry.decode(), len(header) + len(body), attempt, header, body
            )
            for entry, (header, _, body) in zip(ids, parts, strict=True)
        ]
        for note in numbers[3:]:
            tried = tuple(filter(None, note[1:].split(",")))
            batch = [one._replace(suspicion=note[0].strip("-"), tried=tried) for one in batch]
        if attempt < 0:
            batch = [each._replace(attempt=-attempt, counted=False) for each in batch]
        given += map(_with_details, batch, rest[0]) if rest else batch
        at = end
    return ReceiveResult(
        tuple(given),
        None if next_due_ms < 0 else next_due_ms,
        more == 1,
        tuple(name.decode() for name in missing),
    )


def _with_details(given: ReceivedEntry, details: bytes) -> ReceivedEntry:
    """Add when a message expires, and the channel of a requeued one."""
    expires, _, channel = details.decode(errors="replace").partition(" ")
    is_plain = not expires and not channel
    return given if is_plain else given._replace(expires_ms=count_or_zero(expires), channel=channel)


def extend_consumer(shard: int, consumer: str, *, keep_s: float, hold_ms: int = 0) -> Call[int]:
    """Extend all messages that a consumer holds. keep_s: its longest visibility time."""
    return Call("bus/extend_consumer", shard, (consumer, round(keep_s * 1000), hold_ms), int)


def extend_visibility(
    shard: int, consumer: str, held: Sequence[ReceivedEntry], *, hold_ms: int = 0
) -> Call[int]:
    """Extend the visibility time of messages. Returns how many this consumer still holds."""
    args: list[Argument] = [consumer, hold_ms]
    for each in settle_all(SETTLEMENT.ACK, held):
        args += (each.group, each.place, len(each.entries), *(entry for entry, _ in each.entries))
    return Call("bus/extend_visibility", shard, tuple(args), int)


def start_deliveries(shard: int, consumer: str, held: Sequence[ReceivedEntry]) -> Call[list[int]]:
    """Count a page of prefetched messages as delivered. Returns 1 for each that is still held."""
    args: list[Argument] = [consumer]
    for each in held:
        args += (each.group, each.place, each.entry_id, each.attempt)
    return Call("bus/start_deliveries", shard, tuple(args), list)
