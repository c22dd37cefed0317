"""Copies the events of one shard to a journal, before the stream drops them.

It is a program of its own, and no fault cuts its connection to Redis. Each read starts at the last
entry that it has copied, and that entry must still exist. If it does not, there are two cases.
Either the stream was trimmed beyond it: that is a gap, and makes the history useless. Or a failover
has lost the newest entries: then the whole stream is read again, and the journal says from where,
so that the history drops what it had from there on.

After SIGTERM it reads to the end, and then ends.
"""

from __future__ import annotations

import signal
import sys
import time
from pathlib import Path
from typing import Any, Final

from chaos.history.history import position
from chaos.history.journal import Journal
from coordq.engine import keys
from coordq.engine.sync_engine import Engine, open_engine
from coordq.errors import CoordqError
from coordq.work.tasks.events.model import read_entry

PAGE: Final = 2000
PAUSE_S: Final = 0.1
REDIS_TIMEOUT_S: Final = 1.0


class Tailer:
    """Copies the stream of one shard."""

    def __init__(self, engine: Engine, shard: int, journal: Journal) -> None:
        self._engine = engine
        self._shard = shard
        self._journal = journal
        self._key = keys.events(keys.root(engine.namespace, shard))
        self._last = b""
        self._last_entry: Any = None
        """With its content, since two primaries may give one id to different entries."""
        self._ending = False

    def run(self) -> None:
        """Copies events until SIGTERM, and then to the end of the stream."""
        signal.signal(signal.SIGTERM, lambda *_: setattr(self, "_ending", True))
        while True:
            ending = self._ending
            try:
                copied = self._copy_page()
            except CoordqError:
                copied = 0
                ending = False
            if copied < PAGE:
                if ending:
                    return
                time.sleep(PAUSE_S)

    def _copy_page(self) -> int:
        """Copies one page; returns the number of entries."""
        entries = self._read(self._last or b"-")
        if self._last and entries and entries[0] == self._last_entry:
            entries = entries[1:]
        elif self._last:
            entries = self._start_again()
        lines: list[tuple[object, ...]] = []
        for entry in entries:
            lines += [_fields(event) for event in read_entry(self._shard, entry)]
        if entries:
            self._journal.write_all(lines)
            self._last = entries[-1][0]
            self._last_entry = entries[-1]
        return len(entries)

    def _read(self, since: bytes) -> Any:
        return self._engine.execute(self._shard, "XRANGE", self._key, since, "+", "COUNT", PAGE)

    def _start_again(self) -> Any:
        """Records why the last entry is missing, and returns the oldest page.

        The record names the first entry of this very page. With a second read, the stream could be
        trimmed in between, and the history would drop events that are never read again.
        """
        entries = self._read(b"-")
        oldest = (entries[0][0] if entries else b"0-0").decode()
        last = self._last.decode()
        if position(oldest) <= position(last):
            self._journal.write("rewind", oldest)
        else:
            self._journal.write("gap", last, oldest)
        self._last = b""
        return entries


def _fields(event: Any) -> tuple[object, ...]:
    return (
        "event",
        event.at,
        event.kind,
        event.subject,
        event.version,
        event.fence,
        event.queue,
        event.name,
        event.detail.replace("\t", " "),
    )


def main(url: str, namespace: str, shard: int, path: Path) -> None:
    """Connects, however long that takes, and copies events."""
    while True:
        try:
            engine = open_engine(
                url, namespace=namespace, redis_timeout_s=REDIS_TIMEOUT_S, name="tailer"
            )
            break
        except CoordqError:
            time.sleep(PAUSE_S)
    Tailer(engine, shard, Journal(path)).run()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), Path(sys.argv[4]))
