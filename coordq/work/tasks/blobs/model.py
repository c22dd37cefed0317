"""The reference that Redis holds in place of a large value.

A reference is JSON, so scripts and listings treat it like any other value. It begins with a space
after the brace, which the compact JSON of arguments and results never does. So no value of a user
can be taken for a reference, whatever its keys are.
"""

from __future__ import annotations

import re
from typing import Any, Final

from coordq.base.json_fields import read_json

MARK: Final = b'{ "$blob":'
INLINE_MAX: Final = 1024 * 1024
"""Bytes of JSON up to which a value stays in Redis."""
VALUE_MAX: Final = 64 * 1024 * 1024
"""Bytes of JSON that a value in the blob store may take."""
NAME: Final = re.compile(r"[0-9a-v]{22}\.[0-9a-f]{32}")
"""The id of the task that owns a blob, and a random part: no upload overwrites another one."""


class BlobReference(dict[str, Any]):
    """Stands for a value that was not loaded. Its keys are `$blob`, `bytes` and `sha256`.

    For a result that is in Redis, outside its record, the only key is `$result`: the task's id.
    """


def inline_part(line: bytes) -> bytes:
    """Returns the JSON in the last line of a record, see lua/tasks/lib/outcome.lua."""
    return line.lstrip(b"@0123456789") if line[:1] == b"@" else line


def write_reference(name: str, size: int, sha256: str) -> bytes:
    """Returns the text that Redis holds for a blob."""
    return MARK + f'"{name}","bytes":{size},"sha256":"{sha256}"}}'.encode()


def read_value(text: bytes) -> Any:
    """Parses stored JSON; a reference becomes a BlobReference. Raises ValueError."""
    return BlobReference(read_json(text)) if text.startswith(MARK) else read_json(text)
