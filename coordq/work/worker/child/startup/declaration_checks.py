"""Finds declarations that are valid by themselves, but cannot work as intended in a worker."""

from __future__ import annotations

import logging
import sys
from collections.abc import Sequence
from typing import Final

from coordq.errors import invalid_agent
from coordq.work.handlers.agent import Agent, handlers_and_listeners
from coordq.work.handlers.decorated import layers_of
from coordq.work.handlers.handler import Handler
from coordq.work.handlers.listener import Listener
from coordq.work.handlers.task_function import TaskFunction
from coordq.work.handlers.topics import is_covered

_log: Final = logging.getLogger("coordq.worker")


def check_declarations(agents: Sequence[Agent]) -> None:
    """Raises InvalidInput (invalid-agent) if a decorator or listener would never be called."""
    handlers = [handler for agent in agents for handler in handlers_and_listeners(agent)]
    groups: dict[tuple[str, bool], list[Listener]] = {}
    for handler in handlers:
        if _has_outer_decorator(handler):
            decorator = "@agent.on" if handler.handles_messages else "@agent.task"
            raise invalid_agent(
                f"{handler.name!r} has a decorator above {decorator}, which workers would skip. "
                f"Move it below {decorator}.",
                task=handler.name,
            )
        if isinstance(handler, Listener):
            earlier = groups.setdefault((handler.group, handler.fanout), [])
            _check_gets_messages(handler, earlier)
            earlier.append(handler)


def warn_of_ineffective_declarations(agents: Sequence[Agent], *, concurrency: int) -> None:
    """Warns about batch sizes above `concurrency`, since such a batch can never fill up."""
    handlers = [handler for agent in agents for handler in agent.handlers.values()]
    for handler in handlers:
        if handler.batch is not None and handler.batch.size > concurrency:
            _log.warning(
                "task %s gets batches of at most %d instead of %d, because a process holds no more "
                "tasks. Raise --concurrency, or lower the size",
                handler.name,
                concurrency,
                handler.batch.size,
            )


def _has_outer_decorator(handler: Handler) -> bool:
    """Returns whether another decorator has wrapped the result of `@agent.task` or `@agent.on`."""
    module = sys.modules.get(handler.original.__module__)
    value = getattr(module, "__dict__", {}).get(handler.original.__name__)
    inner_layers = layers_of(value)[1:]
    if not handler.handles_messages:
        return any(isinstance(one, TaskFunction) and one.handler is handler for one in inner_layers)
    # `@agent.on` returns the function itself, which may then become a task too.
    wrapped = inner_layers[1:] if isinstance(value, TaskFunction) else inner_layers
    return any(layer is handler.fn for layer in wrapped)


def _check_gets_messages(listener: Listener, earlier: Sequence[Listener]) -> None:
    """Checks that the earlier listeners of a group leave some messages for `listener`."""
    others = [other for other in earlier if other.original is not listener.original]
    if listener.reads_mailbox:
        others = [other for other in others if other.kind == listener.kind]
        cure = "Give it another kind=, or give its agent another name"
    else:
        cure = "Leave out group=, so that each listener gets its own copy of a message"
    taken = [pattern for other in others for pattern in other.patterns]
    if others and all(is_covered(pattern, taken) for pattern in listener.patterns):
        names = ", ".join(repr(other.name) for other in others)
        raise invalid_agent(
            f"the listener {listener.name!r} would never be called, because all its messages go "
            f"to an earlier listener of the group {listener.group!r} ({names}). {cure}.",
            task=listener.name,
        )
