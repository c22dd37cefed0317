"""Counts the requests of a `durable_models` block in a listener, and leaves streams as they are."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from coordq.integrations.agent_core.bridge import AsyncFunction, call_blocking
from coordq.integrations.agent_core.listener_calls import ListenerAgentRuns, ListenerCall
from coordq.integrations.any_agent.formats import AnswerReader, ModelRequest, ProviderError

listener_runs: Final = ListenerAgentRuns("httpx")


def counted_request(
    httpx: Any, send: AsyncFunction, client: Any, http_request: Any, options: dict[str, Any]
) -> CountedRequest | None:
    """Returns None unless an httpx request calls a model inside a listener's block."""
    run = listener_runs.current()
    if run is None or (request := ModelRequest.parse(http_request)) is None:
        return None
    call = ListenerCall(run, is_blocking=isinstance(client, httpx.Client))
    return CountedRequest(call, request, httpx, send, client, http_request, options)


@dataclass(eq=False)
class CountedRequest:
    """One request to a model."""

    call: ListenerCall
    request: ModelRequest
    httpx: Any
    send: AsyncFunction
    """The original `send` method of the client's class."""
    client: Any
    http_request: Any
    send_options: dict[str, Any]
    _reader: AnswerReader = field(default_factory=AnswerReader)
    _has_ended: bool = False

    async def run(self) -> Any:
        """Returns the provider's response. A stream is charged when it is closed."""
        await self.call.begin(self.request.estimate)
        try:
            response = await self.send(self.client, self.http_request, **self.send_options)
            if not response.is_success:
                is_sync = isinstance(self.client, self.httpx.Client)
                body = response.read() if is_sync else await response.aread()
                text = body.decode(errors="replace")
                await self.call.end(ProviderError(response.status_code, text, response.headers))
                return response
        except BaseException as error:
            await self.call.end(error)
            raise
        self._reader.is_file = self.request.returns_file(response.headers)
        if not response.is_closed:
            return self._watching(response)
        self._read(response.content)
        await self._end()
        return response

    def _read(self, piece: bytes) -> bytes:
        with suppress(ProviderError):  # The SDK finds the error in the same bytes.
            self._reader.feed(piece)
        return piece

    async def _end(self) -> None:
        if self._has_ended:
            return
        self._has_ended = True
        reader, model = self._reader, self.request.model
        with suppress(ProviderError):
            reader.finish()
        usage = reader.reported_usage(model) or reader.estimated_usage(self.request)
        try:
            self.call.spend(usage, usage.input_tokens + usage.output_tokens, model)
        finally:
            await self.call.end()

    def _watching(self, response: Any) -> Any:
        """Returns a response with the same stream, whose pieces pass through `_read`."""
        read, end = self._read, self._end

        class Stream(self.httpx.SyncByteStream, self.httpx.AsyncByteStream):  # type: ignore[misc, name-defined]
            def __iter__(self) -> Iterator[bytes]:
                return map(read, response.iter_bytes())

            async def __aiter__(self) -> AsyncIterator[bytes]:
                async for piece in response.aiter_bytes():
                    yield read(piece)

            def close(self) -> None:
                response.close()
                call_blocking(end)

            async def aclose(self) -> None:
                await response.aclose()
                await end()

        headers = response.headers.copy()
        for name in ("content-encoding", "content-length"):  # The pieces are already decoded.
            headers.pop(name, None)
        parts = {"stream": Stream(), "request": response.request, "extensions": response.extensions}
        return self.httpx.Response(response.status_code, headers=headers, **parts)
