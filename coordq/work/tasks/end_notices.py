"""Marks tasks whose agent's `on_end` hooks must run, however the task ends.

The marker is a header. It is stored with the task's declared options, so it is added no matter how
the task is enqueued. When the task ends, lua/tasks/lib/end_notice.lua creates a *notice*: a
built-in task for that agent, whose handler is in `worker/child/running/end_hooks.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from coordq.work.values import secret_arguments

HEADER: Final = "coordq-on-end"
"""The header that makes `on_end` hooks run for a task. Its value names the hooks' agent."""


def with_header(options: Mapping[str, Any], agent: str) -> dict[str, Any]:
    """Returns a task's options with the header that triggers this agent's `on_end` hooks."""
    headers = options.get("headers") or {}
    if not isinstance(headers, Mapping):  # Leave invalid headers for option validation to report.
        return dict(options)
    return {**options, "headers": {**headers, HEADER: agent}}


def without_header(headers: Mapping[str, str] | None) -> dict[str, str]:
    """Returns a task's headers without the internal header that triggers `on_end` hooks."""
    return {name: text for name, text in (headers or {}).items() if name != HEADER}


def own_headers(headers: Mapping[str, str] | None) -> dict[str, str]:
    """Returns a task's headers without those that coordq adds for secrets and `on_end` hooks."""
    added = (HEADER, secret_arguments.HEADER)
    return {name: text for name, text in (headers or {}).items() if name not in added}
