"""Enqueues a file of tasks, after checking every line of it.

The valid lines are copied to a temporary file while they are checked, and are then enqueued from
there. So the input need not fit in memory, and may be a pipe.
"""

from __future__ import annotations

import tempfile
from contextlib import suppress
from dataclasses import dataclass, field
from typing import IO, TYPE_CHECKING, Any, Final

import click

from coordq.base.clock import monotonic
from coordq.base.durations import format_duration
from coordq.base.json_lines import parse_line
from coordq.base.wording import pluralize
from coordq.engine.call import chunks
from coordq.errors import CoordqError, InvalidArguments, InvalidInput
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.shared_options import read_json_lines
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

    def parse(self, line: str) -> tuple[str, Any, dict[str, Any]]:
        """Parses a line into (name, args, options). Raises InvalidInput or click.BadParameter."""
        try:
            value = parse_line(line)
        except ValueError as error:
            raise InvalidArguments(str(error)) from error
        if not isinstance(value, dict):
            raise InvalidArguments("it is not a JSON object")
        name, args, options = self._parts(value)
        name, options = apply_quorum(name, options)
        return name, args, options

    def check(self, line: str) -> str:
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

    with tempfile.SpooledTemporaryFile(IN_MEMORY_MAX, "w+", encoding="utf-8") as valid_lines:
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
        checked = CheckedFile()
        for number, line in read_json_lines(path):
            try:
                checked.names.add(parser.check(line))
            except (InvalidInput, click.BadParameter) as error:
                checked.invalid[number] = str(error)
            else:
                checked.valid += 1
                valid_lines.write(f"{number} {line}\n")
        _report_invalid(checked, cli=cli, skip_invalid=skip_invalid)
        note_unknown_names(cli, checked.names)
        valid_lines.seek(0)
        start = monotonic()
        created = _send(client, valid_lines, parser)
    duration_s = monotonic() - start
    existing = checked.valid - created
    text = f"enqueued {pluralize(created, 'task')} in {format_duration(duration_s * 1000)}"
    if duration_s:
        text += f" ({format_number(checked.valid / duration_s)}/s)"
    if existing:
        text += f", {format_number(existing)} existed already"
    if checked.invalid:
        text += f", skipped {pluralize(len(checked.invalid), 'invalid line')}"
    cli.print({"enqueued": created, "existing": existing, "invalid": checked.errors()}, text)


def _report_invalid(checked: CheckedFile, *, cli: GlobalOptions, skip_invalid: bool) -> None:
    invalid = len(checked.invalid)
    if not invalid:
        return
    for number, message in list(checked.invalid.items())[:SHOWN_MAX]:
        cli.print_note(f"line {number}: {message}")
    if invalid > SHOWN_MAX:
        cli.print_note(f"... and {format_number(invalid - SHOWN_MAX)} more")
    if not skip_invalid or not checked.valid:
        lines = pluralize(checked.valid + invalid, "line")
        verb = "is" if invalid == 1 else "are"
        skipping = ", or skip such lines with --skip-invalid" if checked.valid else ""
        raise InvalidInput(
            f"{format_number(invalid)} of {lines} {verb} invalid; nothing was enqueued. "
            f"Correct the file{skipping}.",
            invalid=checked.errors(),
        )


def _send(client: Client, valid_lines: IO[str], parser: LineParser) -> int:
    """Enqueue the valid lines. Returns how many tasks were new."""
    valid = (line.split(" ", 1) for line in valid_lines)
    sent = 0
    created = 0
    last_line = "0"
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
