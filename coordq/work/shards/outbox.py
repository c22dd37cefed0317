"""Calls that pass outbox entries from one shard to another. See lua/lib/outbox.lua."""

from __future__ import annotations

import logging
from collections.abc import Generator, Sequence
from typing import Any, Final

from coordq.engine.call import Call

PAGE: Final = 50
"""As in shard/read_outbox."""

_log = logging.getLogger("coordq.worker")


def flush_outbox(
    source: int, target: int, *, until_empty: bool = False
) -> Generator[Call[Any], Any, int]:
    """Pass on the entries that one shard has for another; returns how many.

    until_empty: also all that are sent meanwhile, however long that takes.
    """
    amount, is_last = 0, False
    entries = yield read_outbox(source, target)
    while entries and not is_last:
        applied, problems = yield apply_outbox(source, target, entries)
        for problem in problems:
            _log.error("skipped an outbox entry of shard %d for %d: %s", source, target, problem)
        amount += len(entries)
        is_last = len(entries) < PAGE and not until_empty
        entries = yield read_outbox(source, target, applied=applied)
    return amount


def read_shards(members: Sequence[bytes], shards: int) -> list[int]:
    """The members of SET outboxes that are shards of the namespace."""
    return [shard for shard in range(shards) if b"%d" % shard in members]


def read_outbox(source: int, target: int, *, applied: int = 0) -> Call[list[bytes]]:
    """Delete the entries up to the number `applied`, and read a page of the rest."""
    return Call("shard/read_outbox", source, (target, applied), list)


def apply_outbox(source: int, target: int, entries: Sequence[bytes]) -> Call[tuple[int, list[str]]]:
    """Apply entries, each once. The reply is the number of the last, and why any have failed."""

    def read(reply: Any) -> tuple[int, list[str]]:
        return int(reply[0]), [problem.decode(errors="replace") for problem in reply[1]]

    return Call("shard/apply_outbox", target, (source, *entries), read)
