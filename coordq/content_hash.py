"""Recognises what a handler sends again when it runs again."""

from __future__ import annotations

import json
from hashlib import blake2b
from typing import Final

_encode: Final = json.JSONEncoder(sort_keys=True, separators=(",", ":")).encode


def digest(*values: object) -> str:
    """A hash of JSON values; the order of keys does not matter.

    A sender includes the hash of its previous message. So a second run repeats the first one up to
    the first difference, and all that follows is new: the rest of a new sentence has no holes.
    """
    try:
        text = _encode(values)
    except (TypeError, ValueError, RecursionError):
        text = ""  # the call that sends it refuses it, and says why
    return blake2b(text.encode(), digest_size=12).hexdigest()
