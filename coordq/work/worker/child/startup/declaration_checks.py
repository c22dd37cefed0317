"""Warns about task declarations that are valid, but probably do not work as intended."""

from __future__ import annotations

import inspect
import logging
import sys
from collections.abc import Sequence
from typing import Final

from coordq.work.handlers.agent import Agent
from coordq.work.handlers.handler import Handler
from coordq.work.handlers.task_function import TaskFunction

_log: Final = logging.getLogger("coordq.worker")


def warn_of_ineffective_declarations(agents: Sequence[Agent], *, concurrency: int) -> None:
    """Warns about decorators above `@agent.task`, and about batch sizes above `concurrency`.

    Workers never call such a decorator, and such a batch can never fill up.
    """
    handlers = [handler for agent in agents for handler in agent.handlers.values()]
    for handler in handlers:
        if _has_outer_decorator(handler):
            _log.warning(
                "task %s has a decorator above @agent.task, which workers skip. Move it below",
                handler.name,
            )
        if handler.batch is not None and handler.batch.size > concurrency:
            _log.warning(
                "task %s gets batches of at most %d instead of %d, because a process holds no more "
                "tasks. Raise --concurrency, or lower the size",
                handler.name,
                concurrency,
                handler.batch.size,
            )


def _has_outer_decorator(handler: Handler) -> bool:
    """Returns whether another decorator above `@agent.task` has wrapped the task."""
    module = sys.modules.get(handler.original.__module__)
    value = getattr(module, "__dict__", {}).get(handler.original.__name__)
    if not inspect.isfunction(value):
        return False
    inner = inspect.unwrap(value, stop=lambda wrapped: isinstance(wrapped, TaskFunction))
    return isinstance(inner, TaskFunction) and inner.handler is handler
