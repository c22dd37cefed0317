"""Hashes that are the same in every process: for repeated messages, and for versions."""

from __future__ import annotations

import json
from hashlib import blake2b, sha256
from typing import Final, NamedTuple

_encode: Final = json.JSONEncoder(sort_keys=True, separators=(",", ":")).encode


def short_hash(data: bytes) -> str:
    """Returns twelve hexadecimal digits that identify `data` in a name or a key."""
    return sha256(data).hexdigest()[:12]


def digest(*values: object) -> str:
    """Returns a hash of JSON values; the order of keys does not matter.

    A sender includes the hash of its previous message. So a second run repeats the first one up to
    the first difference, and all later messages are new, also if the first run sent the same.
    """
    try:
        text = _encode(values)
    except (TypeError, ValueError, RecursionError):
        text = ""  # the call that sends it refuses it, and says why
    return blake2b(text.encode(), digest_size=12).hexdigest()


class NonceOwner(NamedTuple):
    """A value for `once=` by which a message is remembered while a handler can run again."""

    owner: str
    """The id of a task, or `MessageClaim.nonce_owner`."""
