"""Keeps a handler that waits from holding what the awaited work needs.

A task holds a slot of its worker and of its limits, so it may not block on another task or a flow.
A sync handler that blocks on anything else in Redis, such as a reply, makes room for one more
thread.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Final

from coordq.errors import BlockingWait

refused_namespace: Final[ContextVar[str | None]] = ContextVar("refused_namespace", default=None)
"""The namespace whose tasks the caller runs; "" allows all waits."""
served_namespaces: Final[set[str]] = set()
"""The same for a whole process: a thread that a handler starts inherits no context variable."""
while_blocked: Final[ContextVar[Callable[[], AbstractContextManager[None]]]] = ContextVar(
    "while_blocked", default=nullcontext
)
"""Is entered while a thread waits in a blocking command of Redis."""


@contextmanager
def allow_blocking_waits() -> Iterator[None]:
    """Lets a task wait with a client's `run` and `result`, which otherwise raise BlockingWait.

    The task keeps its slot while it waits. That is safe only if the awaited work needs none of its
    slots or limits, for example because other workers serve its queue. Prefer `ctx.wait_for`.
    """
    token = refused_namespace.set("")
    try:
        yield
    finally:
        refused_namespace.reset(token)


def check_may_wait(namespace: str, noun: str, subject: str) -> None:
    """Raise BlockingWait if the caller is a task of `namespace`. noun: task or flow."""
    refused = refused_namespace.get()
    if namespace == refused or (refused is None and namespace in served_namespaces):
        instead = "ids of the flow's last steps" if noun == "flow" else "id from ctx.spawn(...)"
        raise BlockingWait(
            f"A task may not block on {noun} {subject}: it holds a slot that the {noun} may need. "
            f"Call ctx.wait_for with the {instead}, which frees the slot. If only other workers "
            f"run the {noun}, you may wait inside `with coordq.allow_blocking_waits():`."
        )
