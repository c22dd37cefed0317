"""Writes a worker's or supervisor's log to stderr, as text or as JSON.

A text line looks like this:

`12:00:01 worker web-3.4711-07af child 0 (pid 4712) serves: echo (1 task) from default`

`configure` installs the *default handler*, which writes only the records that none of the
application's logging handlers would write. docs/production/monitoring.md explains how an
application can use the filter in its own configuration.
"""

from __future__ import annotations

import io
import json
import logging
import os
import queue
import reprlib
import select
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Literal, TextIO

from coordq.base import clock, tracing
from coordq.base.handler_state import current_claims
from coordq.base.masking import mask_texts
from coordq.base.terminal import continued_lines, printable, printable_json, write_lines
from coordq.work.tasks.claim_secrets import current_secrets

if TYPE_CHECKING:
    from coordq.base.claim_protocols import CurrentClaim

Format = Literal["text", "json"]
TASK_LOGGER: Final = "coordq.task"
"""The name of the logger that reports ended tasks and failed attempts."""
TEXT_MAX: Final = 32_000
"""The most characters in the message or the traceback of an error that coordq logs."""
LINE_MAX: Final = 2_000
_REPORTING_LOGGERS: Final = ("coordq", "rq.worker")
_LEVELS: Final = {"WARNING": "warning: ", "ERROR": "error: ", "CRITICAL": "error: "}
_STANDARD_ATTRIBUTES: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime"}
_NO_TASK: Final = dict.fromkeys(("task_id", "task_name", "attempt", "trace_id", "span_id"))
_WORKER_LOGGERS: Final = frozenset({"coordq", "coordq.worker", TASK_LOGGER})
"""Loggers whose records are not labelled with the current task automatically.

They are used by shared background tasks, which may have inherited the context of an unrelated task.
"""
_TRACEBACK_HEADING: Final = "\nTraceback (most recent call last):\n"
_PYTHONS_BASIC_CONFIG: Final = logging.basicConfig
_PYTHONS_CALL_HANDLERS: Final = logging.Logger.callHandlers
_SAMPLE_TASK_RECORD: Final = logging.makeLogRecord({"name": TASK_LOGGER, "levelno": logging.INFO})

_listeners_pid = os.getpid()
"""The process in which the threads of the application's `QueueListener`s run."""
configured: Final[dict[str, str]] = {}
"""The arguments of `configure`, which are passed on to the processes of isolated tasks."""


def task_log_fields() -> dict[str, Any]:
    """Returns `task_id`, `task_name` and `attempt` of the running handler, for your own logger.

    Outside a handler the dictionary is empty.

    In a batch, the fields describe the first task, and `task_ids` lists all tasks. Inside a trace,
    `trace_id` and `span_id` are added. A causally ordered message adds its `vector_clock`.
    """
    claims = current_claims.get()
    if not claims:
        return {}
    fields = claim_fields(claims[0]) | trace_fields()
    message = claims[0].message
    if message and message.clock:
        fields["vector_clock"] = str(message.clock)
    if len(claims) > 1:
        fields["task_ids"] = [claim.id for claim in claims]
    return fields


def claim_fields(claim: CurrentClaim) -> dict[str, Any]:
    """Returns the fields that identify a claimed task in a log record."""
    return {"task_id": claim.id, "task_name": claim.name, "attempt": claim.attempt}


def trace_fields() -> dict[str, str]:
    """Returns `trace_id` and `span_id` of the current span, or else of the producer's span."""
    traceparent = tracing.current_traceparent()
    _version, *ids = traceparent.split("-")
    return dict(zip(("trace_id", "span_id"), ids, strict=False))


def add_trace_fields(record: logging.LogRecord) -> bool:
    """A logging filter that adds the trace and span IDs to a record, and always returns True.

    Passing the IDs with `extra=` would raise if the record already had a field with the same name.
    """
    for name, value in trace_fields().items():
        vars(record).setdefault(name, value)
    return True


