"""The checks of `coordq doctor` for the agents' memory."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from coordq.base import settings
from coordq.interfaces.cli.doctor.finding import DoctorFinding, Grade, finding
from coordq.interfaces.text_format import one_line

if TYPE_CHECKING:
    from coordq._sync.client import Client


def check_sqlite(client: Client) -> Iterator[DoctorFinding]:
    """Whether this Python's SQLite has full-text search; a problem if the fleet has a memory."""
    from coordq.coordination.memory.tiers.calls import tier_status

    try:
        from coordq.coordination.memory.stores.sqlite_store import NO_FULL_TEXT, has_full_text
    except ImportError:
        message = "This Python was built without sqlite3, which memory needs. Use another."
    else:
        if has_full_text():
            return
        message = NO_FULL_TEXT
    yield finding("sqlite", "bad" if client.engine.run(tier_status()).used else "warn", message)


def check_cold_store(client: Client) -> Iterator[DoctorFinding]:
    """Whether this process reaches the fleet's cold store, and entries get there."""
    from coordq.coordination.memory.tiers._sync.cold_tier import ColdTier
    from coordq.coordination.memory.tiers.calls import IN_REDIS, tier_status

    engine = client.engine
    if not engine.run(tier_status()).used and settings.get("MEMORY_STORE") is None:
        return
    cold = ColdTier(engine)
    chosen = cold.chosen()
    try:
        _, status = cold.open()
        if chosen.store is not None:
            chosen.store.identity()
    finally:
        cold.close()
    message = f"cold memory is in {cold.describe()}"
    grade: Grade = "ok"
    if status.warm > 1.2 * cold.limits.warm:
        grade = "warn"
        message = f"{status.warm:,} entries are still warm: see the supervisor's log; {message}"
    elif status.identity == IN_REDIS and chosen.store is not None:
        grade, message = "warn", f"the fleet does not use {chosen.shown} yet: {message}"
    elif chosen.store is None:
        grade = "warn" if status.dropped else "info"
    yield finding("cold-store", grade, one_line(message), warm=status.warm, dropped=status.dropped)
