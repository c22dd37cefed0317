"""Reads fleet-wide metrics from Redis, in small calls that do not block the server."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import Any, Final

from coordq.base.names import NAME
from coordq.base.untrusted_data import count_or_zero
from coordq.engine import agent_keys, keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import chunks
from coordq.engine.durability import Mode
from coordq.engine.durability_setting import read_status
from coordq.engine.scan import scan_pairs
from coordq.engine.schema import read_info
from coordq.fleet.breakers.api import read_states
from coordq.fleet.bus import keys as bus_keys
from coordq.fleet.bus import operations as bus
from coordq.fleet.bus.calls.queries import ChannelView, list_channels
from coordq.fleet.supervisor.api import AsyncFleetAPI
from coordq.fleet.supervisor.calls import get_leader
from coordq.fleet.supervisor.membership.member_list import STATE_FIELD
from coordq.fleet.supervisor.membership.partition import read_detector_state
from coordq.interfaces.checks.memory_parts import NEARLY_FULL, read_memory_parts
from coordq.interfaces.metrics import definitions as defined
from coordq.interfaces.metrics.definitions import Sample
from coordq.work.tasks.queues.stats import read_queues, read_workers

PAGE: Final = 25
"""How many channels or circuit breakers are read in one call to Redis.

The number is small because reading each of them takes several Redis commands.
"""
BLOCKED_MS: Final = 2500
"""How long a channel counts as blocked after a publisher found it full.

A waiting publisher retries more often than this, so the channel counts as blocked for as long as a
publisher waits.
"""
EVENTS: Final = (
    *("worker-dead", "worker-stalled", "worker-cut-off", "worker-flapping", "redis-outage"),
    *("leader-isolated", "restart-limit-reached", "schedule-skipped", "flow-stuck"),
    *("bus-order-gap", "bus-group-abandoned", "plan-diverged"),
)
"""The events that mean trouble, and have no metric of their own.