def mask_record(record: logging.LogRecord) -> bool:
    """A logging filter that masks the running task's secrets, and always returns True.

    It also shortens the errors that coordq reports, which may quote a whole document.
    """
    secrets = current_secrets() if current_claims.get() else ()
    is_report = (
        str(record.name).startswith(_REPORTING_LOGGERS) and record.levelno >= logging.WARNING
    )
    if not secrets and not is_report:
        return True

    def cleaned(text: str) -> str:
        masked: str = mask_texts(text, secrets)
        return _shortened(masked) if is_report else masked

    # Ignore a message that cannot be formatted. The logging handlers report that error later.
    with suppress(Exception):
        message = record.getMessage()
        if (masked := cleaned(message)) != message:
            record.msg = masked
            record.args = ()
    if record.exc_info:
        trace = logging.Formatter().formatException(record.exc_info)
        if (masked := cleaned(trace)) != trace:
            record.exc_text = masked
            # Drop the exception object, so that no formatter can print its original text.
            record.exc_info = None
    return True


def _shortened(text: str) -> str:
    """Cuts the long lines of a text above TEXT_MAX, and then its middle if that is not enough."""
    if len(text) <= TEXT_MAX:
        return text
    text = "\n".join(line[:LINE_MAX] + "..." * (len(line) > LINE_MAX) for line in text.split("\n"))
    half = TEXT_MAX // 2 - len("\n...\n")
    return text if len(text) <= TEXT_MAX else f"{text[:half]}\n...\n{text[-half:]}"


class _MaskingRecordFactory:
    """Masks secrets when a record is created, before any logging handler can see them."""

    def __init__(self, make_record: Callable[..., logging.LogRecord]) -> None:
        self.make_record = make_record

    def __call__(self, *args: Any, **options: Any) -> logging.LogRecord:
        record = self.make_record(*args, **options)
        mask_record(record)
        return record


def _task_of(record: logging.LogRecord) -> dict[str, Any]:
    return {} if record.name in _WORKER_LOGGERS else task_log_fields()


class TaskLogFilter(logging.Filter):
    """Adds `task_id`, `task_name`, `attempt`, `trace_id` and `span_id` to records that lack them.

    Outside a task or trace, the fields are None. Add this filter to any logging handler whose
    format string uses them.

    Your own logging configuration takes precedence over `--log-level` and `--log-format`. The
    worker's handler writes only the records that none of your handlers takes, so you get no
    duplicates. If your handlers reject a record because of its level, `--log-level` decides whether
    the worker writes it. `disable_existing_loggers` has no effect on the worker's loggers, so that
    a configuration cannot hide failed tasks by accident. The parent process of `coordq worker` does
    not import your code, so its few lines always follow the two options.

    The task's ID is kept in a context variable, which a thread pool of your own does not pass on.
    If the ID is missing from some lines, use `asyncio.to_thread`, or
    `pool.submit(contextvars.copy_context().run, function)`.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        for name, value in (_NO_TASK | _task_of(record)).items():
            vars(record).setdefault(name, value)
        return True


class TextFormatter(logging.Formatter):
    """Formats a record as one line with control characters escaped, followed by any traceback.

    Args:
        who: The name of the process. If it is not given, the output does not name the process.
        role: The kind of the process.
    """

    def __init__(self, who: str = "", role: str = "worker") -> None:
        super().__init__()
        self._process = f"{role} {who} " if who else ""

    def _line_start(self, time_s: float) -> str:
        return f"{_local_time(int(time_s))} {self._process}"

    def format(self, record: logging.LogRecord) -> str:
        start = self._line_start(record.created)
        source = "" if record.name.startswith("coordq") else f"[{record.name}] "
        level = _LEVELS.get(record.levelname, "")
        text = f"{start}{source}{level}{_task_prefix(record)}{record.getMessage()}"
        if text.isprintable() and not _has_stack(record):
            return text
        # Split off any traceback inside the message itself. RQ logs failed jobs that way.
        first_line, heading, frames = text.rstrip("\n").partition(_TRACEBACK_HEADING)
        stacks = list(_stacks(self, record).values())
        if heading:
            stacks.insert(0, heading.removeprefix("\n") + frames)
        parts = [printable(first_line, keep="\t")]
        parts += [printable(stack, keep="\n\t") for stack in stacks]
        return "\n".join(continued_lines("\n".join(parts)))


@lru_cache(maxsize=1)
def _local_time(second: int) -> str:
    return time.strftime("%H:%M:%S", time.localtime(second))


def _has_stack(record: logging.LogRecord) -> bool:
    return bool(record.exc_info or record.exc_text or record.stack_info)


def _task_prefix(record: logging.LogRecord) -> str:
    """Returns the part of a text line that names the record's task and trace, if it has any."""
    task = _task_of(record)
    if task:
        more = f" and {len(task['task_ids']) - 1} more" if "task_ids" in task else ""
        names = ("trace_id", "span_id", "vector_clock")
        ids = "".join(f" {name}={task[name]}" for name in names if name in task)
        return f"task {task['task_id']}{more} ({task['task_name']}){ids}: "
    trace_id = vars(record).get("trace_id")
    if record.name == TASK_LOGGER and trace_id:
        return f"trace_id={trace_id} span_id={vars(record).get('span_id')}: "
    return ""


