"""Lets a task ask for a call of its agent's `on_end` hooks, however it ends.

It asks with a header, which is among its declared options, so every way to enqueue adds it.
lua/tasks/lib/end_notice.lua then creates a *notice*: a built-in task for that agent, whose handler
is in `worker/child/running/end_hooks.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

HEADER: Final = "coordq-on-end"
"""Its value is the name of the agent."""


def with_header(options: Mapping[str, Any], agent: str) -> dict[str, Any]:
    """Returns the options of a task, with the header that asks for a notice to this agent."""
    headers = options.get("headers") or {}
    if not isinstance(headers, Mapping):  # the check of the options says so
        return dict(options)
    return {**options, "headers": {**headers, HEADER: agent}}


def without_header(headers: Mapping[str, str] | None) -> dict[str, str]:
    """Returns the other headers of a task."""
    return {name: text for name, text in (headers or {}).items() if name != HEADER}
