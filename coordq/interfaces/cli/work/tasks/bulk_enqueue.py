"""Enqueues a file of tasks, after checking every line of it.

The file is streamed twice, first to validate and then to enqueue, so it need not fit in memory.
Stdin cannot be read twice, so it is first copied to a temporary file.
"""

from __future__ import annotations

import json
import re
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final

import click

from coordq.base.clock import monotonic
from coordq.base.durations import format_duration
from coordq.base.file_reader import read_lines
from coordq.base.json_fields import read_json
from coordq.base.wording import pluralize
from coordq.engine.call import chunks
from coordq.errors import CoordqError, InvalidArguments, InvalidInput
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.task_names import note_unknown_names
from coordq.interfaces.cli.task_options import apply_quorum, from_file
from coordq.interfaces.cli.views.table import print_text
from coordq.interfaces.text_format import format_number
from coordq.work.tasks.options.model import merge_options

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.work.tasks.catalog._sync.api import CatalogAPI
    from coordq.work.tasks.catalog._sync.cache import CatalogCache
    from coordq.work.tasks.task_builder import TaskBuilder

BATCH_SIZE: Final = 500
SHOWN_MAX: Final = 20
"""The maximum number of invalid lines to print."""
IN_MEMORY_MAX: Final = 16 * 1024 * 1024
_KEYS: Final = {"name", "args", "options"}
_ARRAY_START: Final = re.compile(rb"\s*\[\s*(\{|$)")
"""Matches the first line of a JSON array of objects: `[{...`, or `[` alone."""


@dataclass(slots=True)
class CheckedFile:
    """The result of validating a file. `invalid` maps line numbers to error messages."""

    valid: int = 0
    names: set[str] = field(default_factory=set)
    invalid: dict[int, str] = field(default_factory=dict)

    def errors(self) -> list[dict[str, Any]]:
        """Returns the invalid lines as JSON."""
        return [{"line": number, "message": message} for number, message in self.invalid.items()]


@dataclass(frozen=True, slots=True)
class LineParser:
    """Parses the lines of a file into tasks.

    `options` apply to every task. If `name` is set, each line holds only the arguments. Otherwise
    each line also names its task, and may override the options.
    """

    name: str | None
    options: dict[str, Any]
    builder: TaskBuilder
    declared: CatalogCache
    catalog: CatalogAPI

    def parse(self, line: bytes) -> tuple[str, Any, dict[str, Any]]:
        """Parses a line into (name, args, options). Raises InvalidInput or click.BadParameter."""
        try:
            value = read_json(line)
        # Report only the column. Each line is parsed separately, so the error's line number is
        # always 1.
        except json.JSONDecodeError as error:
            column = error.pos + 1
            raise InvalidArguments(f"it is not JSON at column {column}: {error.msg}") from error
        except ValueError as error:
            raise InvalidArguments(f"it is not JSON: {error}") from error
        if not isinstance(value, dict):
            raise InvalidArguments("it is not a JSON object")
        name, args, options = self._parts(value)
        name, options = apply_quorum(name, options)
        return name, args, options

    def check(self, line: bytes) -> str:
        """Checks a line, and returns its task's name. Raises InvalidInput or click.BadParameter."""
        name, args, options = self.parse(line)
        self.builder.build(name, args, self.declared.resolve(name, options))
        self.catalog.check_arguments(name, args)
        return name

    def _parts(self, value: dict[str, Any]) -> tuple[str, Any, dict[str, Any]]:
        if self.name is not None:
            return self.name, value, self.options
        unknown = sorted(value.keys() - _KEYS)
        if unknown or "name" not in value:
            problem = f"the key {unknown[0]!r} is unknown" if unknown else "it has no name"
            advice = 'write {"name": ..., "args": {...}, "options": {...}}'
            if "args" not in value:
                advice += ", or use `coordq enqueue NAME --file` for lines of arguments"
            raise InvalidArguments(f"{problem}: {advice}")
        own = value.get("options") or {}
        if not isinstance(own, dict):
            raise InvalidArguments("its options are not an object")
        return value["name"], value.get("args"), merge_options(self.options, from_file(own))


