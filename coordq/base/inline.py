"""Connects the client to `coordq.testing.InlineRunner`, which runs tasks in a test's own thread.

Outside such tests `runner` is None, and that is all that the client looks at.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from coordq.testing.inline_hooks import InlineHooks

runner: InlineHooks | None = None
"""The runner whose `with` block was entered last. It applies to all threads."""
is_running_tasks: Final[ContextVar[bool]] = ContextVar("coordq_inline", default=False)
"""Whether the caller is a task, hook or dependency that a runner has started."""
