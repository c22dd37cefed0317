"""Canonical JSON encoding, and strict parsing of untrusted input."""

from __future__ import annotations

import base64
import json
from typing import Any, Final

from coordq.base.json_fields import read_json

VALUE_BYTES_MAX: Final = 1024 * 1024
"""The maximum size of a task's arguments, and of an answer."""
DOCUMENT_BYTES_MAX: Final = 4 * VALUE_BYTES_MAX


def canonical_json(value: Any) -> bytes:
    """Returns ASCII JSON with sorted keys and no spaces. Raises ValueError or TypeError."""
    return json.dumps(value, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()


def read_document(data: bytes) -> Any:
    """Parses JSON of a bounded size. Raises ValueError."""
    if len(data) > DOCUMENT_BYTES_MAX:
        raise ValueError(f"it has more than {DOCUMENT_BYTES_MAX:,} bytes")
    return read_json(data)


def exact_fields(document: Any, /, **types: type) -> dict[str, Any]:
    """Checks that a JSON object has exactly these fields and types, and returns a copy.

    Raises ValueError if it does not.
    """
    if not isinstance(document, dict) or document.keys() != types.keys():
        raise ValueError(f"expected an object with the fields {', '.join(types)}")
    for name, kind in types.items():
        if type(document[name]) is not kind:
            raise ValueError(f"{name} is not of the type {kind.__name__}")
    return dict(document)


def to_base64(data: bytes) -> str:
    """Encodes bytes as a base64 string."""
    return base64.b64encode(data).decode()


def from_base64(text: str) -> bytes:
    """Decodes a base64 string strictly. Raises ValueError."""
    return base64.b64decode(text, validate=True)
