"""The bodies and parameters of requests. The OpenAPI document shows the docstrings of bodies."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final, TypeVar

from pydantic import BaseModel, ConfigDict, Field, ValidationError
from starlette.requests import Request

from coordq.errors import InvalidInput, PayloadTooLarge, invalid_time
from coordq.interfaces.http_server import MAX_BODY_BYTES
from coordq.work.tasks.calls.approvals_and_signals import KEEP_MAX_S, NOTE_MAX

WAIT_MAX_S: Final = 300
KEY_LENGTH_MAX: Final = 255
EXPIRED: Final = "expired"
"""The state in the answer to an enqueue whose task has ended and is no longer stored."""


class RequestBody(BaseModel):
    """A JSON object in which every field is optional."""

    model_config = ConfigDict(extra="forbid", strict=True, allow_inf_nan=False)


class EnqueueBody(RequestBody):
    """The arguments of a task by name, and its options."""

    args: dict[str, Any] = {}
    options: dict[str, Any] = {}


class CancelBody(RequestBody):
    """Why the task is cancelled."""

    reason: str = Field("", max_length=NOTE_MAX)


class RejectBody(RequestBody):
    """The answer to an approval. `request` is the id of the approval that the person has seen."""

    request: str = ""
    note: str = Field("", max_length=NOTE_MAX)


class ApproveBody(RejectBody):
    """`request` is the id of the approval that the person has seen. The task gets `value`."""

    value: Any = None


class TaskSignalBody(RequestBody):
    """The value that the task gets."""

    value: Any = None


class SignalBody(TaskSignalBody):
    """The value that the tasks get. Those that begin to wait within `ttl` seconds get it too."""

    ttl: float = Field(0, ge=0, le=KEEP_MAX_S)


BodyT = TypeVar("BodyT", bound=RequestBody)


async def read_body(request: Request, kind: type[BodyT]) -> BodyT:
    """Returns the body of a request, which may be empty. Raises InvalidInput, quoting no value."""
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > MAX_BODY_BYTES:  # with `access=None`, no middleware of ours has checked it
            raise PayloadTooLarge(
                f"A request may have {MAX_BODY_BYTES:,} bytes. Send a reference to the data."
            )
    try:
        return kind.model_validate_json(body or b"{}")
    except ValidationError as error:
        first = error.errors()[0]
    subject = f"The field {first['loc'][0]!r:.80}" if first["loc"] else "The body"
    fields = ", ".join(f'"{name}": ...' for name in kind.model_fields)
    raise InvalidInput(f"{subject} is not valid: {first['msg']}. Send {{{fields}}}.")


def read_wait(request: Request) -> float:
    """Returns the parameter `wait`, in seconds. Raises InvalidInput, also for other parameters."""
    for name in request.query_params.keys() - {"wait"}:
        raise InvalidInput(f"There is no query parameter {name!r:.80}. The only one is 'wait'.")
    text = request.query_params.get("wait", "0")
    with suppress(ValueError):
        if 0 <= float(text) <= WAIT_MAX_S:
            return float(text)
    raise invalid_time("wait", f"wait={text!r:.80}: give 0 to {WAIT_MAX_S} seconds, as a number.")


def read_idempotency_key(request: Request) -> str | None:
    """Returns the header `Idempotency-Key`, if there is one. Raises InvalidInput."""
    key = request.headers.get("idempotency-key")
    if key is not None and not 0 < len(key) <= KEY_LENGTH_MAX:
        raise InvalidInput(f"An Idempotency-Key has 1 to {KEY_LENGTH_MAX} characters. Use a UUID.")
    return key
