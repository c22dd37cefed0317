"""Sends server-sent events, until they end, the caller hangs up or the server stops."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any, Final

from sse_starlette import EventSourceResponse, ServerSentEvent

from coordq.interfaces.http.problems import response_for
from coordq.interfaces.http_server import SHUTDOWN_S, to_json

PING_S: Final = 2
"""How often to send a keep-alive comment. Some clients disconnect after five idle seconds."""
_LINE_END: Final = "\n"


def json_event(kind: str, data: Any, event_id: str) -> ServerSentEvent:
    """Returns an event whose data is JSON."""
    return ServerSentEvent(to_json(data), event=kind, id=event_id, sep=_LINE_END)


def _error_event(error: Exception) -> ServerSentEvent:
    return ServerSentEvent(response_for(error).body.strip(), event="error", sep=_LINE_END)


def error_stream_response(error: Exception) -> EventSourceResponse:
    """Returns a stream whose only event is `error`."""
    return EventSourceResponse([_error_event(error)])


def stream_response(events: AsyncGenerator[ServerSentEvent]) -> EventSourceResponse:
    """Returns a stream of these events. An exception is sent as a final `error` event."""

    async def until_error() -> AsyncGenerator[ServerSentEvent]:
        try:
            async with aclosing(events):
                async for event in events:
                    yield event
        except Exception as error:  # noqa: BLE001 - the status has been sent, so an event must say it
            yield _error_event(error)

    return EventSourceResponse(
        until_error(), ping=PING_S, sep=_LINE_END, shutdown_grace_period=SHUTDOWN_S
    )
