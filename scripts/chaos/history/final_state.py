"""Reads what is left in Redis when a run has ended."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from itertools import product
from typing import Any, Final

from chaos.checks.checker import GAUGES, TOTALS
from chaos.history.bus_history import BusFinalState, TranscriptTurn
from chaos.history.history import FinalState
from chaos.workload.listeners import FANOUT, FANOUT_TOPIC
from chaos.workload.tasks import STEP_KEYS, STEP_LIMITS
from coordq import Client
from coordq.engine import keys
from coordq.engine.sync_engine import Engine
from coordq.errors import CoordqError, FlowNotFound
from coordq.fleet.bus import keys as bus_keys
from coordq.fleet.bus.calls.queries import get_groups, merge_groups
from coordq.fleet.bus.dead_letters.calls import list_dead_letters as dead_messages
from coordq.fleet.bus.sessions.calls import get_session
from coordq.work.limits.model import LIMITS_SHARD
from coordq.work.values.blob_reference import inline_part

PAGE: Final = 1000
DEAD_LETTERS_PAGE: Final = 500
FLOWS_AWAITED_MAX: Final = 20
_ENDED: Final = b"sfc"
_STATES: Final = {
    b"w": "waiting",
    b"d": "scheduled",
    b"q": "ready",
    b"r": "running",
    b"p": "suspended",
}


def read_final_state(engine: Engine) -> FinalState:
    """Reads what a finished run should have removed, and what it should have kept."""
    open_tasks: dict[str, str] = {}
    leases: list[str] = []
    due: list[str] = []
    unique_keys: dict[str, str] = {}
    dead_letters: dict[str, str] = {}
    open_flows: list[str] = []
    limit_permits: dict[str, list[str]] = {}
    waiting_for_limits: dict[str, list[str]] = {}
    counters: dict[int, dict[str, dict[str, int]]] = {}
    for shard in range(engine.shards):
        root = keys.root(engine.namespace, shard)
        leases += _members(engine, shard, keys.lease(root))
        open_flows += _members(engine, shard, keys.flows_open(root))
        due += _members(engine, shard, keys.due(root))
        for name, record in _strings(engine, shard, keys.task(root, "")):
            if record[:1] not in _ENDED:
                open_tasks[name] = _STATES.get(record[:1], record[:1].decode(errors="replace"))
            elif record[:1] == b"f":
                dead_letters[name] = _reason(record)
        unique_keys |= {
            name: holder.decode() for name, holder in _strings(engine, shard, keys.unique(root, ""))
        }
        limit_permits |= _sets(engine, shard, f"{root}permits:")
        waiting_for_limits |= _sets(engine, shard, keys.limit_waiting(root, ""))
        counters[shard] = {
            queue.decode(): _counters(engine, shard, keys.queue(root, queue.decode()))
            for queue in engine.execute(shard, "SMEMBERS", keys.queues(root))
        }
    bus = read_bus_state(engine)
    step_prefix = f"{keys.root(engine.namespace, LIMITS_SHARD)}step:"
    return FinalState(
        open_tasks,
        leases,
        due,
        unique_keys,
        dead_letters,
        open_flows,
        limit_permits,
        waiting_for_limits,
        counters,
        bus,
        steps_in_limits=read_steps_in_limits(engine),
        step_records=[name for name, _ in _strings(engine, LIMITS_SHARD, step_prefix)],
    )


def read_steps_in_limits(engine: Engine) -> list[tuple[str, str]]:
    """Reads `FinalState.steps_in_limits`."""
    root = keys.root(engine.namespace, LIMITS_SHARD)
    steps = []
    for name, number in product(STEP_LIMITS, range(STEP_KEYS)):
        holders_keys = f"step-permits:{name}:{number}"
        permits = engine.execute(LIMITS_SHARD, "SMEMBERS", root + holders_keys)
        steps += [(holders_keys, permit.decode()) for permit in permits]
        queue = f"step-queue:{name}:{number}"
        entries = _members(engine, LIMITS_SHARD, root + queue)
        steps += [(queue, entry.split()[0]) for entry in entries]
    return steps


def find_refused_flows(client: Client, open_flows: Sequence[str]) -> list[str]:
    """Waits for each flow as a user would, and returns those for which that ends with an error."""
    refused = []
    for flow_id in open_flows[:FLOWS_AWAITED_MAX]:
        try:
            client.flows.result(flow_id, timeout=1)
        except FlowNotFound:
            refused.append(flow_id)
        except CoordqError:
            continue
    return refused


def read_bus_state(engine: Engine) -> BusFinalState:
    """Reads what is left of messages.

    Messages to every process are left out: those of a process that has died stay for a minute.
    """
    in_flight: dict[str, list[str]] = {}
    ready_streams: dict[str, list[str]] = {}
    entries: dict[str, int] = {}
    dead_letters: dict[tuple[str, str], str] = {}
    given_up_ms: dict[tuple[str, str], int] = {}
    transcripts: dict[str, list[TranscriptTurn]] = {}
    for shard in range(engine.shards):
        root = keys.root(engine.namespace, shard)
        for by_group, prefix in (
            (in_flight, bus_keys.in_flight),
            (ready_streams, bus_keys.unread_index),
        ):
            for group, members in _group_sets(engine, shard, prefix(root, "")):
                by_group.setdefault(group, []).extend(members)
        entries |= _entries(engine, shard, bus_keys.stream(root, ""))
        for letter, reason, ms in _dead_messages(engine, shard):
            dead_letters[letter] = reason
            given_up_ms[letter] = ms
        for session_id in _members(engine, shard, f"{root}bus:sessions"):
            transcripts[session_id] = _transcript(engine, session_id)
    shards = range(engine.shards)
    views = merge_groups(view for shard in shards for view in engine.run(get_groups(shard)))
    counters = {view.name: view.counters for view in views if not view.group.ephemeral}
    return BusFinalState(
        in_flight, ready_streams, entries, dead_letters, transcripts, counters, given_up_ms
    )


def _group_sets(engine: Engine, shard: int, prefix: str) -> Iterator[tuple[str, list[str]]]:
    """Sorted sets by the name of their group, without groups of a single process."""
    for group, members in _sets(engine, shard, prefix).items():
        if not group.startswith(FANOUT):
            yield group, members


def _entries(engine: Engine, shard: int, prefix: str) -> dict[str, int]:
    """The number of entries of each stream."""
    lengths: dict[str, int] = {}
    for page in _scan(engine, shard, prefix):
        for key in page:
            stream = key.decode().removeprefix(prefix)
            if stream[1:2] != "~" and stream[1:] != FANOUT_TOPIC:
                lengths[stream] = int(engine.execute(shard, "XLEN", key))
    return lengths


def _dead_messages(engine: Engine, shard: int) -> Iterator[tuple[tuple[str, str], str, int]]:
    """Yields the group and message of each dead letter, its reason, and its time."""
    before = "+"
    while page := engine.run(dead_messages(shard, before, limit=DEAD_LETTERS_PAGE)):
        for letter in page:
            yield (letter.group, letter.message().id), letter.reason, letter.at_ms
        before = page[-1].id.partition("/")[2]


def _transcript(engine: Engine, session_id: str) -> list[TranscriptTurn]:
    turns: list[TranscriptTurn] = []
    while True:
        after = turns[-1].number if turns else 0
        _, page = engine.run(get_session(session_id, after=after, limit=PAGE))
        turns += [
            TranscriptTurn(turn.number, turn.speaker, turn.message.id, turn.body) for turn in page
        ]
        if len(page) < PAGE:
            return turns


def _members(engine: Engine, shard: int, key: str) -> list[str]:
    return [member.decode() for member in engine.execute(shard, "ZRANGE", key, 0, -1)]


def _sets(engine: Engine, shard: int, prefix: str) -> dict[str, list[str]]:
    """The members of all sorted sets whose key begins with `prefix`, by the rest of the key."""
    return {
        key.decode().removeprefix(prefix): _members(engine, shard, key.decode())
        for page in _scan(engine, shard, prefix)
        for key in page
    }


def _strings(engine: Engine, shard: int, prefix: str) -> Iterator[tuple[str, bytes]]:
    """Yields (rest of the key, value) of all strings whose key begins with `prefix`."""
    for page in _scan(engine, shard, prefix):
        values = engine.execute(shard, "MGET", *page)
        for key, value in zip(page, values, strict=True):
            if value is not None:
                yield key.decode().removeprefix(prefix), value


def _scan(engine: Engine, shard: int, prefix: str) -> Iterator[list[bytes]]:
    """Yields all keys that begin with `prefix`, in pages."""
    cursor = b"0"
    # the braces of a hash tag mean nothing in a pattern
    while True:
        cursor, page = engine.execute(shard, "SCAN", cursor, "MATCH", f"{prefix}*", "COUNT", PAGE)
        if page:
            yield page
        if cursor == b"0":
            return


def _counters(engine: Engine, shard: int, key: str) -> dict[str, int]:
    names = (*TOTALS, *GAUGES)
    values: Any = engine.execute(shard, "HMGET", key, *names)
    return {name: int(value or 0) for name, value in zip(names, values, strict=True)}


def _reason(record: bytes) -> str:
    """The reason of a dead letter; empty when its record has none."""
    try:
        error = json.loads(inline_part(record.rpartition(b"\n")[2]))
    except ValueError:
        return ""
    return str(error.get("reason", "")) if isinstance(error, dict) else ""
