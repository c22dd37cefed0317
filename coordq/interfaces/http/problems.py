"""Converts errors to problem details (RFC 9457) that carry coordq's error codes."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from math import ceil
from typing import Any, Final

from coordq import errors
from coordq.interfaces.http_server import HTTPResponse, to_json
from coordq.interfaces.policy.reporting import public_error

PROBLEM_TYPE: Final = "application/problem+json"
RETRY_AFTER_S: Final = 1

_STATUS: Final[Mapping[str | type[Exception], int]] = {
    "permission-denied": 403,
    "id-conflict": 409,
    errors.QueueFull: 429,
    errors.PayloadTooLarge: 413,
    errors.InvalidArguments: 422,
    errors.InvalidOption: 422,
    errors.InvalidSetting: 500,
    errors.InvalidInput: 400,
    errors.NotFound: 404,
    errors.ReadOnly: 503,
    errors.RedisFull: 503,
    errors.ClientClosed: 503,
    ConnectionError: 503,
    errors.Refused: 409,
}
"""The HTTP status for each error code or class. The first matching entry applies."""
_SHOWN_FACTS: Final = ("id", "parameter", "option", "scope")


def problem_response(
    status: int, code: str, message: str, headers: Mapping[str, str] | None = None, **facts: Any
) -> HTTPResponse:
    """Returns a problem details response."""
    title = HTTPStatus(status).phrase
    body = {"type": "about:blank", "title": title, "status": status, "code": code}
    body |= {"detail": message, **facts}
    return HTTPResponse(
        status, to_json(body) + "\n", {"Content-Type": PROBLEM_TYPE, **(headers or {})}
    )


def response_for(error: Exception) -> HTTPResponse:
    """Returns the response for an exception, without details that callers must not see."""
    public = public_error(error)
    status = next((status for kind, status in _STATUS.items() if errors.is_error(error, kind)), 500)
    facts = error.facts if isinstance(error, errors.CoordqError) else {}
    headers = {}
    if status in {HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE}:
        retry_after_s = facts.get("retry_after", RETRY_AFTER_S)
        # Retrying cannot help, because the task is too large even for an empty queue.
        if retry_after_s is None:
            status = 413
        else:
            headers["Retry-After"] = str(ceil(retry_after_s))
    shown = {name: facts[name] for name in _SHOWN_FACTS if facts.get(name)}
    if public.error_id:
        shown = {"error_id": public.error_id}
    return problem_response(status, public.code, public.message, headers, **shown)
