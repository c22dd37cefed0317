"""The fleet's read-only mode: running tasks continue, but no new tasks are accepted or started."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Final

from coordq.engine.call import Call

TTL_MS: Final = 10_000
"""How long read-only mode lasts if the leader has set it and does not renew it."""
_WHITESPACE: Final = re.compile(r"\s+")


@dataclass(frozen=True, slots=True)
class ReadOnlyMode:
    """Who made the fleet read-only, when and why."""

    by_operator: bool
    who: str
    since_ms: int
    reason: str
    no_majority: bool = False
    """Whether the mode was set because a majority of the consensus voters is unreachable."""

    @property
    def role(self) -> str:
        """A description of who set the mode, such as "an operator", for use in messages."""
        if self.no_majority:
            return "a process of the fleet"
        return "an operator" if self.by_operator else "the leader"

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as JSON. `by` is "operator", "leader" or "voters"."""
        automatic = "voters" if self.no_majority else "leader"
        return {
            "by": "operator" if self.by_operator else automatic,
            "who": self.who,
            "since_ms": self.since_ms,
            "reason": self.reason,
        }


def parse_read_only(text: str | None) -> ReadOnlyMode | None:
    """Parses the value of the Redis key `read-only`. Returns None if the fleet is writable."""
    if text is None:
        return None
    words = text.split(" ", 3)
    kind, since, who, reason = (*words, "", "", "", "")[:4]
    since_ms = int(since) if since.isdecimal() else 0
    return ReadOnlyMode(kind == "operator", who, since_ms, reason, no_majority=kind == "voters")


def set_read_only(shard: int, *, by: str, reason: str, epoch: int | None = None) -> Call[bool]:
    """Makes a shard read-only. The reply is True if the shard was writable until now.

    The leading supervisor passes its `epoch`. The mode then expires unless the call is repeated
    within `TTL_MS`. Running the call raises StaleEpoch if a newer leader has taken over.

    An operator passes no epoch. The mode then lasts until `end_read_only` is called.
    """
    ttl_ms = 0 if epoch is None else TTL_MS
    who = _WHITESPACE.sub("-", by) or "-"
    args = ("" if epoch is None else epoch, ttl_ms, who, " ".join(reason.split()))
    return Call("supervisor/set_read_only", shard, args, lambda reply: reply == 1)


def end_read_only(shard: int, *, epoch: int | None = None) -> Call[bool]:
    """Ends a shard's read-only mode. The reply is True if the shard was read-only.

    The leading supervisor passes its `epoch`, and cannot end a mode that an operator has set.
    Running the call raises StaleEpoch if a newer leader has taken over.
    """
    args = (epoch if epoch is not None else "", "off", "-", "")
    return Call("supervisor/set_read_only", shard, args, lambda reply: reply == 1)
