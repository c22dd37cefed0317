"""Hashes that are stable across processes, used to deduplicate messages and identify versions."""

from __future__ import annotations

import json
from hashlib import blake2b, sha256
from typing import Final, NamedTuple

_encode: Final = json.JSONEncoder(sort_keys=True, separators=(",", ":")).encode


def short_hash(data: bytes) -> str:
    """Returns twelve hexadecimal digits that identify `data` in a name or a key."""
    return sha256(data).hexdigest()[:12]


def digest(*values: object) -> str:
    """Returns a hash of JSON values, regardless of the order of dict keys.

    The hash is used to deduplicate the messages of a handler that runs again. Each message's hash
    includes the hash of the previous message. So once one message differs from the earlier run, all
    later messages count as new too.
    """
    try:
        text = _encode(values)
    except TypeError, ValueError, RecursionError:
        # Ignore the error here. Sending the value will fail later, with a clearer message.
        text = ""
    return blake2b(text.encode(), digest_size=12).hexdigest()


class NonceOwner(NamedTuple):
    """Identifies the handler that sends a message, as the value of the `once=` argument.

    Redis then deduplicates the message for as long as that handler may run again.
    """

    owner: str
    """The ID of the sending task, or `MessageClaim.nonce_owner` if the sender is a listener."""
    has_key: bool = False
    """Whether the handler has identified the message with `key=`."""
