"""Sends server-sent events, until they end or the caller hangs up."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any, Final

from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from coordq.interfaces.http.problems import response_for, to_json

PING_S: Final = 2
"""How often a comment is sent. Some clients give up after five silent seconds."""
_HEADERS: Final = {
    "Content-Type": "text/event-stream; charset=utf-8",
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",  # or nginx would hold the events back
}


def format_event(kind: str, data: Any, event_id: str) -> bytes:
    """Returns an event whose data is JSON."""
    return f"id: {event_id}\nevent: {kind}\ndata: {to_json(data)}\n\n".encode()


def _format_error(error: Exception) -> bytes:
    problem = bytes(response_for(error).body).strip()
    return b"event: error\ndata: %b\n\n" % problem


def error_stream_response(error: Exception) -> Response:
    """Returns a stream whose only event is `error`."""
    return Response(_format_error(error), headers=_HEADERS)


class EventStreamResponse(Response):
    """Sends events from `format_event`. An exception becomes a last event, `error`."""

    def __init__(self, events: AsyncGenerator[bytes]) -> None:
        self._events = events
        self.status_code = 200
        self.init_headers(_HEADERS)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
        async with asyncio.TaskGroup() as group:
            parts = (self._send_events(send), _send_pings(send), _wait_for_hangup(receive))
            running = [group.create_task(part) for part in parts]
            await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            for task in running:
                task.cancel()
        await send({"type": "http.response.body"})

    async def _send_events(self, send: Send) -> None:
        try:
            async with aclosing(self._events):
                async for event in self._events:
                    await _write(send, event)
        except Exception as error:  # noqa: BLE001 - the status has been sent, so an event must say it
            await _write(send, _format_error(error))


async def _write(send: Send, text: bytes) -> None:
    await send({"type": "http.response.body", "body": text, "more_body": True})


async def _send_pings(send: Send) -> None:
    while True:
        await asyncio.sleep(PING_S)
        await _write(send, b": ping\n\n")


async def _wait_for_hangup(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
