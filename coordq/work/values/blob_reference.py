"""The reference that Redis holds in place of a large value.

A reference is JSON, so scripts and listings treat it like any other value. A reference has a space
after its opening brace. Arguments and results are compact JSON, which never has a space there. So
no user value can be mistaken for a reference, whatever its keys are.
"""

from __future__ import annotations

import re
from typing import Any, Final

from coordq.base.json_fields import read_json
from coordq.engine.codes import BLOB

MARK: Final = BLOB.MARK.encode()
INLINE_MAX: Final = 1024 * 1024
"""The maximum size of a value kept in Redis, in bytes of JSON."""
VALUE_MAX: Final = 64 * 1024 * 1024
"""The maximum size of a value in the blob store, in bytes of JSON."""
NAME: Final = re.compile(r"[0-9a-v]{22}\.[0-9a-f]{32}")
"""Matches a blob name: the owning task's ID, plus a random suffix so that uploads never collide."""


class BlobReference(dict[str, Any]):
    """A placeholder for a large value that has not been loaded.

    If the value is in the blob store, the keys are `$blob`, `bytes` and `sha256`. If it is a result
    stored under a separate Redis key, the placeholder is `{"$result": <task ID>}`.
    """


def inline_part(line: bytes) -> bytes:
    """Strips the `@<size>` prefix from a record's outcome line. See lua/tasks/lib/outcome.lua."""
    return line.lstrip(b"@0123456789") if line[:1] == b"@" else line


def write_reference(name: str, size: int, sha256: str) -> bytes:
    """Returns the JSON reference that is stored in Redis in place of a blob."""
    return MARK + f'"{name}","bytes":{size},"sha256":"{sha256}"}}'.encode()


def read_value(text: bytes) -> Any:
    """Parses stored JSON; a reference becomes a BlobReference. Raises ValueError."""
    return BlobReference(read_json(text)) if text.startswith(MARK) else read_json(text)
