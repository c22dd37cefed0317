"""Builds the calls that clients make to the scripts in lua/memory, and parses the replies.

Redis stores an entry in two parts. The body is the JSON of its immutable fields, and the state is a
space-separated line of metadata. lua/memory/lib/memory.lua describes both.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Any, Final

from pydantic_core import from_json

from coordq.base.durations import Duration
from coordq.base.ids import new_id
from coordq.base.names import check_choice
from coordq.base.untrusted_data import check_shape, read_each, read_int, read_ms
from coordq.coordination.memory import validation
from coordq.coordination.memory.model import AddedEntry, MemoryEntry, StoredEntry
from coordq.coordination.memory.tiers.retention import is_near_limit
from coordq.engine.call import Call, NamedArguments, as_text, named_call
from coordq.errors import Conflict, CoordqError, InvalidOption, NotFound, Refused

SHARD: Final = 0
PAGE: Final = 50
"""The maximum number of entries in one script call."""
TIER_MAX: Final = 20_000
"""The maximum number of entries in each of the hot and warm tiers."""
BYTES_MAX: Final = 128 * 1024 * 1024
"""The maximum total size of the hot and warm entries."""
_CHECK_STORE: Final = "check that COORDQ_MEMORY_STORE names a cold store that works"
_BODY: Final = {"content": str, "data": dict, "author": (str, None)}


def encode_body(entry: MemoryEntry) -> str:
    """Returns the fields of an entry that never change, as JSON."""
    body = {name: getattr(entry, name) for name in _BODY}
    return json.dumps(body, ensure_ascii=False, separators=(",", ":"))


def _read_body(body: bytes) -> dict[str, Any]:
    # Unlike `read_json`, this parser rejects a lone surrogate, which no store could hold.
    fields = check_shape(from_json(body), _BODY)
    return {name: fields[name] for name in _BODY}


def read_state(state: str) -> dict[str, Any]:
    """Parses an entry's metadata string (see memory/lib/memory) into fields. Raises ValueError."""
    version, created_us, count, uses, used_ms, expires_ms, _, *texts = state.split(" ", 13)
    importance, tier, namespace, scope, entry_type, superseded_by, tags = texts
    return {
        "version": read_int(version, 0, 2**53),
        "created_us": read_int(created_us, 0, 2**53),
        "count": read_int(count),
        "uses": read_int(uses),
        "used_ms": read_ms(used_ms),
        "expires_ms": read_ms(expires_ms) or None,
        "importance": validation.check_fraction("importance", float(importance)),
        "tier": check_choice("tier", tier, validation.TIERS),
        "namespace": namespace,
        "scope": scope,
        "type": entry_type,
        "superseded_by": superseded_by or None,
        "tags": tuple(tags.split(",")) if tags else (),
    }


def read_rows(rows: Sequence[Sequence[bytes]]) -> list[StoredEntry]:
    """Parses the entry rows of a script reply, skipping rows that are corrupt or have no body."""

    def read_row(entry_id: bytes, state: bytes, body: bytes, *embedding: bytes) -> StoredEntry:
        vector, embedder = embedding
        entry = MemoryEntry(entry_id.decode(), **_read_body(body), **read_state(state.decode()))
        return StoredEntry(entry, vector, as_text(embedder))

    body_column = 2
    return read_each("memory entry", read_row, (row for row in rows if row[body_column]))


def not_found(entry_id: str) -> NotFound:
    """Returns the error for an entry that does not exist in any tier."""
    return NotFound(
        f"The memory has no entry {entry_id}. It may have been forgotten or have expired.",
        code="memory-entry-not-found",
        id=entry_id,
    )


