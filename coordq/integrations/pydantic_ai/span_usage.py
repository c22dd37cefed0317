"""Keeps the tokens of replayed calls off the span `invoke_agent`, which each run has."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from pydantic_ai import RunUsage

from coordq.work.handlers.replay.steps.steps import set_temporarily

try:
    from pydantic_ai._usage_attribution import _active
except ImportError:  # see README.md
    _active = ContextVar("coordq_unused", default=None)


@contextmanager
def take_over_span_usage() -> Iterator[RunUsage]:
    """Yields the usage that the agent's span reports, to which Pydantic AI then adds nothing.

    The usage in the agent's result is another object, and still counts all calls.
    """
    usage = _active.get() or RunUsage()
    with set_temporarily(_active, None):
        yield usage
