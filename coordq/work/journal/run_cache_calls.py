"""Script calls for the run cache, which keeps a handler in memory during a short wait.

Redis reserves the waiting task for the process that has cached the handler (see
lua/run_cache/lib/reservation.lua). The task's claim ends when the wait begins, but these calls
still identify the run by that claim's key.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from pydantic_core import to_json

from coordq.base.ids import shard_of
from coordq.engine.call import Call
from coordq.work.journal.calls import reading_journal
from coordq.work.journal.model import HANDLED, Entry, read_entries


class WaitAnswer(NamedTuple):
    """The journal changes that a cached run needs in order to continue after a wait."""

    entry: Entry | None
    """The entry that Redis added to the journal, if any. Waits for other tasks add no entry."""
    has_open_waits: bool
    """Whether any of the run's parallel waits are still pending."""


def renew(claim_keys: Sequence[str]) -> Call[list[str]]:
    """Keeps up to 100 waiting tasks on one shard reserved for this process's run cache.

    The reply lists the claim keys of the runs that must be evicted from the cache.
    """
    return Call("run_cache/renew", shard_of(claim_keys[0]), tuple(claim_keys), list)


def read_answer(claim_key: str) -> Call[WaitAnswer | None]:
    """Reads the outcome of a cached run's wait.

    The reply is None if the run cannot continue. Running the call raises UnrecognizedData if the
    journal entry is malformed.
    """

    def read(reply: Any) -> WaitAnswer | None:
        if not reply:
            return None
        text, has_open_waits = reply
        with reading_journal(claim_key.partition("|")[0]):
            entry = read_entries(text, 1)[0] if text else None
        return WaitAnswer(entry, has_open_waits == 1)

    return Call("run_cache/read_answer", shard_of(claim_key), (claim_key,), read, raw=True)


def evict(claim_key: str, *, has_clean_up: bool, cancellation: Entry | None = None) -> Call[bool]:
    """Tells Redis that a handler has left the run cache, so that any worker may claim its task.

    If the handler cancelled its wait, pass the journal entry as `cancellation`. The task then
    resumes if it is still suspended.
    """
    wait_id = ""
    entries: list[bytes] = []
    if cancellation is not None:
        wait_id = cancellation.id
        # Also write a `handled` entry, which records that the handler continued after the
        # cancellation. Without it, a replay would ignore the cancellation entry.
        handled = Entry(HANDLED, body=to_json({cancellation.call: cancellation.status}))
        entries = [cancellation.dump(), handled.dump()]
    arguments: tuple[str | bytes | int, ...] = (claim_key, int(has_clean_up), wait_id, *entries)
    return Call("run_cache/evict", shard_of(claim_key), arguments, bool)