def add(
    entry: MemoryEntry,
    *,
    ttl: Duration | None = None,
    supersedes: str = "",
    kept: Collection[str] = (),
    former_id: str = "",
    tier_max: int = TIER_MAX,
    bytes_max: int = BYTES_MAX,
) -> Call[AddedEntry]:
    """Stores an entry, or increments its count if it already exists.

    Args:
        ttl: How long the entry is kept. None means the default of the entry's type.
        supersedes: The id of the entry that this one replaces.
        kept: Which of "importance", "tags" and "ttl" are inherited from the replaced entry.
        former_id: An ID that the entry may already have; see `model.former_id`.

    Raises:
        Refused: The memory is full (`memory-full`).
        InvalidOption: An existing entry would get too many tags.
        NotFound: The entry to supersede does not exist (`memory-entry-not-found`).
        Conflict: The entry to supersede has already been superseded, or `former_id` exists.
    """

    def read_reply(reply: list[Any]) -> AddedEntry:
        if reply[0] != "ok":
            raise _refusal(reply, supersedes or entry.id)
        _, is_new, state, body, warm_entries, size, used_bytes, limit_bytes = reply
        fields = read_state(state) if state else {}
        if body:  # An existing entry keeps its original content.
            fields |= _read_body(body.encode())
        near_limit = is_near_limit(used_bytes, limit_bytes)
        return AddedEntry(replace(entry, **fields), bool(is_new), warm_entries, size, near_limit)

    args: NamedArguments = {
        "nonce": new_id(),
        "id": entry.id,
        "body": encode_body(entry),
        "namespace": entry.namespace,
        "scope": entry.scope,
        "type": entry.type,
        # An importance of -1, or tags of ",", tell the script to keep the stored value.
        "importance": -1 if "importance" in kept else entry.importance,
        "tags": "," if "tags" in kept else ",".join(entry.tags),
        "ttl_ms": -1 if "ttl" in kept else validation.ttl_ms(ttl, entry.type),
        "supersedes": supersedes,
        "tier_max": tier_max,
        "bytes_max": bytes_max,
        "tags_max": validation.TAGS_MAX,
        "former_id": former_id,
    }
    return named_call("memory/add", SHARD, args, read_reply)


def supersede(
    old: MemoryEntry,
    new: MemoryEntry,
    ttl: Duration | None,
    kept: Collection[str],
    former_id: str = "",
) -> Call[AddedEntry]:
    """Stores `new` as the next version of `old`, and raises the same errors as `add`.

    If both have the same ID, the existing entry is updated in place.
    """
    if new.id != old.id:
        # If no TTL is given, the new version inherits the old version's expiry. The exception is an
        # entry that had no expiry and changes its type: it gets the new type's default TTL.
        keep = ttl is None and (old.expires_ms is not None or new.type == old.type)
        kept = ["ttl"] if keep else []
    elif new.content != old.content or (not old.expires_ms and validation.ttl_ms(ttl, "")):
        raise validation.invalid_entry(
            "content" if new.content != old.content else "ttl",
            f"The entry {old.id} cannot supersede itself to change only white space, or to get a "
            "ttl. Change its words, type, scope or data too; or forget it and add it again.",
        )
    return add(new, ttl=ttl, supersedes=old.id, kept=kept, former_id=former_id)


def import_entry(
    entry: MemoryEntry, known: str = "keep", former_id: str = ""
) -> Call[AddedEntry | str]:
    """Stores an exported entry with its times and counters.

    The reply is "expired" if the entry has expired, or the name of its tier if it already exists.

    Args:
        known: What to do if the entry already exists: "keep", "supersede" or "replace". See
            lua/memory/import.lua.

    Raises:
        Refused: The memory is full (`memory-full`).
    """
    added = add(entry, former_id=former_id)

    def read_reply(reply: list[Any]) -> AddedEntry | str:
        return reply[-1] if reply[0] in {"expired", "known"} else added.read(reply)

    args: NamedArguments = {
        "known": known,
        "created_us": entry.created_us,
        "count": entry.count,
        "uses": entry.uses,
        "used_ms": entry.used_ms,
        "expires_ms": entry.expires_ms or 0,
        "superseded_by": entry.superseded_by or "",
        "addition": added.args,
    }
    return named_call("memory/import", SHARD, args, read_reply)


def _refusal(reply: list[str], entry_id: str) -> CoordqError:
    reason = reply[0]
    detail = reply[-1]
    if reason == "missing":
        return not_found(entry_id)
    if reason == "former":
        return Conflict("The entry may exist under its former ID.", has_former_id=True)
    if reason == "superseded":
        return Conflict(
            f"The memory entry {entry_id} was superseded by {detail} already. Supersede that one.",
            id=entry_id,
            superseded_by=detail,
        )
    if reason == "maxmemory":
        return _over_share("The entry was", int(reply[1]), detail)
    if reason == "tags":
        return InvalidOption(
            f"The entry already exists, and would have more than {validation.TAGS_MAX} tags "
            "including its current ones. Pass fewer tags.",
            option="tags",
        )
    advice = "give a shorter ttl" if detail == "hot" else _CHECK_STORE
    return Refused(
        f"The {detail} tier of the memory is full, and the entry was not stored. Forget entries, "
        f"or {advice}.",
        code="memory-full",
        tier=detail,
    )


