"""Records in which nothing optional is set. Tests of wording add one fact with `replace`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from coordq.work.tasks.history.model import TaskSummary
from coordq.work.tasks.model import Task, TaskState
from coordq.work.tasks.options.spec import TaskSpec
from coordq.work.tasks.queues.calls import Queue

SPEC = TaskSpec("mail", "send")
TASK = Task(
    id="T",
    name="send",
    queue="mail",
    state=TaskState.READY,
    version=1,
    fence=0,
    attempt=0,
    crashes=0,
    spec=SPEC,
    created_ms=0,
    since_ms=0,
    worker=None,
    cancel_requested=False,
    args={},
)
SUMMARY = TaskSummary(
    id="0" * 26,
    state=TaskState.CANCELLED,
    spec=SPEC,
    started_ms=None,
    ended_ms=0,
    duration_ms=0,
    attempt=0,
    cost=0,
    worker=None,
    release=None,
    errors=(),
)
QUEUE = Queue(
    name="mail",
    paused=False,
    strict_priority=False,
    fair=True,
    max_backlog=0,
    resume_at=0,
    max_bytes=0,
    ready=0,
    scheduled=0,
    running=0,
    waiting=0,
    suspended=0,
    bytes=0,
    enqueued=0,
    succeeded=0,
    failed=0,
    cancelled=0,
    retried=0,
    reclaimed=0,
    oldest_ready_ms=None,
)


def task_with(state: str = "ready", **facts: Any) -> Task:
    """The plain task, with other values in its own fields or in those of its spec."""
    options = {name: facts.pop(name) for name in list(facts) if hasattr(SPEC, name)}
    return replace(TASK, state=TaskState(state), spec=replace(SPEC, **options), **facts)
