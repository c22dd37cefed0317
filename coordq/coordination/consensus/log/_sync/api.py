# Generated from ../api.py by scripts/generate: do not edit.
"""An ordered log in the consensus store."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from typing import Any

from coordq.base.durations import Duration
from coordq.base.number_validation import whole
from coordq.coordination.consensus._sync.runner import ConsensusRunner
from coordq.coordination.consensus.arguments import check_number, deadline_after
from coordq.coordination.consensus.log.model import LogEntry
from coordq.coordination.consensus.log.rows import LogCursor, LogRows
from coordq.coordination.consensus.model import encode_value
from coordq.coordination.consensus.store_connections import ScopeAddress
from coordq.errors import InvalidInput, InvalidOption


class ConsensusLog:
    """A totally ordered log of JSON values, numbered from 1. Created by `client.consensus.log`."""

    def __init__(self, runner: ConsensusRunner, address: ScopeAddress, name: str) -> None:
        self._runner = runner
        self._address = address
        self.name = name

    def _run[R](self, work: Callable[[LogRows], Coroutine[Any, Any, R]]) -> R:
        return self._runner.run(lambda stores: work(stores.log(self._address, self.name).rows))

    def append(self, values: list[Any], *, if_last_index: int | None = None) -> int:
        """Appends the values atomically, and returns the index of the last value.

        A lost reply does not append twice. Concurrent calls of one client share one commit.

        Writers compete for each append, so a few writers with large batches are faster than many
        with single entries.

        Args:
            values: At most 1,000,000 bytes of JSON together.
            if_last_index: Raises Conflict unless the log ends at this index; 0 for an empty log.

        Raises:
            InvalidInput: A value would not be read back unchanged (`invalid-value`).
            PayloadTooLarge: The value is too large.
            Refused: The log is full (`log-full`).
            NoMajority: The consensus store has no majority.
            OutcomeUnknown: The reply was lost. The values can appear only at the error's
                `first_index`.
        """
        if not isinstance(values, list) or not values:
            raise InvalidInput(
                f"append takes a list of one or more values, not {values!r:.60}.",
                code="invalid-value",
            )
        check_number("if_last_index", if_last_index)
        array = encode_value(values, what=f"The batch for {self.name!r}")
        length = len(values)
        return self._runner.run(
            lambda stores: stores.log(self._address, self.name).append(array, length, if_last_index)
        )

    def last_index(self) -> int:
        """Returns the index of the newest entry, even if it was trimmed, or 0 for a new log."""
        return (self._run(LogRows.find_end)).last_index

    def read(
        self,
        *,
        after: int | None = None,
        follow: bool = False,
        timeout: Duration | None = None,
    ) -> Iterator[LogEntry]:
        """Yields entries in order and without gaps, including all appended before the call.

        Args:
            after: The index of the last entry that the caller has. By default, reading starts at
                the oldest entry that has not been trimmed.
            follow: Keep waiting for new entries, even during an outage of the store.
            timeout: Seconds after which following ends. By default it never does.

        Raises:
            NotFound: The next entry was trimmed (`log-trimmed`). Entries are never skipped.
            NoMajority: The consensus store has no majority.
            UnsafeServer: The store has lost entries that were read (`store-replaced`).
        """
        check_number("after", after)
        if timeout is not None and not follow:
            raise InvalidOption("timeout ends a wait: add follow=True.", option="timeout")
        return self._read(after, deadline_after(timeout) if follow else None)

    def _read(self, after: int | None, deadline: float | None) -> Iterator[LogEntry]:
        cursor = self._run(partial(LogCursor.open, after=after))
        read_next = cursor.read if deadline is None else partial(cursor.follow, deadline=deadline)
        while (entries := self._run(read_next)) is not None:
            yield from entries

    def trim(self, *, through: int) -> None:
        """Deletes the entries up to and including `through`, without renumbering. Safe to repeat.

        Save a snapshot of your state first. A reader that still needs the trimmed entries gets
        NotFound (`log-trimmed`), and has to start from the snapshot.

        Raises:
            InvalidOption: The index is after the end of the log.
            NoMajority: The consensus store has no majority.
            OutcomeUnknown: The reply was lost, so the change may have been made.
        """
        self._run(partial(LogRows.trim, through=whole("through", through)))
