"""Notices that commands print to stderr: warnings, and why a task or flow is still waiting."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from threading import Event
from typing import TYPE_CHECKING, Final, NamedTuple

from coordq.base.terminal import printable
from coordq.errors import CoordqError, FlowNotFound, TaskNotFound
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.task_arguments import parse_value
from coordq.interfaces.cli.views.table import print_text
from coordq.interfaces.task_history import find_summary
from coordq.interfaces.text_format import json_text
from coordq.work.tasks.options.builtin_names import PLAN, VERDICT

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.work.tasks.model import Task

FIRST_CHECK_S: Final = 1.5
CHECK_MAX_S: Final = 15.0
_DECIMAL: Final = re.compile(r"-?(0|[1-9][0-9]*)\.[0-9]+")
"""Matches a number with a decimal point, such as `0.50` or `-12.5`."""


class WaitNotice(NamedTuple):
    """Why a task or a flow is not running."""

    text: str
    cause: object
    """A key for detecting repeated notices. It ignores changing numbers, such as queue position."""


Explain = Callable[["Client", str], WaitNotice | None]


@contextmanager
def explaining_wait(
    cli: GlobalOptions, explain: Explain, subject: str, timeout: float | None
) -> Iterator[None]:
    """While the `with` block runs, prints each new reason why a task or flow is not running.

    Nothing is printed with --json, because scripts then expect stderr to contain only a JSON error.
    If `timeout` is None, the Redis timeout is extended so that the wait survives a failover.
    """
    # Imported here because it imports asyncio, which slows down startup.
    from coordq.base.background_tasks import BackgroundTasks

    if timeout is None:
        cli.outlast_failovers()
    client = cli.client
    done = Event()

    def watch() -> None:
        pause_s = FIRST_CHECK_S
        last_cause: object = None
        while not cli.json and not done.wait(pause_s):
            pause_s = min(pause_s * 1.5, CHECK_MAX_S)
            # Ignore errors here, because the main thread, which waits for the result, reports them.
            with suppress(CoordqError):
                notice = explain(client, subject)
                if notice and notice.cause != last_cause and not done.is_set():
                    last_cause = notice.cause
                    print_text(
                        *split_by_task(f"coordq: waiting for {subject}: {notice.text}"), err=True
                    )

    thread = BackgroundTasks.start_thread(watch)
    try:
        yield
    finally:
        done.set()
        thread.join(1.0)


def split_by_task(why: str) -> list[str]:
    """Splits the text of `tasks.why`, with a line for each other task that it explains."""
    return re.split(r" (?=Task \w{22} \(\S+\): )", printable(why))


def why_task_waits(client: Client, task_id: str) -> WaitNotice | None:
    """Returns why a task is not running, or None if it runs or has ended."""
    task = client.tasks.get(task_id, load_blobs=False)
    runs = task.state == "running" and (task.lease_left_ms or 0) > 0
    waits_for_judges = task.name == VERDICT and task.progress
    if task.state.ended or (runs and not waits_for_judges):
        return None
    return _explain(client, task)


def _explain(client: Client, task: Task) -> WaitNotice:
    # Imported here because short waits never need an explanation.
    from coordq.work.explain._sync.api import find_obstacle

    obstacle = find_obstacle(client.engine, task.id)
    # A notice is printed only when `cause` changes. Include the time at which the task suspended,
    # so that a task that suspends again gets a new notice.
    suspended_ms = task.since_ms if task.state == "suspended" else None
    report = (task.progress or {}).get("message") if task.name in {PLAN, VERDICT} else None
    cause = (task.name, task.state, task.held, obstacle, suspended_ms, report)
    return WaitNotice(client.tasks.why(task.id), cause)


def why_flow_waits(client: Client, flow_id: str) -> WaitNotice | None:
    """Explains why a flow is waiting, or returns None if any of its nodes is running.

    The explanation is for the node that has waited longest.
    """
    nodes = [node for node in client.flows.get(flow_id).nodes if not node.ended]
    nodes = [node for node in nodes if node.state != "waiting"]
    if not nodes or any(node.state == "running" for node in nodes):
        return None
    oldest = min(nodes, key=lambda node: node.since_ms)
    notice = _explain(client, client.tasks.get(oldest.id, load_blobs=False))
    return notice._replace(text=f"node {oldest.key}: {notice.text}")


def note_number_as_text(cli: GlobalOptions, text: str | None, key: str = "") -> None:
    """Warns if a decimal such as 0.50 was sent as a string. `key` is the argument's name."""
    is_json_argument = key.endswith(":")  # The user wrote key:=value.
    if cli.json or is_json_argument:
        return
    if text and _DECIMAL.fullmatch(text) and parse_value(text) == text:
        unless = ", unless the handler's type hint asks for a number" if key else ""
        print_text(f"coordq: {text} arrives as text{unless}; {key}:={text} is a number.", err=True)


def reject_flow_id(client: Client, task_id: str, command: str) -> None:
    """Raises TaskNotFound, suggesting the `coordq flow` command, if the ID belongs to a flow."""
    with suppress(FlowNotFound):
        name = client.flows.get(task_id, nodes=False).name
        raise TaskNotFound(
            f"{task_id} is flow {name!r}, not a task: use `coordq flow {command} {task_id}`.",
            id=task_id,
            flow=name,
        )


@contextmanager
def explaining_missing_task(client: Client, task_id: str, command: str) -> Iterator[None]:
    """Improves a TaskNotFound error if the ID belongs to a flow or to an expired task."""
    try:
        yield
    except TaskNotFound as error:
        reject_flow_id(client, task_id, command)
        if summary := find_summary(client, task_id):
            raise TaskNotFound(
                f"Task {summary.id} ({summary.name}) has ended as {summary.state}, and its "
                f"arguments and result are gone. `coordq show {summary.id}` shows what is left.",
                id=summary.id,
                state=summary.state.value,
            ) from error
        raise


class _WarningPrinter(logging.Handler):
    def __init__(self, *, as_json: bool) -> None:
        super().__init__(logging.WARNING)
        self._as_json = as_json

    def emit(self, record: logging.LogRecord) -> None:
        text = record.getMessage()
        print_text(json_text({"warning": text}) if self._as_json else f"coordq: {text}", err=True)


@contextmanager
def printing_warnings(cli: GlobalOptions) -> Iterator[None]:
    """Prints the warnings that the client logs within the block."""
    logger = logging.getLogger("coordq")
    printer = _WarningPrinter(as_json=cli.json)
    logger.addHandler(printer)
    try:
        yield
    finally:
        logger.removeHandler(printer)