def enqueue_file(
    cli: GlobalOptions, path: str, *, name: str | None, options: dict[str, Any], skip_invalid: bool
) -> None:
    """Enqueue every line of a file, 500 at a time.

    Raises InvalidInput, before enqueueing anything, when a line is invalid and `skip_invalid` is
    not set. If enqueueing fails partway, the number of enqueued tasks is printed before the error
    is raised.
    """
    from coordq.work.tasks.catalog._sync.cache import CatalogCache
    from coordq.work.tasks.task_builder import TaskBuilder

    with _open(path) as file:
        client = cli.client
        builder = TaskBuilder(client.engine.shards)
        declared = CatalogCache(client.engine)
        parser = LineParser(name, options, builder, declared, client.catalog)
        example, common = apply_quorum(name or "any", options)
        # Build a sample task without arguments, so that an invalid shared option is reported once
        # instead of for each line. Ignore InvalidArguments, because an option may contain a
        # placeholder such as "{customer}", which only a line's arguments can fill.
        with suppress(InvalidArguments):
            builder.build(example, {}, declared.resolve(example, common))
        checked = _check(file, parser)
        _report_invalid(checked, cli=cli, skip_invalid=skip_invalid)
        note_unknown_names(cli, checked.names)
        file.seek(0)
        start = monotonic()
        created = _send(client, file, parser, checked)
    _print_summary(cli, checked, created, monotonic() - start)


@contextmanager
def _open(path: str) -> Iterator[IO[bytes]]:
    if path == "-":
        with tempfile.SpooledTemporaryFile(IN_MEMORY_MAX) as copy:
            for line in _lines(sys.stdin.buffer):
                copy.write(line)
            copy.seek(0)
            yield copy
        return
    try:
        file = Path(path).open("rb")  # noqa: SIM115 - closed below
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or str(error)
        raise InvalidInput(f"Cannot read {path!r}: {reason}.", file=path) from error
    with file:
        if not file.seekable():
            raise InvalidInput(f"{path} cannot be read twice: pipe it in and use --file -.")
        yield file


def _check(file: IO[bytes], parser: LineParser) -> CheckedFile:
    checked = CheckedFile()
    for number, line in _numbered(file):
        # Reject a file that contains a JSON array instead of JSON Lines. In such a file, every item
        # but the last ends with a comma and is an invalid line. With --skip-invalid, only the last
        # item would then be enqueued.
        if number == 1 and _ARRAY_START.match(line):
            raise InvalidInput(
                "The file is a JSON array, but --file takes one object on each line. "
                "Convert it with: jq -c '.[]' FILE"
            )
        try:
            checked.names.add(parser.check(line))
        except (InvalidInput, click.BadParameter) as error:
            checked.invalid[number] = str(error)
        else:
            checked.valid += 1
    return checked


def _lines(file: IO[bytes]) -> Iterator[bytes]:
    try:
        yield from read_lines(file)
    except ValueError as error:
        raise InvalidInput(f"--file: {error}. Write one task on each line.") from error


def _numbered(file: IO[bytes]) -> Iterator[tuple[int, bytes]]:
    """Returns the lines that are not blank, with their numbers."""
    return ((number, line) for number, line in enumerate(_lines(file), 1) if line.strip())


def _report_invalid(checked: CheckedFile, *, cli: GlobalOptions, skip_invalid: bool) -> None:
    invalid = len(checked.invalid)
    if not invalid:
        return
    for number, message in list(checked.invalid.items())[:SHOWN_MAX]:
        cli.print_note(f"line {number}: {message}")
    if invalid > SHOWN_MAX:
        cli.print_note(f"... and {format_number(invalid - SHOWN_MAX)} more")
    if not skip_invalid:
        lines = pluralize(checked.valid + invalid, "line")
        verb = "is" if invalid == 1 else "are"
        raise InvalidInput(
            f"{format_number(invalid)} of {lines} {verb} invalid; nothing was enqueued. "
            "Correct the file, or skip such lines with --skip-invalid.",
            invalid=checked.errors(),
        )


def _send(client: Client, file: IO[bytes], parser: LineParser, checked: CheckedFile) -> int:
    """Enqueue the valid lines. Returns how many tasks were new."""
    valid = ((number, line) for number, line in _numbered(file) if number not in checked.invalid)
    sent = 0
    created = 0
    last_line = 0
    try:
        for batch in chunks(valid, BATCH_SIZE):
            handles = client.tasks.enqueue_many([parser.parse(line) for _, line in batch])
            created += sum(handle.created for handle in handles)
            sent += len(batch)
            last_line, _ = batch[-1]
    except CoordqError:
        progress = f"{pluralize(sent, 'task')}, up to line {last_line}"
        print_text(f"coordq: enqueued {progress}, before this error:", err=True)
        raise
    return created


def _print_summary(
    cli: GlobalOptions, checked: CheckedFile, created: int, duration_s: float
) -> None:
    existing = checked.valid - created
    text = f"enqueued {pluralize(created, 'task')} in {format_duration(duration_s * 1000)}"
    if duration_s:
        text += f" ({format_number(checked.valid / duration_s)}/s)"
    if existing:
        text += f", {format_number(existing)} existed already"
    if checked.invalid:
        text += f", skipped {pluralize(len(checked.invalid), 'invalid line')}"
    cli.print({"enqueued": created, "existing": existing, "invalid": checked.errors()}, text)
