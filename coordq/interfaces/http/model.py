"""The request bodies and parameters of the HTTP API.

The docstrings of the body classes are published in the OpenAPI document.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl, quote

from pydantic import BaseModel, ConfigDict, Field, ValidationError
from pydantic_core import from_json

from coordq.errors import InvalidInput, PayloadTooLarge, invalid_time
from coordq.interfaces.http_server import MAX_BODY_BYTES, TOO_LARGE, read_headers, read_whole_body
from coordq.interfaces.policy.nesting import VALUES_MAX, check_value_count
from coordq.work.tasks.calls.approvals_and_signals import KEEP_MAX_S, NOTE_MAX

if TYPE_CHECKING:
    from starlette.types import Receive, Scope

WAIT_MAX_S: Final = 300
KEY_LENGTH_MAX: Final = 255
EXPIRED: Final = "expired"
"""The state that is reported for a task that has ended and is no longer stored.

An enqueue request can get this state if its idempotency key or unique key names an earlier task.
"""


class RequestBody(BaseModel):
    """A JSON object that has only known fields."""

    model_config = ConfigDict(extra="forbid", strict=True, allow_inf_nan=False)


class StartSignalBody(RequestBody):
    """A signal for the new task, or for the existing task with the same unique key."""

    name: str
    value: Any = None


class EnqueueBody(RequestBody):
    """The body of an enqueue request: keyword arguments, task options and an optional signal."""

    args: dict[str, Any] = {}
    options: dict[str, Any] = {}
    signal: StartSignalBody | None = None


class CancelBody(RequestBody):
    """The body of a request to cancel a task."""

    reason: str = Field("", max_length=NOTE_MAX)


class RejectBody(RequestBody):
    """A rejection. `request` is the ID of the approval request that the person has seen."""

    request: str = ""
    note: str = Field("", max_length=NOTE_MAX)


class ApproveBody(RejectBody):
    """An approval. `request` is the ID of the approval request, and the task receives `value`."""

    value: Any = None


class TaskSignalBody(RequestBody):
    """The body of a request to send a signal to a task."""

    value: Any = None


class SignalBody(TaskSignalBody):
    """A signal for all tasks. A task that starts waiting within `ttl` seconds receives it too.

    Without `ttl`, a signal that wakes nobody is kept for a day, for the tasks that already exist.
    """

    ttl: float | None = Field(None, ge=0, le=KEEP_MAX_S)


class CallerDisconnected(Exception):
    """The connection was closed before the body had arrived."""


class APIRequest:
    """A request that has been matched to an endpoint.

    Its `read_` methods raise InvalidInput for bad input. Their messages never quote the body.
    """

    def __init__(self, scope: Scope, receive: Receive) -> None:
        self.scope = scope
        self.headers = read_headers(scope)
        self.path_params: dict[str, str] = scope["path_params"]
        self.prefix = quote(scope.get("root_path", ""))
        self.receive = receive

    async def read_body[BodyT: RequestBody](self, kind: type[BodyT]) -> BodyT:
        """Parses the JSON body into the model `kind`, treating an empty body as `{}`.

        Raises CallerDisconnected if the connection closes before the whole body has arrived.
        """
        whole = await read_whole_body(self.receive)
        if whole["type"] == "http.disconnect":
            raise CallerDisconnected
        # If the app was created with `access=None`, no middleware has checked the size.
        if len(whole["body"]) > MAX_BODY_BYTES:
            raise PayloadTooLarge(TOO_LARGE)
        # Count the JSON values only in a long body. Each value takes at least one byte, so a
        # shorter body cannot exceed the limit.
        if len(whole["body"]) > VALUES_MAX:
            try:
                parsed = from_json(whole["body"])
            except ValueError:  # Validating the body will report the error.
                parsed = None
            check_value_count(parsed)
        try:
            return kind.model_validate_json(whole["body"] or b"{}")
        except ValidationError as error:
            first = error.errors()[0]
        subject = f"The field {first['loc'][0]!r:.80}" if first["loc"] else "The body"
        fields = ", ".join(f'"{name}": ...' for name in kind.model_fields)
        raise InvalidInput(f"{subject} is not valid: {first['msg']}. Send {{{fields}}}.")

    def _read_query(self) -> dict[str, str]:
        return dict(parse_qsl(self.scope["query_string"].decode("latin-1"), keep_blank_values=True))

    def read_job_flag(self) -> bool:
        """Returns the query parameter `job`."""
        text = self._read_query().get("job", "false")
        if text not in {"true", "false"}:
            raise InvalidInput(f"job={text!r:.80}: give true or false.")
        return text == "true"

    def read_wait(self) -> float:
        """Returns the query parameter `wait` in seconds, and rejects any other parameter."""
        query = self._read_query()
        text = query.pop("wait", "0")
        for name in query:
            raise InvalidInput(f"There is no query parameter {name!r:.80}. The only one is 'wait'.")
        with suppress(ValueError):
            if 0 <= float(text) <= WAIT_MAX_S:
                return float(text)
        advice = f"give 0 to {WAIT_MAX_S} seconds, as a number."
        raise invalid_time("wait", f"wait={text!r:.80}: {advice}")

    def read_idempotency_key(self) -> str | None:
        """Returns the header `Idempotency-Key`, if there is one."""
        key = self.headers.get("idempotency-key")
        if key is None or 0 < len(key) <= KEY_LENGTH_MAX:
            return key
        raise InvalidInput(f"An Idempotency-Key has 1 to {KEY_LENGTH_MAX} characters. Use a UUID.")
