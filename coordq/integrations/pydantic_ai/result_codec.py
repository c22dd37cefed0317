"""Preserves the `bytes` in a tool's result and metadata, which JSON turns into strings.

Pydantic AI encodes some bytes as UTF-8 and others as base64, and decodes neither. So a step also
stores the path and the encoding of each such string.
"""

from __future__ import annotations

import copy
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from pydantic import BaseModel
from pydantic_ai import BinaryContent

from coordq.integrations.agent_core.snapshots import apply_change, find_at

_BYTES: Final = "bytes_at"
"""The key under which a step's result lists which of its strings are encoded bytes.

Each entry is a `[path, encoding]` pair. The key is omitted if the result contains no bytes.
"""


@dataclass(frozen=True)
class BytesPreservingCodec:
    """Wraps Pydantic AI's codec for tool results, so that `bytes` values survive storage."""

    codec: Any

    def dump(self, value: Any) -> Any:
        """Returns a tool's result as JSON."""
        payload = self.codec.dump(value)
        found = list(_find_bytes(value, payload, []))
        return {**payload, _BYTES: found} if found else payload

    def load(self, payload: Any) -> Any:
        """Returns the result that `dump` has stored."""
        if _BYTES in payload:
            payload = copy.deepcopy(payload)
            for path, encoding in payload.pop(_BYTES):
                text = find_at(payload, path)
                data = urlsafe_b64decode(text) if encoding == "base64" else text.encode()
                apply_change(payload, "set", path, data)
        return self.codec.load(payload)


def _find_bytes(value: Any, stored: Any, path: list[Any]) -> Iterator[list[Any]]:
    """Yields `[path, encoding]` for each string in `stored` that encodes bytes from `value`."""
    if isinstance(value, bytes) and isinstance(stored, str):
        # Find out how the bytes were encoded. If neither encoding matches, a custom serializer
        # produced the string, and it is not converted back to bytes.
        if stored.encode() == value:
            yield [path, "utf-8"]
        elif stored.encode() == urlsafe_b64encode(value):
            yield [path, "base64"]
    elif isinstance(value, list | tuple) and isinstance(stored, list):
        for index, (item, stored_item) in enumerate(zip(value, stored, strict=False)):
            yield from _find_bytes(item, stored_item, [*path, index])
    elif isinstance(stored, dict) and not isinstance(value, BinaryContent | BaseModel):
        # Search the object's members for bytes. BinaryContent is excluded because Pydantic AI
        # restores it, and Pydantic models because they encode bytes in their own way.
        members = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
        for key, member in members.items():
            yield from _find_bytes(member, stored.get(str(key)), [*path, str(key)])
