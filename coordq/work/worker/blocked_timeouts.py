"""Records timeouts for tasks that were running while their child's event loop was blocked.

A blocked child cannot enforce timeouts, so the parent kills it and stores the outcomes. The parent
does not load the handlers. It decides whether to retry from rules that the child sent at startup.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import TYPE_CHECKING

from coordq.work.tasks.calls.claim import choose_agent
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.options.spec import MAX_ATTEMPTS, TaskSpec, read_spec, write_spec
from coordq.work.tasks.stored_error import TimedOut, error_body

if TYPE_CHECKING:
    from coordq.work.handlers.agent import Agent
    from coordq.work.tasks.model import Task
    from coordq.work.worker.child_process import ChildProcess


def retry_rules(agents: Iterable[Agent]) -> dict[str, dict[str, str]]:
    """Returns each handler's retry rule for timeouts, keyed by task name and then by agent.

    A rule is an encoded task spec with `max_attempts` and `backoff`, or "" if timeouts are not
    retried.
    """
    rules: dict[str, dict[str, str]] = {}
    for agent in agents:
        for name, handler in agent.handlers.items():
            attempts = handler.options.max_attempts or MAX_ATTEMPTS
            spec = TaskSpec("-", "-", max_attempts=attempts, backoff=handler.backoff)
            rule = write_spec(spec) if handler.may_retry(TimedOut()) else ""
            rules.setdefault(name, {})[agent.name] = rule
    return rules


def timeout_outcome(task: Task, child: ChildProcess, *, ran_alone: bool) -> TaskOutcome | None:
    """Returns a retry or failure for a timed-out task, or None to count the run as a crash."""
    rules = child.retry_rules.get(task.name, {})
    agents = [agent for agent in child.agents if agent.name in rules]
    rule = rules.get(choose_agent(agents, task.id, task.spec))
    if rule is None or task.held or task.cancel_requested:
        return None
    error = TimedOut(
        "it ran longer than its timeout while the event loop was blocked, so its process was "
        'killed. Use `def` for blocking calls, and isolation="process" for code that holds the GIL'
    )
    body = error_body(error, "timeout")
    if rule:
        declared = read_spec(rule.encode())
        backoff = task.spec.backoff or declared.backoff
        if task.attempt < (task.spec.max_attempts or declared.max_attempts):
            delay_s = backoff.delay(task.attempt, random.random) if backoff else 0
            return TaskOutcome("retry", task.id, task.fence, body, round(delay_s * 1000))
    # Fail the task only if it is probably at fault: it ran alone, or it has crashed or timed out
    # before. In other cases, a different handler may have blocked the event loop.
    is_repeated = task.crashes > 0 or task.reason == "timeout"
    return TaskOutcome("failed", task.id, task.fence, body) if ran_alone or is_repeated else None
