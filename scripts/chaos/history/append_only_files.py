"""Finds the writes that failovers lost, in the append-only files of the servers.

A server that was replaced copies the new primary and begins a new file. The run keeps the old file,
whose end has the writes that nobody else took over. To find where those begin, take the last event
in it that has survived. Another file has that event too, and goes on to later ones that survived.
From the first difference between the two files on, everything in the old one is lost.
"""

from __future__ import annotations

import mmap
import re
from collections.abc import Container, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import cached_property
from itertools import chain
from pathlib import Path
from typing import Final

from chaos.history.lost_writes import ACKNOWLEDGED, DELIVERED, PUBLISHED, LostWrite, MessageChange
from coordq.work.tasks.events.model import Event, read_entry

ARCHIVE: Final = "writes"
"""The folder of a run that has links to all these files."""
KEPT_IN_A_ROW: Final = 20
"""One surviving event proves nothing: two primaries may write the same one in one millisecond."""
FILE_CLOCK_MS: Final = 10
"""The times of files lag by up to one tick of the kernel."""
_EVENTS_KEY: Final = re.compile(rb"cq:\{[^}]+\.(\d+)\}:events")
_XADD: Final = b"\r\n$4\r\nXADD\r\n"
_MESSAGE: Final = re.compile(
    rb"XADD\r\n\$\d+\r\n(?P<key>\S+:bus:s:\S+)\r\n\$\d+\r\n(?P<entry>\S+)\r\n"
    rb'\$1\r\n.\r\n\$\d+\r\n\{"i":"(?P<id>\w+)"'
)
_PERMIT: Final = re.compile(rb"\nSET\r\n\$\d+\r\n(\S+\}:permit:\w+)\r\n")

Command = tuple[bytes, ...]


def read_lost_writes(folder: Path, survived: Container[Event]) -> list[LostWrite]:
    """Returns the lost writes of a run in order of time. `survived` are the events of Redis."""
    with ExitStack() as stack:
        paths = [path for path in sorted(folder.glob(f"{ARCHIVE}/*")) if path.stat().st_size]
        files = [stack.enter_context(closing(_File(path, survived))) for path in paths]
        # A replica that followed the old primary has lost the same writes, but stopped earlier.
        files.sort(key=lambda file: file.changed_ms, reverse=True)
        lost = dict.fromkeys(write for file in files for write in _lost_in(file, files))
    return sorted(lost, key=lambda write: write.ms)


class _File:
    """One append-only file."""

    def __init__(self, path: Path, survived: Container[Event]) -> None:
        with path.open("rb") as file:
            self._data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        self.is_in_use = path.stat().st_nlink > 1
        self.changed_ms = int(path.stat().st_mtime * 1000) + FILE_CLOCK_MS
        self.last_kept = b""
        """The command that wrote its last surviving event."""
        self.kept_ms = 0
        self.kept_until = 0
        """The position behind that command."""
        self._find_last_kept(survived)

    def close(self) -> None:
        self._data.close()

    @cached_property
    def message_ids(self) -> dict[tuple[bytes, bytes], str]:
        """The ids of the messages that it has, by stream and entry."""
        matches = _MESSAGE.finditer(self._data)
        return {(match["key"], match["entry"]): match["id"].decode() for match in matches}

    @cached_property
    def kept_messages(self) -> set[str]:
        """The ids of the messages whose publication in this file has survived."""
        end = len(self._data) if self.is_in_use else self.kept_until
        return {match["id"].decode() for match in _MESSAGE.finditer(self._data, 0, end)}

    @cached_property
    def _permits(self) -> dict[bytes, list[int]]:
        """The positions of the surviving writes of permits, by key."""
        positions: dict[bytes, list[int]] = {}
        for match in _PERMIT.finditer(self._data, 0, self.kept_until):
            positions.setdefault(match[1], []).append(match.start())
        return positions

    def grants_after(self, key: bytes, ms: int) -> Iterator[int]:
        """For each surviving write of a permit after `ms`, yields the time of the next event."""
        for position in self._permits.get(key, ()):
            if self._last_event_ms(position) > ms:
                commands = chain.from_iterable(
                    self.writes_from(self._data.rfind(b"*", 0, position))
                )
                yield next(event.ms for command in commands for event in _events_of(command))

    def _last_event_ms(self, position: int) -> int:
        while (name_at := self._data.rfind(_XADD, 0, position)) >= 0:
            position = self._data.rfind(b"*", 0, name_at)
            command, _ = self._command_at(position)
            if events := _events_of(command):
                return events[0].ms
        return 0

    def _find_last_kept(self, survived: Container[Event]) -> None:
        start = len(self._data)
        in_a_row = 0
        while in_a_row < KEPT_IN_A_ROW and (name_at := self._data.rfind(_XADD, 0, start)) >= 0:
            start = self._data.rfind(b"*", 0, name_at)
            command, end = self._command_at(start)
            events = _events_of(command)
            if not events:
                continue
            in_a_row = in_a_row + 1 if all(event in survived for event in events) else 0
            if in_a_row == 1:
                self.last_kept = self._data[start:end]
                self.kept_ms = events[0].ms
                self.kept_until = end

    def _command_at(self, position: int) -> tuple[Command, int]:
        """Returns a command and its end; it is empty at the end of the file, even a torn one."""
        data = self._data
        data.seek(position)
        words = []
        try:
            for _ in range(int(data.readline()[1:])):
                words.append(data.read(int(data.readline()[1:])))
                data.seek(len(b"\r\n"), 1)
        except ValueError:
            return (), position
        return tuple(words), data.tell()

    def writes_from(self, position: int) -> Iterator[list[Command]]:
        """Yields the commands of each script, and single commands."""
        commands: list[Command] = []
        is_in_script = False
        while True:
            command, position = self._command_at(position)
            if not command:
                return
            if command[0] in {b"MULTI", b"EXEC"}:
                is_in_script = command[0] == b"MULTI"
            elif command[0] != b"SELECT":
                commands.append(command)
            if commands and not is_in_script:
                yield commands
                commands = []

    def continuation_of(self, other: _File) -> Iterator[list[Command]] | None:
        """The writes that survived after the other's last surviving event, if it has them."""
        goes_on = self.is_in_use or self.kept_ms > other.kept_ms
        start = self._data.find(other.last_kept, 0) if goes_on and other.last_kept else -1
        return None if start < 0 else self.writes_from(start + len(other.last_kept))


