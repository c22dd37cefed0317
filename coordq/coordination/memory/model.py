"""An entry of the memory, and the digest that identifies it."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, ClassVar, Final

from coordq.base.json_fields import JSONFields, read_json
from coordq.base.names import check_choice, check_name
from coordq.coordination.memory import validation
from coordq.coordination.memory.scopes import GLOBAL, check_scope
from coordq.errors import PayloadTooLarge

ENTRY_BYTES_MAX: Final = 1024 * 1024
"""The maximum combined size of an entry's UTF-8 content and JSON data."""
_WORD_OR_INDENTATION: Final = re.compile(r"\n[ \t]+(?=\S)|\S+")


@dataclass(frozen=True, slots=True)
class MemoryEntry(JSONFields):
    """Something that the agents remember."""

    id: str
    """The digest of namespace, scope, type, content and data."""
    content: str
    type: str = "episodic"
    importance: float = 0.5
    """The highest importance that the entry was added with, from 0 to 1."""
    tags: tuple[str, ...] = ()
    scope: str = GLOBAL
    """`global`, `team:<name>`, `agent:<name>` or `tenant:<name>`. The teams and agents of a tenant
    are inside its scope, as in `tenant:acme/agent:ada`."""
    namespace: str = "default"
    data: Mapping[str, Any] = field(default_factory=dict, hash=False)
    author: str | None = None
    """The agent that added the entry."""
    tier: str = "warm"
    """`hot`, `warm` or `cold`."""
    created_us: int = 0
    """When the entry was created, in microseconds since 1970 by the Redis clock."""
    count: int = 1
    """How many times the entry was added."""
    uses: int = 0
    """How many times a search returned the entry."""
    used_ms: int = 0
    """When the entry was last added or returned by a search, in milliseconds since 1970."""
    expires_ms: int | None = None
    """When a hot entry expires, in milliseconds since 1970."""
    superseded_by: str | None = None
    """The ID of the entry that replaced this one."""
    version: int = 0
    """Increases whenever the entry changes. Being returned by a search is not a change."""


@dataclass(frozen=True, slots=True)
class AddedEntry(JSONFields):
    """The result of adding to the memory."""

    JSON_HIDDEN: ClassVar[tuple[str, ...]] = ("_warm_entries", "_redis_bytes", "_near_limit")

    entry: MemoryEntry
    created: bool
    """False if the entry already existed, in which case its `count` was incremented."""
    _warm_entries: int = field(default=0, repr=False, compare=False)
    """How many entries are warm now, in all namespaces."""
    _redis_bytes: int = field(default=0, repr=False, compare=False)
    """The size of all hot and warm entries."""
    _near_limit: bool = field(default=False, repr=False, compare=False)
    """Whether the memory has nearly used up its share of Redis's `maxmemory`."""

    @property
    def id(self) -> str:
        """The id of the entry."""
        return self.entry.id


@dataclass(frozen=True, slots=True)
class MemoryPage(JSONFields):
    """A page of `client.memory.list`."""

    entries: list[MemoryEntry]
    next_cursor: str | None
    """The `cursor` of the next page; None after the last one."""


@dataclass(frozen=True, slots=True)
class StoredEntry:
    """An entry with its vector, if it has one."""

    entry: MemoryEntry
    vector: bytes = b""
    embedder: str = ""


@dataclass(frozen=True, slots=True)
class MemoryStats(JSONFields):
    """How many entries a namespace of the memory has, superseded ones included."""

    hot: int
    warm: int
    cold: int
    types: dict[str, int]
    ranking: str
    """Whether this client searches by words or also by meaning, and why."""
    cold_store: str = ""
    """Where cold entries are kept."""


def new_entry(
    content: str,
    *,
    type: str = "episodic",  # noqa: A002 - the name of the field
    importance: float = 0.5,
    tags: Iterable[str] = (),
    scope: str = GLOBAL,
    namespace: str = "default",
    data: Mapping[str, Any] | None = None,
    author: str | None = None,
) -> MemoryEntry:
    """Validates the fields, and returns an entry that is not stored yet.

    Contents that have the same `comparable_text` get the same id.
    Raises InvalidInput (invalid-memory-entry, invalid-name), InvalidOption, PayloadTooLarge.
    """
    validation.check_text("content", content)
    data_json = validation.encode_data(data)
    size = len(content.encode()) + (len(data_json.encode()) if data else 0)
    if size > ENTRY_BYTES_MAX:
        raise PayloadTooLarge(
            f"The memory entry has {size:,} bytes, and {ENTRY_BYTES_MAX:,} are allowed. Store a "
            "summary, and where to find the rest."
        )
    identity = (
        check_name("memory namespace", namespace),
        check_scope(scope),
        check_choice("type", type, validation.TYPES),
        data_json,
        # The empty line keeps the ID of a text in lower case apart from every `former_id`.
        "",
        comparable_text(content),
    )
    return MemoryEntry(
        id=_digest(identity),
        content=content,
        type=type,
        importance=validation.check_fraction("importance", importance),
        tags=validation.check_tags(tags),
        scope=scope,
        namespace=namespace,
        data=read_json(data_json),
        author=None if author is None else validation.check_text("author", author),
    )


def comparable_text(content: str) -> str:
    """Returns a text without differences of Unicode composition or of the spaces between words.

    Case and indentation stay, because they change the meaning of commands and code.
    """
    return " ".join(_WORD_OR_INDENTATION.findall(unicodedata.normalize("NFD", content).strip()))


def former_id(entry: MemoryEntry) -> str:
    """Returns the ID that 0.5.0 and earlier gave the entry. It ignores case and all white space."""
    text = " ".join(unicodedata.normalize("NFD", entry.content).lower().split())
    data_json = validation.encode_data(entry.data)
    return _digest((entry.namespace, entry.scope, entry.type, data_json, text))


def _digest(identity: Iterable[str]) -> str:
    return blake2b("\n".join(identity).encode(), digest_size=16).hexdigest()