`bus-group-abandoned` counts the `bus-group-dropped` events whose reason is `abandoned`.
"""
_BREAKER_EVENTS: Final = {"open": "opened", "half-open": "half-open", "closed": "closed"}
_CONFLICTS: Final = (
    "concurrent-write",
    "not-repeated",
    "late-edit",
    "stale-read",
    "dependency-cycle",
    "similar",
)


class FleetReader:
    """Reads the fleet's metrics from Redis for one scrape. Redis errors are not caught here."""

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine
        self._roots = [keys.root(engine.namespace, shard) for shard in range(engine.shards)]
        self._counters: Counter[str] = Counter()
        self._nearly_full: dict[int, int] = {}
        """The used memory in bytes of each nearly full server, keyed by shard."""

    def collectors(self) -> dict[str, Callable[[], AsyncIterator[Sample]]]:
        """Returns the collector methods by name, in running order. Slow collectors come last."""
        return {
            # This must run before "judges", which uses the counters.
            "counters": self._read_counters,
            "leader": self._read_leader,
            "redis": self._read_servers,
            "durability": self._read_durability,
            "data-loss": self._read_data_losses,
            "schedules": self._read_schedules,
            "workers": self._read_workers,
            "judges": self._read_judges,
            "memory": self._read_memory,
            "queues": self._read_queues,
            "breakers": self._read_breakers,
            "bus": self._read_bus,
            "consumer-groups": self._read_consumer_groups,
            "redis-memory": self._read_memory_parts,
        }

    async def _on_each_shard(self, command: str, key: Callable[[str], str], *args: Any) -> Any:
        execute = self._engine.execute
        return [
            await execute(shard, command, key(root), *args)
            for shard, root in enumerate(self._roots)
        ]

    async def _hash(self, key: Callable[[str], str], shard: int = 0) -> dict[str, str]:
        return await scan_pairs(self._engine, shard, "HSCAN", key(self._roots[shard]))

    async def _read_counters(self) -> AsyncIterator[Sample]:
        counters = self._counters
        for shard in range(self._engine.shards):
            stored = await self._hash(keys.counters, shard)
            counters.update({field: count_or_zero(value) for field, value in stored.items()})
        yield defined.ELECTIONS, (), counters["event leader-elected"]
        yield defined.ELECTION_TIME, (), counters["election-ms"] / 1000
        yield defined.PARTITIONS, (), counters["event partition-detected"]
        yield defined.SESSIONS, (), counters["sessions"]
        yield defined.PARTICIPANTS, (), counters["participants"]
        for state, event in _BREAKER_EVENTS.items():
            yield defined.BREAKER_CHANGES, (state,), counters[f"event breaker-{event}"]
        for event in EVENTS:
            yield defined.EVENTS, (event,), counters[f"event {event}"]
        for kind in ("tasks", "questions", "channels"):
            yield defined.DEADLOCKS, (kind,), counters[f"deadlock {kind}"]
        for kind in _CONFLICTS:
            yield defined.PLAN_CONFLICTS, (kind,), counters[f"conflict {kind}"]

    async def _read_queues(self) -> AsyncIterator[Sample]:
        for queue in await read_queues(self._engine):
            name = (queue.name,)
            for state in ("waiting", "scheduled", "ready", "running", "suspended"):
                yield defined.TASKS, (queue.name, state), getattr(queue, state)
            for state in ("succeeded", "failed", "cancelled"):
                yield defined.ENDED, (queue.name, state), getattr(queue, state)
            age_ms = 0 if queue.paused else queue.oldest_ready_ms or 0
            yield defined.OLDEST_READY, name, age_ms / 1000
            yield defined.QUEUE_PAUSED, name, queue.paused
            yield defined.ENQUEUED, name, queue.enqueued
            yield defined.RETRIED, name, queue.retried
            yield defined.RECLAIMED, name, queue.reclaimed
        yield defined.DEAD_LETTERS, ("task",), sum(await self._on_each_shard("ZCARD", keys.dead))
        yield defined.HELD_TASKS, (), sum(await self._on_each_shard("ZCARD", keys.held))
        yield defined.FLOWS, (), sum(await self._on_each_shard("ZCARD", keys.flows_open))

    async def _read_schedules(self) -> AsyncIterator[Sample]:
        firsts = await self._on_each_shard("ZRANGE", keys.schedules, 0, 0, "WITHSCORES")
        now_ms = await self._engine.now_ms()
        due_times = [float(score) for _, score in filter(None, firsts)]
        due_ms = min([now_ms, *due_times])
        yield defined.SCHEDULE_DELAY, (), (now_ms - due_ms) / 1000

    async def _read_bus(self) -> AsyncIterator[Sample]:
        now_ms = await self._engine.now_ms()
        channels: dict[str, ChannelView] = {}
        for shard, root in enumerate(self._roots):
            # Collect all channel names first, and then read the channels by name. Paging by
            # position could skip channels, because each new message reorders the index.
            names = await scan_pairs(self._engine, shard, "ZSCAN", bus_keys.channels(root))
            for page in chunks(sorted(names), PAGE):
                views = await self._engine.run(list_channels(shard, *page))
                channels |= {channel.name: channel for channel in views}
        for name, channel in channels.items():
            yield defined.PUBLISHED, (name,), channel.published
            yield defined.HANDLED, (name,), channel.handled
            yield defined.MESSAGE_BACKLOG, (name,), channel.entries
            yield defined.CHANNEL_BLOCKED, (name,), now_ms - channel.full_ms < BLOCKED_MS
            yield defined.CHANNEL_FULL, (name,), channel.is_full
        dead = await self._on_each_shard("XLEN", bus_keys.dead_letters)
        yield defined.DEAD_LETTERS, ("message",), sum(dead)

    async def _read_consumer_groups(self) -> AsyncIterator[Sample]:
        views = await bus.with_lags(self._engine, await bus.groups(self._engine))
        for view in views:
            # Skip temporary consumer groups that have no backlog, because each has a unique name
            # and would add a time series.
            if view.lag or not view.group.ephemeral:
                yield defined.GROUP_LAG, (view.name,), view.lag
                yield defined.GROUP_OLDEST, (view.name,), (view.oldest_age_ms or 0) / 1000

    async def _read_breakers(self) -> AsyncIterator[Sample]:
        subjects = await scan_pairs(self._engine, 0, "ZSCAN", keys.breakers(self._roots[0]))
        states: Counter[str] = Counter()
        for page in chunks(sorted(filter(NAME.match, subjects)), PAGE):
            states.update((await read_states(self._engine, page)).values())
        for state in _BREAKER_EVENTS:
            yield defined.BREAKERS, (state,), states[state]

    async def _read_workers(self) -> AsyncIterator[Sample]:
        infos = [worker.typed_info for worker in await read_workers(self._engine)]
        states = Counter(info.state for info in infos)
        for state in ("running", "draining", "stalled"):
            yield defined.WORKERS, (state,), states[state]
        online = {agent.name for info in infos for agent in info.agents}
        now_ms = await self._engine.now_ms()
        for name, entry in (await self._hash(agent_keys.external_agents)).items():
            online_until_ms = count_or_zero(entry.partition(" ")[0])
            if online_until_ms > now_ms:
                online.add(name)
        registered = await self._engine.execute(0, "HLEN", agent_keys.agents(self._roots[0]))
        yield defined.AGENTS, ("online",), len(online)
        yield defined.AGENTS, ("offline",), max(0, registered - len(online))

    async def _read_leader(self) -> AsyncIterator[Sample]:
        engine = self._engine
        root = self._roots[0]
        yield defined.HAS_LEADER, (), (await engine.run(get_leader())).leader is not None
        state = await engine.execute_text(0, "HGET", keys.member_list(root), STATE_FIELD)
        yield defined.PARTITIONED, (), len(read_detector_state(state).partitions)
        yield defined.READ_ONLY, (), any(await self._on_each_shard("EXISTS", keys.read_only))

    async def _read_servers(self) -> AsyncIterator[Sample]:
        for shard in range(self._engine.shards if self._engine.address.kind == "cluster" else 1):
            info = read_info(await self._engine.execute_if_allowed(shard, "INFO", "memory"))
            with suppress(KeyError, ValueError):  # A managed Redis may omit these fields.
                yield defined.REDIS_MEMORY, (str(shard),), int(info["used_memory"])
                yield defined.REDIS_MAX_MEMORY, (str(shard),), int(info["maxmemory"])
                if 0 < NEARLY_FULL * int(info["maxmemory"]) < int(info["used_memory"]):
                    self._nearly_full[shard] = int(info["used_memory"])

    async def _read_memory_parts(self) -> AsyncIterator[Sample]:
        engine = self._engine
        for shard, used_bytes in self._nearly_full.items():
            shards = [shard] if engine.address.kind == "cluster" else range(engine.shards)
            for part in await read_memory_parts(engine, shards, used_bytes):
                yield defined.REDIS_MEMORY_PART, (str(shard), part.kind, part.name), part.size

    async def _read_durability(self) -> AsyncIterator[Sample]:
        status = await read_status(self._engine)
        yield defined.DURABILITY, (), status.mode is Mode.REPLICAS
        yield defined.AWAITED_REPLICAS, (), status.awaited
        # Export 0 if Redis does not report its replicas, so that the alert for missing replicas
        # fires. Without that report, coordq cannot confirm that a write was replicated.
        yield defined.REDIS_REPLICAS, (), status.replicas or 0

    async def _read_data_losses(self) -> AsyncIterator[Sample]:
        # Export the time of the latest data loss instead of a count of losses. A counter in Redis
        # would be rolled back by the loss itself.
        losses = await AsyncFleetAPI(self._engine).data_losses()
        for kind, certain in (("certain", True), ("possible", False)):
            last = next((loss for loss in losses if loss.certain == certain), None)
            yield defined.DATA_LOSS, (kind,), last.until_ms / 1000 if last else 0
            yield defined.DATA_LOSS_START, (kind,), last.since_ms / 1000 if last else 0

    async def _read_judges(self) -> AsyncIterator[Sample]:
        from coordq.coordination.verdicts.keys import judge_records

        groups = {field.split(" ")[1] for field in self._counters if field.startswith("verdict ")}
        for group in sorted(filter(NAME.match, groups)):
            for outcome in ("decided", "no-agreement", "abandoned"):
                amount = self._counters[f"verdict {group} {outcome}"]
                yield defined.VERDICTS, (group, outcome), amount
            key = judge_records(self._roots[0], group)
            records = await scan_pairs(self._engine, 0, "HSCAN", key)
            for judge in sorted({field.partition(" ")[0] for field in records}):
                for metric, label, counter in _JUDGE_COUNTERS:
                    amount = count_or_zero(records.get(f"{judge} {counter}"))
                    yield metric, (judge, group, label), amount

    async def _read_memory(self) -> AsyncIterator[Sample]:
        from coordq.coordination.memory.keys import memory_counts

        entries: Counter[str] = Counter()
        for field, amount in (await self._hash(memory_counts)).items():
            _, _, tier = field.rpartition(" ")
            entries[tier] += count_or_zero(amount)
        for tier in ("hot", "warm", "cold"):
            yield defined.MEMORY_ENTRIES, (tier,), entries[tier]


_JUDGE_COUNTERS: Final = (
    (defined.JUDGE_VOTES, "agreed", "agreed"),
    (defined.JUDGE_VOTES, "disagreed", "disagreed"),
    (defined.JUDGE_VOTES, "missed", "missed"),
    (defined.JUDGE_MISCONDUCT, "equivocation", "equivocations"),
    (defined.JUDGE_MISCONDUCT, "bad-signature", "bad_signatures"),
)
"""The counters to export for each judge, as (metric, label value, `JudgeRecord` field to read)."""