class JSONFormatter(logging.Formatter):
    """Formats a record as a JSON object on one line, with its task and the fields of `extra=`.

    Args:
        who: The name of the process. If it is not given, the output does not name the process.
        role: The kind of the process.
    """

    def __init__(self, who: str = "", role: str = "worker") -> None:
        super().__init__()
        self._process = {role: who} if who else {}

    def format(self, record: logging.LogRecord) -> str:
        second = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        entry = {
            "time": f"{second}.{int(record.msecs):03d}Z",
            "level": record.levelname.lower(),
            "logger": record.name,
            **self._process,
            **_task_of(record),
            "message": record.getMessage(),
            **_stacks(self, record),
        }
        secrets = current_secrets()
        for name, given in vars(record).items():
            if name not in _STANDARD_ATTRIBUTES:
                value = mask_texts(_json_value(given), secrets)
                is_name_taken = entry.setdefault(str(name), value) != value
                if is_name_taken:
                    entry[f"extra_{name}"] = value
        return printable_json(json.dumps(entry, ensure_ascii=False))


def _stacks(formatter: logging.Formatter, record: logging.LogRecord) -> dict[str, str]:
    trace = formatter.formatException(record.exc_info) if record.exc_info else record.exc_text
    stacks = {"traceback": trace, "stack": record.stack_info}
    return {name: text for name, text in stacks.items() if text}


def _json_value(value: Any) -> Any:
    """Converts a value to JSON types, using strings for anything that JSON cannot represent."""
    if type(value) in {str, int}:  # This fast path covers the line that is logged for every task.
        return value
    try:
        return json.loads(json.dumps(value, default=str), parse_constant=str)
    except Exception:  # noqa: BLE001 - a cycle or a broken __str__ must not cost the line
        return reprlib.repr(value)


class _StderrHandler(logging.Handler):
    """Writes to `stream`, even if a task redirects sys.stderr.

    If `stream` is None, the current sys.stderr is used.
    """

    def __init__(self, formatter: logging.Formatter, stream: TextIO | None) -> None:
        super().__init__()
        self._stream = stream
        self.setFormatter(formatter)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            write_lines(self.format(record).split("\n"), self._stream or sys.stderr)
        except Exception:  # noqa: BLE001 - as in every logging handler
            self.handleError(record)


def set_last_resort(formatter: logging.Formatter | None = None) -> None:
    """Replaces `logging.lastResort` with a handler that escapes control characters."""
    logging.lastResort = _StderrHandler(formatter or TextFormatter(), None)
    logging.lastResort.setLevel(logging.WARNING)