def _lost_in(file: _File, files: Sequence[_File]) -> Iterator[LostWrite]:
    if file.is_in_use:
        return
    kept = next(filter(None, (other.continuation_of(file) for other in files)), None)
    ms = file.kept_ms
    has_diverged = False
    for commands in file.writes_from(file.kept_until):
        events = tuple(event for command in commands for event in _events_of(command))
        if events:
            ms = events[0].ms
            has_diverged = True
        elif kept is not None and not has_diverged:
            has_diverged = commands != next(kept, None)
        if has_diverged:
            texts = (b" ".join(command).decode(errors="replace") for command in commands)
            changes = tuple(_message_changes(commands, [file, *files]))
            granted = dict(_granted_again(commands, ms, files))
            published = {change.id for change in changes if change.command == PUBLISHED}
            again = frozenset[str]().union(*(published & other.kept_messages for other in files))
            yield LostWrite(ms, tuple(texts), events, changes, file.changed_ms, granted, again)


def _granted_again(
    commands: list[Command], ms: int, files: Sequence[_File]
) -> Iterator[tuple[str, int]]:
    for name, key, *_ in commands:
        task_id = key.partition(b"}:permit:")[2]
        if name == b"SET" and task_id:
            grants = [grant_ms for file in files for grant_ms in file.grants_after(key, ms)]
            if grants:
                yield task_id.decode(), min(grants)


def _message_changes(commands: list[Command], files: Sequence[_File]) -> Iterator[MessageChange]:
    """Commands name a message by its entry. The first file that has the entry tells its id."""
    for raw_name, key, *arguments in commands:
        name = raw_name.decode()
        if name not in {PUBLISHED, DELIVERED, ACKNOWLEDGED} or b":bus:s:" not in key:
            continue
        group = "" if name == PUBLISHED else arguments[0].decode().partition(":")[0]
        entries = {PUBLISHED: arguments[:1], DELIVERED: arguments[3:4], ACKNOWLEDGED: arguments[1:]}
        attempt = int(arguments[arguments.index(b"RETRYCOUNT") + 1]) if name == DELIVERED else 0
        for entry in entries[name]:
            ids = (file.message_ids.get((key, entry)) for file in files)
            yield MessageChange(name, next(filter(None, ids), ""), group, attempt)


def _events_of(command: Command) -> list[Event]:
    key = _EVENTS_KEY.fullmatch(command[1]) if command[:1] == (b"XADD",) else None
    if key is None:
        return []
    *_, entry_id, field, value = command
    return list(read_entry(int(key[1]), [entry_id, [field, value]]))
