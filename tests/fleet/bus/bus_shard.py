"""Operations of publishers and consumers on one shard, one call each.

They run on a real server. Tests do not wait: `pass_time` moves stored times into the past.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import count
from typing import Any

from coordq.engine import keys
from coordq.engine.call import Argument, Call
from coordq.engine.sync_engine import Engine
from coordq.fleet.bus import keys as bu_keys
from coordq.fleet.bus.calls import consumer_group as groups
from coordq.fleet.bus.calls import queries
from coordq.fleet.bus.calls.consumer_group import BusCleanupPage, ConsumerGroup, RemovedGroup
from coordq.fleet.bus.calls.consumer_group import cleanup as sweep
from coordq.fleet.bus.calls.publish import PublishReply, publish
from coordq.fleet.bus.calls.receive import ReceivedEntry, ReceiveResult, ack_and_receive, settle_all
from coordq.fleet.bus.dead_letters.calls import DeadMessage, list_dead_letters
from coordq.fleet.bus.model import OutgoingMessage, encode_message
from tests.lua_keys import lua_key

ENTRY_BYTES = 100
_nonces = count(1)


def nonce() -> str:
    """A nonce that no other call has, also in other processes."""
    return f"n{os.getpid()}-{next(_nonces)}"


class BusShard:
    """One shard of a namespace."""

    def __init__(self, engine: Engine, shard: int = 0) -> None:
        self.engine = engine
        self.shard = shard
        self.root = keys.root(engine.namespace, shard)

    def run(self, call: Call[Any]) -> Any:
        """Run a call."""
        return self.engine.run(call)

    def execute(self, *words: Argument) -> Any:
        """Run a Redis command."""
        return self.engine.execute(self.shard, *words)

    # -- operations ----------------------------------------------------------------------------

    def new_group(self, name: str, *patterns: str, **options: Any) -> str:
        """Create a group, or change it."""
        self.run(groups.subscribe(self.shard, groups.new_group(name, *patterns, **options)))
        return name

    def subscribe(self, group: ConsumerGroup) -> None:
        """Create a group."""
        self.run(groups.subscribe(self.shard, group))

    def publish(
        self, channel: str, *bodies: Any, mode: str = "wait", **options: Any
    ) -> list[PublishReply]:
        """Publish messages to one channel."""
        outgoing = [encode_message(channel, body, **options) for body in bodies]
        return self.publish_all(outgoing, mode=mode)

    def publish_all(
        self, outgoing: Sequence[OutgoingMessage], mode: str = "wait"
    ) -> list[PublishReply]:
        """Publish messages in one call."""
        replies: list[PublishReply] = self.run(
            publish(self.shard, outgoing, mode=mode, nonce=nonce())
        )
        return replies

    def receive(
        self, *names: str, want: int = 100, consumer: str = "r1", **options: Any
    ) -> ReceiveResult:
        """Receive messages of some groups."""
        call = ack_and_receive(self.shard, consumer, names, limit=want, nonce=nonce(), **options)
        result: ReceiveResult = self.run(call)
        return result

    def receive_bodies(self, *names: str, **options: Any) -> list[Any]:
        """Receive messages, and return their bodies."""
        return [each.message().body for each in self.receive(*names, **options).entries]

    def settle(self, action: str, *given: ReceivedEntry, consumer: str = "r1", **more: Any) -> None:
        """Settle messages with one action."""
        self.receive(want=0, consumer=consumer, settlements=settle_all(action, given, **more))

    def ack(self, *given: ReceivedEntry, consumer: str = "r1") -> None:
        """Acknowledge messages."""
        self.settle("a", *given, consumer=consumer)

    def cleanup(self, cursor: str = "") -> list[BusCleanupPage]:
        """Clean up all pages."""
        pages = [self.run(sweep(self.shard, cursor))]
        while pages[-1].cursor:
            pages.append(self.run(sweep(self.shard, pages[-1].cursor)))
        return pages

    def removed_groups(self) -> list[RemovedGroup]:
        """Clean up twice, and return the groups that were removed."""
        return [each for page in (*self.cleanup(), *self.cleanup()) for each in page.removed_groups]

    def set_capacity(self, channel: str, entries: int, max_bytes: int = 2**30) -> None:
        """Set the capacity of a channel or pattern."""
        self.run(
            queries.set_channel_capacity(self.shard, channel, entries=entries, max_bytes=max_bytes)
        )

    # -- state ---------------------------------------------------------------------------------

    def channel(self, name: str) -> queries.ChannelView | None:
        """The state of a channel."""
        found = self.run(queries.list_channels(self.shard, name))
        return found[0] if found else None

    def count_messages(self, name: str) -> int:
        """Unacknowledged messages in a channel."""
        found = self.channel(name)
        return found.entries if found else 0

    def group_view(self, name: str) -> queries.GroupView | None:
        """The state of a group."""
        found = self.run(queries.get_groups(self.shard, name))
        return found[0] if found else None

    def counters(self, name: str) -> dict[str, int]:
        """The counters of a group."""
        found = self.group_view(name)
        assert found is not None, name
        return found.counters

    def dead_letters(self) -> list[DeadMessage]:
        """The dead letters, newest first."""
        found: list[DeadMessage] = self.run(list_dead_letters(self.shard, limit=500))
        return found

    def keys_of_shard(self, pattern: str = "*") -> Iterator[str]:
        """The keys of this shard."""
        cursor = "0"
        while True:
            cursor, page = self.execute(
                "SCAN", cursor, "MATCH", f"{self.root}{pattern}", "COUNT", 500
            )
            yield from (name.decode() for name in page)
            if int(cursor) == 0:
                return

    # -- time ----------------------------------------------------------------------------------

    def pass_time(self, ms: int) -> None:
        """Move all stored times into the past."""
        for name in self.keys_of_shard("bus:*"):
            kind = name.removeprefix(self.root)
            if kind.startswith(("bus:in-flight:", "bus:group-members:")) or kind in {
                "bus:consumer-heartbeats",
                "bus:channels",
            }:
                for member, score in self._scored(name):
                    self.execute("ZADD", name, f"{max(0, score - ms):.0f}", member)
            if kind.startswith(("bus:g:", "bus:ch:")):
                for field in ("seen", "blocks", "checked", "retired_until"):
                    if self.execute("HEXISTS", name, field):
                        self.execute("HINCRBY", name, field, -ms)

    def _scored(self, name: str) -> list[tuple[bytes, float]]:
        pairs = self.execute("ZRANGE", name, 0, -1, "WITHSCORES")
        return [(pairs[at], float(pairs[at + 1])) for at in range(0, len(pairs), 2)]

    def now_ms(self) -> int:
        """The time of Redis."""
        seconds, micros = self.execute("TIME")
        return int(seconds) * 1000 + int(micros) // 1000

    # -- consistency ---------------------------------------------------------------------------

    def pending(self, place: str, group: str) -> dict[str, str]:
        """Delivered entries that a group has not settled, each with its consumer."""
        found = self.execute("XPENDING", bu_keys.stream(self.root, place), group, "-", "+", 10_000)
        return {entry.decode(): owner.decode() for entry, owner, *_ in found}

    def unread(self, place: str, group: str) -> list[str]:
        """Entries that were not delivered to a group yet."""
        key = bu_keys.stream(self.root, place)
        for flat in self.execute("XINFO", "GROUPS", key):
            fields = dict(zip(flat[::2], flat[1::2], strict=True))
            if fields[b"name"].decode() == group:
                last = fields[b"last-delivered-id"].decode()
                return [entry.decode() for entry, _ in self.execute("XRANGE", key, f"({last}", "+")]
        return []

    def audit(self) -> None:
        """Assert that all counters and indexes of the shard are consistent."""
        held: dict[str, set[str]] = {}
        for name in self._names_after("bus:ch:"):
            self._audit_channel(name, held)
        for session_id in self._names_after("bus:participants:"):
            self._audit_session(session_id, held)
        for group in {*held, *self._names_after("bus:in-flight:")}:
            members = self.execute("ZRANGE", bu_keys.in_flight(self.root, group), 0, -1)
            native = {m.decode() for m in members if not m.startswith(b"e")}
            assert native == held.get(group, set()), group

    def _names_after(self, head: str) -> list[str]:
        return [name.removeprefix(self.root + head) for name in self.keys_of_shard(f"{head}*")]

    def _audit_channel(self, name: str, held: dict[str, set[str]]) -> None:
        on = self.execute("HGETALL", lua_key(self.root, "bus:channel-groups:<channel>", name))
        bound = [group.decode() for group in on[::2]]
        size = 0
        lags: Counter[str] = Counter()
        for lane in "cnl":
            place = lane + name
            if self.execute("EXISTS", bu_keys.stream(self.root, place)):
                size += self._audit_place(place, bound, held, lags)
        if view := self.channel(name):
            assert view.lags == dict(+lags), name
        assert (
            int(self.execute("HGET", lua_key(self.root, "bus:ch:<channel>", name), "b") or 0)
            == size
        ), name

    def _audit_session(self, session_id: str, held: dict[str, set[str]]) -> None:
        """Assert that turns have no gaps, and that unread turns will be delivered."""
        place = f"n~{session_id}"
        turns = self.execute("XRANGE", bu_keys.stream(self.root, place), "-", "+")
        last = int(
            self.execute("HGET", lua_key(self.root, "bus:session:<session_id>", session_id), "turn")
        )
        assert [entry for entry, _ in turns] == [b"%d-0" % n for n in range(1, last + 1)]
        on = self.execute(
            "HGETALL", lua_key(self.root, "bus:channel-groups:<channel>", f"~{session_id}")
        )
        for group in (name.decode() for name in on[::2]):
            pending, unread = self.pending(place, group), self.unread(place, group)
            assert len(pending) <= 1, "one turn at a time"
            held.setdefault(group, set()).update(f"{place} {entry}" for entry in pending)
            if unread and not pending:
                heads = self.execute("ZRANGE", bu_keys.unread_index(self.root, group), 0, -1)
                known = {entry.decode(): fields for entry, fields in turns}
                own = all(group[1:].encode() in known[entry][-2:] for entry in unread)
                assert own or place.encode() in heads, (group, place)

    def _audit_place(
        self, place: str, bound: Iterable[str], held: dict[str, set[str]], lags: Counter[str]
    ) -> int:
        unsettled: dict[str, int] = {}
        for group in bound:
            pending, unread = self.pending(place, group), self.unread(place, group)
            held.setdefault(group, set()).update(f"{place} {entry}" for entry in pending)
            lags[group] += len(pending) + len(unread)
            for entry in (*pending, *unread):
                unsettled[entry] = unsettled.get(entry, 0) + 1
            if unread and not self._ordered(group):
                heads = self.execute("ZRANGE", bu_keys.unread_index(self.root, group), 0, -1)
                assert place.encode() in heads, (group, place)
        entries = self.execute("XRANGE", bu_keys.stream(self.root, place), "-", "+")
        assert {entry.decode() for entry, _ in entries} == set(unsettled), place
        for entry, amount in unsettled.items():
            left = self.execute(
                "HGET",
                lua_key(self.root, "bus:pending-acks:<channel>", place[1:]),
                place[0] + entry,
            )
            assert int(left or 1) == amount, (place, entry)
        return sum(ENTRY_BYTES + _size(fields) for _, fields in entries)

    def _ordered(self, group: str) -> bool:
        text = self.execute("HGET", bu_keys.groups(self.root), group)
        found = groups.read_group(group, text.decode()) if text else None
        return found is None or found.ordered


def _size(flat: list[bytes]) -> int:
    fields = dict(zip(flat[::2], flat[1::2], strict=True))
    return len(fields[b"m"]) - 1 if b"m" in fields else len(fields[b"h"]) + len(fields[b"b"])


def group_of(name: str, *patterns: str, **options: Any) -> ConsumerGroup:
    """A group that was not created yet."""
    return groups.new_group(name, *patterns, **options)
