"""Calls that pass messages from one shard to another. See lua/lib/outbox.lua."""

from __future__ import annotations

import logging
from collections.abc import Generator, Sequence
from typing import Any

from coordq.engine.call import Call

_log = logging.getLogger("coordq.worker")


def deliver(source: int, target: int) -> Generator[Call[Any], Any, int]:
    """Pass on the messages from one shard to another until there are none; returns how many."""
    applied = amount = 0
    while messages := (yield read_outbox(source, target, applied=applied)):
        applied, problems = yield apply_messages(source, target, messages)
        amount += len(messages)
        for problem in problems:
            _log.error("skipped a message from shard %d to shard %d: %s", source, target, problem)
    return amount


def read_outbox(source: int, target: int, *, applied: int = 0) -> Call[list[bytes]]:
    """Delete the messages up to the number `applied`, and read a page of the rest."""
    return Call("shard/read_outbox", source, (target, applied), list)


def apply_messages(
    source: int, target: int, messages: Sequence[bytes]
) -> Call[tuple[int, list[str]]]:
    """Apply messages, each once. The reply is the number of the last, and why any have failed."""

    def read(reply: Any) -> tuple[int, list[str]]:
        return int(reply[0]), [problem.decode(errors="replace") for problem in reply[1]]

    return Call("shard/apply_messages", target, (source, *messages), read)