def _over_share(subject: str, limit_bytes: int, tier: str) -> Refused:
    return Refused(
        f"{subject} not stored: the memory may use a quarter of Redis's maxmemory "
        f"({limit_bytes:,} bytes), so that tasks have room. Raise maxmemory, forget entries, or "
        f"{_CHECK_STORE}.",
        code="memory-full",
        tier=tier,
    )


def forget(entry_id: str) -> Call[tuple[int, int]]:
    """Removes an entry and its earlier versions.

    The reply is (status, since_us). The status is 1 if the entry existed, 0 if it did not, or -1 if
    the call must be repeated. Every tombstone that the call wrote has a version of at least
    `since_us`, so `ColdTier.forget` can find the new tombstones.
    """
    args = (new_id(), entry_id)
    return Call("memory/forget", SHARD, args, lambda reply: (reply[0], int(reply[1])))


def read_page(ids: Sequence[str]) -> Call[tuple[int, list[StoredEntry]]]:
    """Reads up to PAGE entries or 256 KiB. Returns the number of IDs consumed, and the entries."""
    args = tuple(ids[:PAGE])
    return Call("memory/read", SHARD, args, lambda rows: (len(rows), read_rows(rows)), raw=True)


def list_versions(after: bytes) -> Call[dict[bytes, bytes]]:
    """Maps the next IDs of the entries in Redis to their versions."""

    def read_reply(reply: Any) -> dict[bytes, bytes]:
        return dict(zip(*reply, strict=True))

    return Call("memory/list_versions", SHARD, (after,), read_reply, raw=True)


def read_changes(cursor: str) -> Call[tuple[str, str, list[str]]]:
    """Reads which entries have changed. The reply is (status, next cursor, entry IDs).

    The status is "done", or "more" if further changes are waiting. It is "lost" if the change
    stream no longer contains the cursor.
    """
    return Call("memory/read_changes", SHARD, (cursor,), tuple)


def expire() -> Call[int]:
    """Removes some expired entries, and returns how many."""
    return Call("memory/expire", SHARD, (), int)


def use(
    entries: Sequence[MemoryEntry],
    limit: int,
    *,
    count: bool,
    superseded: bool = False,
    tiers: Sequence[str] = validation.TIERS,
) -> Call[list[MemoryEntry]]:
    """Checks search results against Redis, since the index or cold store may be out of date.

    The reply has the current state of the first `limit` valid entries. An entry is valid if it has
    not been forgotten, superseded or expired.

    Args:
        entries: Up to PAGE results, the best first.
        count: Whether to count this as a use of the returned entries.
        superseded: Whether superseded entries are valid too.
        tiers: The tiers in which a valid entry may be.
    """
    by_id = {entry.id: entry for entry in entries}

    def read_row(entry_id: str, state: str) -> MemoryEntry:
        return replace(by_id[entry_id], **read_state(state)) if state else by_id[entry_id]

    listed = [value for entry in entries for value in (entry.id, str(entry.version), entry.tier)]
    args: NamedArguments = {
        "nonce": new_id() if count else "",
        "limit": limit,
        "superseded": int(superseded),
        "tiers": " ".join(tiers),
        "results": listed,
    }
    read = partial(read_each, "memory entry", read_row)
    return named_call("memory/use", SHARD, args, read, is_optional=True)


def set_vectors(embedder: str, vectors: Mapping[str, bytes]) -> Call[None]:
    """Stores the vectors of up to PAGE entries, given by entry ID.

    Running the call may raise Refused (memory-full).
    """

    def read_reply(exceeded: int) -> None:
        if exceeded:
            raise _over_share("The vectors were", exceeded, "warm")

    pairs: chain[str | bytes] = chain.from_iterable(vectors.items())
    return Call("memory/set_vectors", SHARD, (embedder, *pairs), read_reply, is_optional=True)
