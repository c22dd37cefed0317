"""Script calls that search for tasks by filter and read the matching records."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coordq.base import features
from coordq.base.json_fields import parse_object
from coordq.base.untrusted_data import READ_ERRORS, log_unreadable
from coordq.engine.call import PAGE, Call, NamedArguments, named_call
from coordq.errors import UnrecognizedData
from coordq.work.tasks.listing.model import Selection
from coordq.work.tasks.listing.sources import START, Position, Scan, ScanRow, Source
from coordq.work.tasks.model import Task, read_task, unrecognized_task
from coordq.work.values.blob_reference import inline_part


def list_tasks(
    source: Source,
    wanted: Selection,
    *,
    position: Position = START,
    want: int,
    errors: bool = False,
) -> Call[Scan]:
    """Finds up to `want` tasks in one index on one shard. `errors` also reads their errors."""
    index, shard = source
    by_error = bool(wanted.error or wanted.group)

    def read_row(text: str) -> ScanRow:
        head, after, stored = text.split("\n", 2)
        task_id, since_ms, name = head.rsplit(" ", 2)
        common = (task_id, int(since_ms), Position(after), shard, name)
        if index.is_history:
            return ScanRow(*common, summary=stored)
        error = _read_error(inline_part(stored.encode()), name) if errors or by_error else ("", "")
        return ScanRow(*common, error)

    def read(reply: Any) -> Scan:
        scanned, next_position, last_ms, *texts = reply
        rows = [read_row(text) for text in texts]
        if by_error:  # Filter by error here, because the Lua script cannot.
            rows = [row for row in rows if wanted.matches_error(*row.error)]
        after = Position(next_position) if next_position else None
        return Scan(rows, scanned, after, last_ms)

    args: NamedArguments = {
        "states": index.value,
        "position": position,
        "want": PAGE if by_error else want,
        "queue": wanted.queue,
        "name": wanted.name,
        "tenant": wanted.tenant,
        "since_ms": wanted.since_ms,
        "until_ms": wanted.until_ms,
    }
    if index.is_history:
        return named_call("history/list", shard, args, read)
    args = {**args, "errors": int(errors or by_error), "worker": wanted.worker}
    return named_call("tasks/list_tasks", shard, args, read)


def dead_letters_up_to(failed_ms: int) -> Position:
    """Returns the scan position for listing dead letters that failed at or before `failed_ms`."""
    # A position is "<failure time> <task ID>", and the scan continues with the entries below it.
    # Use an ID above all real IDs, so that tasks that failed at exactly `failed_ms` are included.
    above_all_ids = "z"
    return Position(f"{failed_ms} {above_all_ids}")


def _read_error(stored: bytes, name: str) -> tuple[str, str]:
    """Returns the type and message of a task's stored error.

    `name` is the task name, or "?" if the task's record is unreadable. In that case, the returned
    error describes the unreadable record.
    """
    error = (unrecognized_task("", b"").error or {}) if name == "?" else parse_object(stored)
    return str(error.get("type", "")), str(error.get("message", ""))


def expired_task(row: ScanRow) -> Task | None:
    """Builds a Task from a row's history summary. Returns None if there is no valid summary."""
    if not row.summary:
        return None
    with features.loading:
        # A process that only enqueues does not need this module.
        from coordq.work.tasks.history.model import read_summary, summary_as_task
    try:
        return summary_as_task(read_summary(row.id, row.summary))
    except READ_ERRORS as error:
        log_unreadable("the history of task", row.id, error)
        return None


def get_records(shard: int, ids: Sequence[str], *, large: bool = True) -> Call[list[Task | None]]:
    """Reads up to 500 tasks, stopping when the reply is full. Missing tasks are None."""
    return _get_records(shard, int(large), ids)


def get_specs(shard: int, ids: Sequence[str]) -> Call[list[Task | None]]:
    """Like `get_records`, but omits arguments, results and errors."""
    return _get_records(shard, "spec", ids)


def get_with_arguments(shard: int, ids: Sequence[str]) -> Call[list[Task | None]]:
    """Like `get_records` without large results, but also reads arguments of more than 2 KiB."""
    return _get_records(shard, "args", ids)


def _get_records(shard: int, mode: int | str, ids: Sequence[str]) -> Call[list[Task | None]]:
    def read(reply: Any) -> list[Task | None]:
        return list(map(_read_listed, ids, reply, strict=False))

    return Call("tasks/get_records", shard, (mode, *ids), read, raw=True)


def _read_listed(task_id: str, record: bytes | None) -> Task | None:
    try:
        return None if record is None else read_task(task_id, record)
    except UnrecognizedData:
        return unrecognized_task(task_id, record or b"")
