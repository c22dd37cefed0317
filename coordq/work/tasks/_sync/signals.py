# Generated from ../signals.py by scripts/generate: do not edit.
"""Sends a signal to the tasks that wait for it, on all shards."""

from __future__ import annotations

import logging
from typing import Any, Final

from coordq.base.durations import Duration
from coordq.base.ids import created_ms, new_id
from coordq.engine.sync_concurrency import sleep
from coordq.engine.sync_engine import Engine
from coordq.work.tasks.calls import approvals_and_signals as calls

ID_RESOLUTION_S: Final = 0.001

_log: Final = logging.getLogger("coordq.tasks")


def send_signal(
    engine: Engine,
    name: str,
    value: Any,
    *,
    ttl: Duration | None,
    nonce: str,
    nonce_s: int = calls.NONCE_S,
) -> int:
    """Does the work of `client.tasks.signal`. A repeat with the same `nonce` sends nothing new."""
    sent_ms = created_ms(new_id())
    keep = 0 if ttl is None else ttl
    replies = _send(engine, name, value, ttl=keep, nonce=nonce, nonce_s=nonce_s)
    if ttl is None and not any(reply.has_woken for reply in replies):
        # This also reaches a task that has begun to wait since the first round.
        early = {"nonce": f"{nonce}-early", "nonce_s": nonce_s, "early_ms": sent_ms}
        replies = _send(engine, name, value, **early)
        if any(reply.has_dropped for reply in replies):
            _log.warning(
                "1,000 signals %r have found no waiting task, so the oldest is deleted. Pass "
                "ttl=0 if they need not be kept.",
                name,
            )
        # A task that the caller enqueues next must count as later than the signal.
        sleep(ID_RESOLUTION_S)
    return sum(reply.woken for reply in replies)


def _send(engine: Engine, name: str, value: Any, **options: Any) -> list[calls.SignalResult]:
    replies = []
    for shard in range(engine.shards):
        page = calls.send_signal(shard, name, value, **options)
        replies.append(engine.run(page))
        while replies[-1].more:
            replies.append(engine.run(page))
    return replies
