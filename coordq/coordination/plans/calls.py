"""Calls of the scripts in lua/plans, and their replies.

Redis stores a plan as a snapshot and a stream of *deltas*, which are the batches of edits since
that snapshot. A *trim* compacts the plan: it closes the stream to new edits, and uploads a new
snapshot in chunks to replace the stream. The period between two trims is a *generation*.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final
from zlib import crc32

from coordq.base.json_fields import JSONFields
from coordq.base.untrusted_data import count_or_zero
from coordq.engine.call import Argument, Call, NamedArguments, as_text, named_call, read_into
from coordq.engine.codes import PLANS

LIST_PAGE: Final = 200


@dataclass(frozen=True, slots=True)
class PlanInfo(JSONFields):
    """The metadata of a stored plan.

    The pair of `generation` and `deltas` changes with each edit.
    """

    name: str
    created_ms: int
    updated_ms: int
    generation: int
    """How many times the edit history has been replaced by a snapshot."""
    deltas: int
    """The number of batches of edits that were stored since the last snapshot."""
    stored_bytes: int
    """The combined size of the snapshot and the deltas."""
    conflicts: int
    """The number of conflicts ever reported, including conflicts that are no longer stored."""


@dataclass(frozen=True, slots=True)
class PlanOptions:
    """Options shared by all replicas of a plan; see `client.plans.open`. 0 means the default."""

    trim_after: int = 0
    window_ms: int = 0
    retention_ms: int = 0
    tenant: str = ""
    job: str = ""
    """The job that created the plan. Like `tenant`, it is here so that a replica can restore it."""


@dataclass(frozen=True, slots=True)
class PlanCursor:
    """What a replica knows about the stored plan, and how far it has read; see plans/lib/plan."""

    name: str
    shard: int
    id: str = ""
    generation: int = 0
    snapshot_id: str = ""
    snapshot_bytes: int = 0
    is_sealed: bool = False
    last: str = PLANS.START
    """The ID of the newest stream entry that the replica knows to exist."""
    position: str = PLANS.START
    """The ID of the last stream entry that the replica has read."""

    @property
    def is_at_end(self) -> bool:
        """Whether the replica has read every stream entry that it knows of."""
        return self.position == self.last


@dataclass(frozen=True, slots=True)
class DeltaPage:
    """A reply of plans/exchange."""

    status: str
    """The outcome of the call; see lua/plans/exchange.lua.

    - "stored": The caller's edits were appended.
    - "read": Nothing was appended.
    - "trimmed": The plan has a different snapshot than the caller's.
    - "lost": Redis has lost edits that the caller knows about.
    - "deleted" or "missing": There is no such plan.
    """
    cursor: PlanCursor
    deltas: Sequence[bytes] = ()


def shard_of_plan(name: str, shards: int) -> int:
    """Returns the shard that has all keys of a plan."""
    return crc32(name.encode()) % shards


def _call[T](script: str, cursor: PlanCursor, read: Callable[[Any], T], *args: Argument) -> Call[T]:
    return Call(script, cursor.shard, (cursor.name, *args), read)


def create(cursor: PlanCursor, plan_id: str, options: PlanOptions) -> Call[PlanOptions]:
    """Creates the plan if it does not exist. The call returns the plan's stored options.

    If `plan_id` is "", a missing plan is not created.
    """
    args = (plan_id, options.trim_after, options.window_ms, options.retention_ms)
    return _call("plans/create", cursor, read_into(PlanOptions), *args, options.tenant, options.job)


def note_origins(cursor: PlanCursor, origins: Iterable[tuple[str, str]]) -> Call[bool]:
    """Records who has added items, given as pairs of an item and `<edit> <tenant> <job>`."""
    return _call("plans/note_origins", cursor, bool, *(text for pair in origins for text in pair))


EVENTS_PER_DELTA: Final = 100
"""How many events one delta reports, which keeps the call short."""


def exchange(
    cursor: PlanCursor,
    delta: bytes = b"",
    edits: int = 0,
    *,
    reorders: bool = False,
    events: Sequence[str] = (),
    only_follows_tasks: bool = False,
) -> Call[DeltaPage]:
    """Appends `delta`, if given, and reads the deltas that follow the cursor."""

    def read(reply: list[Any]) -> DeltaPage:
        if len(reply) == 1:
            return DeltaPage(as_text(reply[0]), cursor)
        *head, deltas = reply
        status, *place = as_text(head)
        return DeltaPage(status, read_into(PlanCursor)([cursor.name, cursor.shard, *place]), deltas)

    args: NamedArguments = {
        "name": cursor.name,
        "id": cursor.id,
        "base": cursor.snapshot_id,
        "after": cursor.position,
        "known": cursor.last,
        "delta": delta,
        "edits": edits,
        "reorders": int(reorders),
        "follows": int(only_follows_tasks),
        "events": "\n".join(events[:EVENTS_PER_DELTA]),
    }
    return named_call("plans/exchange", cursor.shard, args, read, raw=True)


def begin_trim(cursor: PlanCursor, snapshot_id: str) -> Call[bool]:
    """Closes the plan's stream to new edits, so that a snapshot can replace it.

    The reply is whether the caller has been chosen to write that snapshot.
    """
    return _call("plans/begin_trim", cursor, bool, cursor.id, cursor.snapshot_id, snapshot_id)


def stage_chunk(cursor: PlanCursor, snapshot_id: str, number: int, chunk: bytes) -> Call[bool]:
    """Stores one chunk of a snapshot. The reply is False if the snapshot is no longer needed."""
    args: NamedArguments = {
        "name": cursor.name,
        "id": cursor.id,
        "base": cursor.snapshot_id,
        "snapshot": snapshot_id,
        "number": number,
        "chunk": chunk,
    }
    return named_call("plans/stage_chunk", cursor.shard, args, bool)


def finish_trim(
    cursor: PlanCursor, snapshot_id: str, chunks: int, size: int, conflicts: int = 0
) -> Call[bool]:
    """Replaces the plan's stored edits with an uploaded snapshot, which completes a trim.

    The reply is False if the snapshot was rejected as outdated or incomplete.
    """
    args: NamedArguments = {
        "name": cursor.name,
        "id": cursor.id,
        "base": cursor.snapshot_id,
        "snapshot": snapshot_id,
        "position": cursor.position,
        "chunks": chunks,
        "size": size,
        "conflicts": conflicts,
    }
    return named_call("plans/finish_trim", cursor.shard, args, bool)


def add_conflicts(cursor: PlanCursor, conflicts: Sequence[tuple[str, str]]) -> Call[None]:
    """Stores conflicts, given as (hash of the conflict ID, conflict JSON) pairs."""
    words = (word for conflict in conflicts for word in conflict)
    args = (cursor.name, cursor.id, cursor.snapshot_id, *words)
    return Call("plans/add_conflicts", cursor.shard, args, lambda _: None, is_optional=True)


def compare_digest(cursor: PlanCursor, digest: str, by: str) -> Call[bool]:
    """Checks whether two replicas that have read the same edits disagree on the plan's hash."""
    args = (cursor.name, cursor.position, digest, by)
    return Call("plans/compare_digest", cursor.shard, args, bool, is_optional=True)


def delete(cursor: PlanCursor) -> Call[None]:
    """Deletes the plan, but only if the stored plan still has the ID that is in `cursor`."""
    return _call("plans/delete", cursor, lambda _: None, cursor.id, "")


def list_page(shard: int, after: str) -> Call[list[PlanInfo]]:
    """Lists the plans of a shard whose names come after `after`."""
    return Call("plans/list", shard, (after, LIST_PAGE), lambda rows: [_info(*row) for row in rows])


def _info(name: str, deltas: int, fields: list[str | None]) -> PlanInfo:
    numbers = map(count_or_zero, fields or [None] * 6)
    created_ms, updated_ms, generation, snapshot_bytes, stream_bytes, conflicts = numbers
    stored_bytes = snapshot_bytes + stream_bytes
    return PlanInfo(name, created_ms, updated_ms, generation, deltas, stored_bytes, conflicts)