class _DefaultHandler(_StderrHandler):
    """Writes the records that none of the application's logging handlers would write."""

    def handle(self, record: logging.LogRecord) -> bool:
        batch = _batch.get()
        if batch is None or record.name != TASK_LOGGER:
            return _is_left_to_default(record) and bool(super().handle(record))
        batch.setdefault(self, []).append(record)
        return True

    def handle_together(self, records: Sequence[logging.LogRecord]) -> None:
        """Handles one-line records that have the same logger and level, with few writes."""
        if not _is_left_to_default(records[0]):
            return
        lines = []
        for record in records:
            try:
                if self.filter(record):
                    lines.append(self.format(record))
            except Exception:  # noqa: BLE001 - as in every logging handler
                self.handleError(record)
        self._write(lines)

    def write_messages(self, messages: Iterable[str]) -> None:
        """Writes messages as INFO lines of `TASK_LOGGER`, without creating log records."""
        assert isinstance(self.formatter, TextFormatter)
        start = self.formatter._line_start(clock.now_ms() / 1000)  # noqa: SLF001 - of this module
        self._write([start + message for message in messages])

    def _write(self, lines: list[str]) -> None:
        start = 0
        self.acquire()
        try:
            longest = max(map(len, lines), default=0) + len("\n")
            # Keep each write within PIPE_BUF. A larger write could be interleaved with another
            # process's output.
            per_write = max(1, select.PIPE_BUF // longest)
            for start in range(0, len(lines), per_write):
                write_lines(lines[start : start + per_write], self._stream or sys.stderr)
        except Exception:  # noqa: BLE001 - as in every logging handler
            self.handleError(logging.makeLogRecord({"msg": "\n".join(lines[start:])}))
        finally:
            self.release()


_batch: Final[ContextVar[dict[_DefaultHandler, list[logging.LogRecord]] | None]] = ContextVar(
    "coordq_log_batch", default=None
)
"""During `log_together`, the records that have reached the default handler."""


def log_together(logger: logging.Logger, records: Sequence[logging.LogRecord]) -> None:
    """Logs one-line records of `TASK_LOGGER` that have the same level.

    The application's filters and handlers receive the records one by one, as usual. coordq's
    default handler writes them together at the end. A separate write for each record would cost
    more time than running a short task.
    """
    batch: dict[_DefaultHandler, list[logging.LogRecord]] = {}
    with _batch.set(batch):
        for record in records:
            logger.handle(record)
    for handler, collected in batch.items():
        handler.handle_together(collected)


def only_text_handler(logger: logging.Logger) -> _DefaultHandler | None:
    """Returns the default text handler if no other code would see the records of `TASK_LOGGER`.

    The caller can then write lines directly. That avoids creating a log record, which costs about
    20% as much as running an empty task.
    """
    factory = logging.getLogRecordFactory()
    is_observed = (
        getattr(factory, "make_record", factory) is not logging.LogRecord
        or logging.Logger.callHandlers is not _PYTHONS_CALL_HANDLERS  # Sentry patches this.
        or logger.filters not in ([], [add_trace_fields])
    )
    match list(_handlers_of(_SAMPLE_TASK_RECORD)):
        case [_DefaultHandler(filters=[]) as handler] if not is_observed:
            return handler if type(handler.formatter) is TextFormatter else None
    return None


def _is_left_to_default(record: logging.LogRecord) -> bool:
    # coordq's default handler writes a record only if none of the application's handlers takes it.
    #
    # A record below the worker's log level counts as taken even if those handlers filter it out by
    # level. For example, an application may have loggers at DEBUG and a handler at INFO. It does
    # not want coordq to print its debug records.
    worker_level = getattr(logging, configured.get("level", "info").upper())
    return not _without_default(_handlers_of(record, muted=record.levelno < worker_level))


def _writes_nothing(handler: logging.Handler) -> bool:
    """Returns whether a handler drops its records.

    A QueueHandler drops records in a forked process, such as an RQ job, because its listener thread
    runs only in the parent.
    """
    is_local = isinstance(getattr(handler, "queue", None), queue.Queue | queue.SimpleQueue)
    return isinstance(handler, logging.NullHandler) or (is_local and os.getpid() != _listeners_pid)


def _handlers_of(record: logging.LogRecord, *, muted: bool = False) -> Iterator[logging.Handler]:
    """Yields the handlers that would write a record. With `muted`, their levels are ignored.

    The handlers' filters are not called. A filter that removes duplicates would otherwise see the
    record twice, and drop it when it is really logged.
    """
    logger: logging.Logger | None = logging.getLogger(record.name)
    while logger is not None:
        for handler in logger.handlers:
            if (muted or record.levelno >= handler.level) and not _writes_nothing(handler):
                yield handler
        logger = logger.parent if logger.propagate else None


class _ProtectedLogger(logging.Logger):
    """A logger that `dictConfig` cannot disable. Errors that no handler accepts go to stderr."""

    disabled = property(lambda _: False, lambda *_: None)

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802 - logging's name
        return level >= logging.ERROR or super().isEnabledFor(level)

    def callHandlers(self, record: logging.LogRecord) -> None:  # noqa: N802 - logging's name
        is_enabled = super().isEnabledFor(record.levelno)
        if is_enabled:
            super().callHandlers(record)
        if record.levelno < logging.ERROR or logging.lastResort is None:
            return
        handlers = list(_handlers_of(record))
        is_taken = any(handler.filter(record) for handler in _without_default(handlers) or handlers)
        # Write the error to stderr if no handler has taken it. But do not write it twice: for an
        # enabled logger without any handlers, Python has already called `lastResort`.
        if not is_enabled or (self.hasHandlers() and not is_taken):
            logging.lastResort.handle(record)


def _without_default(handlers: Iterable[logging.Handler]) -> list[logging.Handler]:
    return [handler for handler in handlers if not isinstance(handler, _DefaultHandler)]


def _basic_config(**options: Any) -> None:
    """A replacement for `logging.basicConfig` that works despite coordq's default log handler.

    The original does nothing if the root logger has a handler, so this version removes coordq's
    handler first. It does so only if an option other than `level` is given. Otherwise a plain
    `logging.info`, which may call `basicConfig()` implicitly, could remove the handler too.
    """
    root = logging.getLogger()
    if options.keys() - {"level"}:
        root.handlers[:] = _without_default(root.handlers)
    elif options.get("level") is not None:
        root.setLevel(options["level"])
    _PYTHONS_BASIC_CONFIG(**options)


def rename(who: str) -> None:
    """Changes the process name in the logs, for a child that was forked with `--preload`.

    Use this instead of calling `configure` again, which would undo the application's logging
    configuration.
    """
    global _listeners_pid  # noqa: PLW0603 - such a fork has started them again
    _listeners_pid = os.getpid()
    configured["who"] = who
    formatter = JSONFormatter(who) if configured["form"] == "json" else TextFormatter(who)
    for handler in (*logging.getLogger().handlers, logging.lastResort):
        if isinstance(handler, _StderrHandler) and isinstance(handler.formatter, type(formatter)):
            handler.setFormatter(formatter)


def configure(
    who: str, *, form: Format, level: str, everything: bool, role: str = "worker"
) -> None:
    """Logs to stderr under the name `who`, unless the application has its own handlers.

    Args:
        everything: Whether to include Python's warnings, and the logs of libraries and tasks.
        role: The kind of the process.
    """
    configured.update(who=who, form=form, level=level)
    formatter = JSONFormatter(who, role) if form == "json" else TextFormatter(who, role)
    logger = logging.getLogger() if everything else logging.getLogger("coordq")
    logger.handlers[:] = _without_default(logger.handlers)
    # Set the log level if `everything` is set, or if the application has not configured logging.
    # Otherwise keep the application's level, for example from Django's LOGGING setting.
    is_configured = logger.level or logger.hasHandlers()
    if everything or not is_configured:
        logger.setLevel(level.upper())
    logger.addHandler(_DefaultHandler(formatter, sys.stderr))
    set_last_resort(formatter)
    own_names = [name for name in logging.root.manager.loggerDict if name.startswith("coordq.")]
    for protected in map(logging.getLogger, {*own_names, *_WORKER_LOGGERS, "rq.worker"}):
        protected.disabled = False
        if type(protected) is logging.Logger:
            protected.__class__ = _ProtectedLogger
    if everything:
        if isinstance(sys.stdout, io.TextIOWrapper):
            # Flush every line, so that print() output is not delayed when stdout is a file.
            sys.stdout.reconfigure(line_buffering=True)
        logging.captureWarnings(capture=True)
        logging.basicConfig = _basic_config
        make_record = logging.getLogRecordFactory()
        if not isinstance(make_record, _MaskingRecordFactory):
            logging.setLogRecordFactory(_MaskingRecordFactory(make_record))
