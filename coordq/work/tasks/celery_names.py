"""Tells users who come from Celery what to write instead of an attribute of its AsyncResult."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

_INSTEAD: Final = {
    "get": "handle.result(timeout=...) waits for the result, and handle.describe() does not wait",
    "wait": "use handle.result(timeout=...)",
    "join": "use handle.result(timeout=...)",
    "ready": "use handle.describe().state.ended",
    "successful": 'use handle.describe().state == "succeeded"',
    "failed": 'use handle.describe().state == "failed"',
    "state": "use handle.describe().state",
    "status": "use handle.describe().state",
    "info": "use handle.describe().progress, .result or .error",
    "traceback": "use handle.describe().error",
    "revoke": "use handle.cancel()",
    "forget": "results expire by themselves, after the task's result_ttl",
    "task_id": "use handle.id",
}


class ExplainsCeleryNames:
    """The base class of the handles of tasks and flows."""

    __slots__ = ()

    # Hide `__getattr__` from type checkers, which would otherwise accept every attribute.
    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> object:
            if name not in _INSTEAD:
                return object.__getattribute__(self, name)  # This raises the usual AttributeError.
            raise AttributeError(f"A coordq handle has no {name!r}: {_INSTEAD[name]}.")
