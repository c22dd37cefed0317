"""`durable_models`, which runs each request to a model that is sent with httpx as a step."""

from __future__ import annotations

import base64
import socket
import zlib
from collections.abc import AsyncGenerator, Callable, Generator, Iterator, Sequence
from contextlib import aclosing, closing, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import wraps
from http import HTTPStatus
from typing import Any, Final, TypedDict
from weakref import ref

from coordq.base import clock
from coordq.base.durations import Duration
from coordq.base.import_hooks import when_imported
from coordq.errors import InvalidOption, PayloadTooLarge
from coordq.integrations.agent_core import agent_steps, provider_errors
from coordq.integrations.agent_core.agent_events import emit_text
from coordq.integrations.agent_core.agent_steps import ModelOptions
from coordq.integrations.agent_core.bridge import (
    AsyncFunction,
    as_async,
    awaitable_context,
    call_blocking,
    interruptible,
)
from coordq.integrations.agent_core.step_summaries import note_answer, with_summary
from coordq.integrations.any_agent.block import Block, active_block, current_block, may_be_in_block
from coordq.integrations.any_agent.formats import (
    AnswerReader,
    ModelRequest,
    ModelUsage,
    ProviderError,
    may_call_model,
)
from coordq.integrations.any_agent.in_listener import CountedRequest, counted_request, listener_runs
from coordq.integrations.any_agent.step_keys import StepKeys, is_begun_by_0_5, step_keys
from coordq.integrations.any_agent.tools import patch_mcp
from coordq.work.journal.summary import StepSummary
from coordq.work.replay.current import find_task_context
from coordq.work.replay.errors.final_errors import mark_final
from coordq.work.replay.steps.steps import set_temporarily
from coordq.work.tasks.control_exceptions import JournalMismatch, Snooze
from coordq.work.tasks.options.values import to_seconds
from coordq.work.tasks.stored_error import MESSAGE_MAX, stored_message

_STORED_HEADERS: Final = ("content-type", "request-id", "x-request-id")
_READABLE_MAX: Final = 64 * 1024
"""The size in bytes above which an answer is compressed, although it is not a stream."""
_ERROR_MAX: Final = 8 * 1024
_EXCERPT_MAX: Final = 300
_FRESH_S: Final = 1
"""A request that is sent later than this has waited, so its token may have expired."""
_SIGNINGS_MAX: Final = 3


@contextmanager
def durable_models(
    *,
    limits: Sequence[str] = (),
    emit: bool = False,
    cost: Callable[[ModelUsage], float] | None = None,
    tokens: Callable[[ModelUsage], float] | None = None,
    approval_timeout: Duration | None = None,
    exclude_mcp_tools: Sequence[str] = (),
) -> Iterator[None]:
    """Runs each request to a model, and each call of an MCP tool, inside the block as a step.

    Write `with durable_models():` in both `def` and async tasks. A replay runs the agent's own
    tools again, unless they have `durable_tool`. In a plain listener only budgets and limits apply,
    and outside handlers the block does nothing. A block inside another block keeps the outer one's
    options, except `emit`.

    **APIs.** The block covers these APIs and compatible servers, if the client uses httpx or
    httpx2:

    - OpenAI: Chat Completions, Responses, embeddings, images and audio. For Ollama, use its address
      that ends in `/v1`.
    - Anthropic: Messages.
    - Google: Interactions, `generateContent` and embeddings, also on Vertex AI.
    - Amazon Bedrock: Converse and `invoke`, as LiteLLM and Anthropic's SDK send them. boto3 does
      not use httpx, and works only with the adapters.
    - Cohere: Chat (version 2), embeddings and reranking.

    Any other POST that names a model is sent again in a replay, as is a model call through another
    client. The task's log says so with its path. Make such a call in a step.

    **Tokens.** Do not also report the tokens with `ctx.spend`. An adapter's requests inside a block
    are counted only once, so a block around an adapter's run adds the embeddings that its tools
    request. OpenAI's streams report their tokens only with
    `stream_options={"include_usage": True}`. Without it, coordq estimates them and logs a warning.
    For a request with `background=True`, it can only estimate the input.

    **Estimates (all adapters).** A request reserves a token for each four bytes of text, 1,500 for
    each image or file, and for the answer `max_tokens` up to 4,096, or else 500. A history that the
    provider keeps is not seen. The reported usage then replaces the estimate. If a server reports
    none, the lengths of the request and the answer count instead. If an estimate is above the whole
    quota, its step is rejected, and a second step waits for the whole quota and makes the call. The
    result of `tokens` counts for every limit of the call, including those of the task and its
    tenant, but not for the budget.
    The estimate still includes the whole prompt, and the difference is refunded after the call.

    **Provider errors (all adapters).** An error inside a stream counts as the HTTP status that
    belongs to its code.

    - After HTTP 402, 429, 503 or 529 with a delay, in `Retry-After` or in the body, the call waits
      without using an attempt. It pauses its first limit, or else the task's first limit, for at
      most two minutes in total. From its twenty-first wait on, or if the delay is a day or more,
      the error counts as a failed attempt.
    - HTTP 400 to 404, 413 and 422 fail at once. So does HTTP 429 for an account without credit, or
      for a request above the provider's limit.
    - Any other error is retried with the task's `max_attempts` and `backoff`. A call that always
      outlasts its client's timeout is thus sent nine times by default. The provider may bill each
      request, although no budget counts them.

    API keys that a provider repeats in an error are masked before it is stored. So are cookies, and
    headers whose names contain `auth`, `key`, `token` or `secret`. Of Bedrock's errors, only the
    response's cookies are masked. In a plain listener, the provider's SDK does the retries, a wait
    for a limit counts towards the listener's `timeout`, and a final error makes the message a dead
    letter at once.

    **Answers that are cut off (all adapters).** Text that stops at `max_tokens` reaches the
    framework. If a tool call stops there, or a content filter stops an answer in the middle, no
    tool runs and the call fails without a retry. Its tokens count. Raise `max_tokens` and run
    `coordq retry`. Inside this block, the provider's SDK gets HTTP 400 for such an answer. A
    request is retried if its stream ends early, or if its finish reason is unknown or a failure. A
    stream with neither a finish reason nor its usage counts as ended early, except that this block
    accepts `[DONE]`. If your server sends none of these, give an adapter `emit=False`.

    **Retries in the block.** The task's `retry_on` does not apply, and the SDK's own retries are
    turned off, so with `max_attempts=1` nothing is retried. The SDK sees only the last error, and
    raises its usual exception. If that ends the task, `coordq retry` sends the request again. If
    your own code cannot parse an answer, every retry gets the same stored answer. To ask again,
    find its step with `coordq show ID`, and run `coordq retry ID --from STEP`.

    **Waits.** A wait for a limit, an HTTP 429 or a provider's error causes no replay. The task
    stays `running` for up to ten minutes for each request. While it only waits, its timeout does
    not run, and after two seconds other tasks may use its slot. The framework's own timeouts keep
    running. If the provider answers HTTP 401 or 403 after such a wait, the task is replayed, so
    that the SDK signs the request with a new token. A cancel or a timeout closes the connection,
    but a sync client with HTTP/2, a proxy or a transport of its own does so only when the provider
    sends the next piece.

    **Replays.** A stored answer belongs to the content of its request, so parallel requests may
    come in any order. If a replay sends a request that differs:

    - If only the system prompt, the tools, the model or its settings differ, the request gets the
      stored answer, with a warning. This needs exactly one stored answer for that conversation, so
      it does not apply to agents that got the same messages with different system prompts. Put
      documents and other data into the messages, since a new system prompt does not count as a new
      question.
    - If the conversation differs, and no durable tool, approval or other step came later, the model
      is asked again, with a warning.
    - If one of those came later, the task is held, which can take a minute if the agent uses
      threads. The error names the tools that probably caused it and the calls that `coordq resume`
      might repeat, and the task's log shows the end of the request. Inside a step, the task fails
      instead, and `coordq why` says how to retry it.

    A replay may also leave out requests that an earlier run has sent.

    After a replay, the task's log names the tools without the decorator that ran again, unless the
    agent writes its calls as code or text. If such a tool is about to repeat an HTTP write, a mail
    or an SQL insert, the task is held. To find these tools early, run the task with
    `InProcessWorker`, and force a replay with `ctx.sleep(0.001)` after the block.
    `coordq check-replay` works too. It sends no requests, but it does run those tools.

    **Async tasks.** An async task needs no thread, and so suits hundreds of parallel runs. But a
    sync client or a sync durable tool cannot run on the worker's event loop, and fails the task.
    Many async frameworks make such calls, so `def` is the safer choice.

    **Threads.** Threads and event loops that start inside the block belong to it, as do the calls
    that it submits to a `ThreadPoolExecutor` or another event loop. Do not share a plain
    `threading.Thread` between tasks, since its requests would count for the task that started it,
    or for none. A worker that serves tenants rejects requests from such a thread. A sync request
    that blocks an event loop does not wait for a concurrency limit while async requests of that
    loop are unfinished, since it would wait for ever.

    **What is stored.** A step, named like `model gpt-5-mini[…]`, has the answer's body, content
    type and request ID. The request and its API key are not stored, and the SDK does not get the
    other headers. The framework gets an answer only when it is complete and stored. An answer above
    1 MiB, such as more than about 100 embeddings, needs a blob store. Without one, a large image or
    audio file is not stored, with a warning. Streamed and large answers are compressed, so secret
    arguments that the model repeats are not masked in a saved journal.

    Args:
        limits: The limits that each request waits for, and takes its tokens from.
        emit: Whether to pass the text of the answers to `ctx.emit`. Defaults to False. If the
            framework asks for a streamed answer, readers get the text while the model writes it.
        cost: Returns how much a request costs the task's budget. By default, the cost is the token
            count.
        tokens: Returns how many tokens a request takes from limits. By default, all its input and
            output tokens count.
        approval_timeout: How long a tool waits for its approval. By default, there is no limit.
        exclude_mcp_tools: The MCP tools that are not steps, as names or patterns such as
            `"browser_*"`. List the tools of every server that keeps state for a connection.

    Raises:
        InvalidInput: An option is not valid.
        BudgetExceeded: A budget of the task is used up. Such errors of coordq are raised at the end
            of the block, even if the framework has caught them, so catch them outside the block.
        WaitExpired: Nobody has answered an approval in time.
        Refused: The agent does something that a replay could not repeat (`no-durable-context`).
    """
    options = ModelOptions(limits=limits, emit=emit, cost=cost, tokens=tokens, events=False)
    if isinstance(exclude_mcp_tools, str):
        message = f"exclude_mcp_tools takes a list: write [{exclude_mcp_tools!r}]."
        raise InvalidOption(message, option="exclude_mcp_tools")
    if approval_timeout is not None:
        to_seconds("approval_timeout", approval_timeout)
    ctx = find_task_context()
    if ctx is None:
        with listener_runs.start("in durable_models", options) as run:
            if run is not None:
                _patch_clients()
            yield
        return
    _patch_clients()
    when_imported("mcp.client.session", patch_mcp)
    block = Block(ctx, options, approval_timeout, tuple(exclude_mcp_tools))
    if outer := current_block():
        block.inherit_from(outer)
    try:
        with set_temporarily(active_block, ref(block)):
            yield
    except BaseException as error:
        block.end(error)
        raise
    block.end(None)


def _patch_clients() -> None:
    when_imported("httpx", _patch_httpx)
    when_imported("httpx2", _patch_httpx)


def _patch_httpx(httpx: Any) -> None:
    send = httpx.Client.send
    send_blocking = as_async(send)
    send_async = httpx.AsyncClient.send

    @wraps(send)
    def send_in_step(client: Any, request: Any, **options: Any) -> Any:
        call = _as_model_step(httpx, send_blocking, client, request, options)
        return call_blocking(call.run) if call else send(client, request, **options)

    @wraps(send_async)
    async def send_async_in_step(client: Any, request: Any, **options: Any) -> Any:
        call = _as_model_step(httpx, send_async, client, request, options)
        return await (call.run() if call else send_async(client, request, **options))

    httpx.Client.send = send_in_step
    httpx.AsyncClient.send = send_async_in_step


def _as_model_step(
    httpx: Any, send: AsyncFunction, client: Any, http_request: Any, options: dict[str, Any]
) -> _ModelStep | CountedRequest | None:
    """Returns the step for an httpx request, or None if the request is to be sent as usual."""
    if not may_be_in_block():
        return counted_request(httpx, send, client, http_request, options)
    request = ModelRequest.parse(http_request)
    if not (request or may_call_model(http_request)) or (block := current_block()) is None:
        return None
    block.has_seen_request |= request is not None
    if agent_steps.in_model_call.get():
        return None  # An adapter has already made this request a step.
    if request is None:
        cure = "durable_models does not know this API. Make the call in a step or a durable tool"
        block.warn_of_unstored_call(http_request.url.path, cure)
        return None
    if request.is_added_after_0_5 and is_begun_by_0_5(block.ctx):
        # A new step before the stored ones would hold the task.
        block.warn_of_unstored_call(http_request.url.path, "An older release has begun this task")
        return None
    return _ModelStep(block, request, httpx, send, client, http_request, options)


def _disconnect(client: Any, http_request: Any) -> None:
    """Ends a sync request that is still open, since its provider bills until then.

    httpx has no public way to do this. With another transport or with HTTP/2, whose connection is
    shared, the request ends only when its next piece arrives.
    """
    # ruff: disable[SLF001]
    with suppress(AttributeError, OSError):
        for entry in list(client._transport_for_url(http_request.url)._pool._requests):
            if entry.request.extensions is http_request.extensions:
                connection = entry.connection._connection
                if type(connection).__name__ == "HTTP11Connection":
                    connection._network_stream.get_extra_info("socket").shutdown(socket.SHUT_RDWR)
    # ruff: enable[SLF001]


class _Answer(TypedDict):
    """The stored result of a model's step. The request is not stored."""

    tools: list[str]
    headers: dict[str, str]
    is_compressed: bool
    body: str
    had_twin: bool
    """Whether a request with the same conversation ran at the same time."""


@dataclass(eq=False)
class _ModelStep:
    """Runs one request to a model as a step, and turns its outcome into an httpx response."""

    block: Block
    request: ModelRequest
    httpx: Any
    send: AsyncFunction
    """The original `send` method of the client's class."""
    client: Any
    http_request: Any
    send_options: dict[str, Any]
    _signed_at: float = field(default_factory=clock.monotonic)
    _is_retry: bool = False
    _answer: _Answer | None = None
    """The answer that this run has received, even if it could not be stored."""

    @property
    def _is_blocking(self) -> bool:
        return isinstance(self.client, self.httpx.Client)

    async def run(self) -> Any:
        """Returns the httpx response for the provider's SDK."""
        block = self.block
        if block.fatal_error is not None:
            raise block.fatal_error  # The framework has hidden the error, so stop its agent here.
        # The SDKs of OpenAI and Anthropic number their own retries in this header.
        is_sdk_retry = self.http_request.headers.get("x-stainless-retry-count", "0") != "0"
        if is_sdk_retry and block.connection_error is not None:
            # No header can tell an SDK not to retry after a lost connection.
            raise block.connection_error
        try:
            with block.as_framework_call(is_optional=True):
                answer = await self._stored_or_new_answer()
        except Exception as error:
            block.request_error = error
            block.failed_request = self.http_request
            if isinstance(error, self.httpx.TransportError):
                block.connection_error = error
            if not isinstance(error, ProviderError):
                raise
            # The step has used up its attempts, so tell the SDK not to add its own.
            headers = {"content-type": "application/json", "x-should-retry": "false"}
            return self._response(error.status_code, headers, error.args[0].encode())
        block.request_error = None
        if answer is None:
            return await self.send(self.client, self.http_request, **self.send_options)
        body = answer["body"].encode()
        if answer["is_compressed"]:
            body = zlib.decompress(base64.b64decode(body))
        return self._response(200, answer["headers"], body)

    def _response(self, status: int, headers: dict[str, str], body: bytes) -> Any:
        stream = self.httpx.ByteStream(body)
        response = self.httpx.Response(
            status, headers=headers, stream=stream, request=self.http_request
        )
        if not self.send_options.get("stream"):
            response.read()
        response.elapsed = timedelta()
        return response

    async def _stored_or_new_answer(self) -> _Answer | None:
        """Returns the answer, or None in a replay if it was too large to store."""
        if self.block.request_error and self.block.failed_request is self.http_request:
            raise self.block.request_error  # Google's SDK retries Interactions like this.
        try:
            return await self._run_step()
        except PayloadTooLarge:
            if self.request.is_chat or not self.request.is_added_after_0_5:
                raise
            # Most images are too large for Redis, which should not fail a task.
            cure = "Set COORDQ_BLOB_URL, since it is too large for Redis"
            self.block.warn_of_unstored_call(self.http_request.url.path, cure)
            return self._answer

    async def _run_step(self) -> _Answer:
        block = self.block
        ctx = awaitable_context(block.ctx, is_blocking=self._is_blocking)
        keys = step_keys(block.ctx)
        key, has_other_instructions = keys.start_request(self.request)
        block.repeats.note_request()
        if has_other_instructions:
            block.warn_once(
                "the replay uses stored answers, although the instructions, tools or settings of "
                "their requests have changed"
            )
        # The task's `retry_on` names the errors of an SDK, but the SDK never sees these errors.
        step = ctx.step.options(retry_on=Exception, no_retry_on=())
        step = with_summary(step, StepSummary("model", self.request.model))
        limits = block.options.limits
        estimate = self.request.estimate() if limits else 0
        try:
            answer: _Answer = await agent_steps.model_step(
                step, key, self._attempt, ctx, keys, key, limits=limits, estimate=estimate
            )
        except JournalMismatch:
            if not keys.is_stored(key):
                self._warn_of_difference("The task is held")
            raise
        finally:
            keys.end_request(key)
        if keys.is_stored(key):
            block.repeats.note_replayed_answer(answer["tools"])
            return answer
        block.repeats.report(has_agent_finished=False)
        keys.check_no_tool_is_skipped(key, block.ctx._step)  # noqa: SLF001 - internal API
        if keys.drop_unread_answers():
            self._warn_of_difference("The model was asked again")
        return answer

    def _warn_of_difference(self, consequence: str) -> None:
        # Mask more than is shown, so that no secret is cut in two before it is masked.
        last_turn = stored_message(str(self.request.turns[-1])[-MESSAGE_MAX:])[-_EXCERPT_MAX:]
        # Write only to the task's log, because the worker's log should not hold conversations.
        self.block.ctx.log(
            f"warning: a request differs from the earlier run. {consequence}. It ends: {last_turn}"
        )

    async def _attempt(self, ctx: Any, keys: StepKeys, key: str) -> Any:
        reader = AnswerReader()
        reading = self._send_and_read(ctx, reader)
        headers = await provider_errors.ask_provider(reading, self.http_request)
        self._spend(reader)
        reader.check_ending()
        # A stream repeats most of its bytes in every event. Other answers stay readable.
        is_compressed = reader.is_stream or reader.is_file or len(reader.content) > _READABLE_MAX
        body = base64.b64encode(zlib.compress(reader.content)) if is_compressed else reader.content
        self._answer = _Answer(
            tools=sorted(reader.tools),
            body=body.decode(errors="replace"),
            is_compressed=is_compressed,
            headers={name: headers[name] for name in _STORED_HEADERS if name in headers},
            had_twin=keys.has_twin(key),
        )
        return self._answer

    async def _send_and_read(self, ctx: Any, reader: AnswerReader) -> Any:
        """Sends the request, reads the whole answer, and returns the response's headers."""
        could_wait = self._is_retry or bool(self.block.options.limits)
        has_waited = could_wait and clock.monotonic() - self._signed_at > _FRESH_S
        self._is_retry = True
        exchange = self._exchange_blocking(ctx) if self._is_blocking else self._exchange()
        async with aclosing(exchange) as pieces:
            response = await anext(pieces)
            is_denied = response.status_code in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}
            if has_waited and is_denied:
                self._sign_again()
            if not response.is_success:
                body = b""
                while len(body) < _ERROR_MAX and (piece := await anext(pieces, None)) is not None:
                    body += piece
                text = body[:_ERROR_MAX].decode(errors="replace")
                raise ProviderError(response.status_code, text, response.headers)
            reader.is_file = self.request.returns_file(response.headers)
            async for piece in pieces:
                await self._emit(ctx, reader.feed(piece))
            await self._emit(ctx, reader.finish())
        return response.headers

    def _sign_again(self) -> None:
        """Ends the run, since only in a replay does the SDK build the request with a new token."""
        step = self.block.ctx._step  # noqa: SLF001 - internal API
        if step and step.framework and provider_errors.earlier_waits().count(0) < _SIGNINGS_MAX:
            step.framework = step.framework._replace(can_be_repeated=False)
            raise Snooze(0)

    async def _send(self) -> Any:
        options = self.send_options | {"stream": True}
        return await self.send(self.client, self.http_request, **options)

    async def _exchange(self) -> AsyncGenerator[Any]:
        """Yields the response, and then the pieces of its body."""
        async with aclosing(await self._send()) as response:
            yield response
            async for piece in response.aiter_bytes():
                yield piece

    async def _exchange_blocking(self, ctx: Any) -> AsyncGenerator[Any]:
        """Does the same as `_exchange` for a sync client."""

        def exchange() -> Generator[Any]:
            with closing(call_blocking(self._send)) as response:
                yield response
                yield from response.iter_bytes()

        try:
            with closing(interruptible(ctx, exchange())) as items:
                for item in items:
                    yield item
        finally:
            _disconnect(self.client, self.http_request)

    async def _emit(self, ctx: Any, text: str) -> None:
        if self.block.options.emit:
            await emit_text(ctx, text)

    def _spend(self, reader: AnswerReader) -> None:
        model = self.request.model
        usage = reader.reported_usage(model)
        if usage is None:
            usage = reader.estimated_usage(self.request)
            can_ask = reader.is_stream and self.request.endpoint == "completions"
            cure = '. Send stream_options={"include_usage": True}' if can_ask else ""
            self.block.warn_once(f"{model} reports no usage, so its tokens are estimated{cure}")
        tokens = usage.input_tokens + usage.output_tokens
        note_answer(model, "".join(reader.texts), sorted(reader.tools), tokens)
        try:
            self.block.options.spend(usage, tokens, model)
        except Exception as error:
            # The user's function has failed. Each retry, also by the SDK, would pay for an answer.
            self.block.fatal_error = self.block.ctx._fail(mark_final(error))  # noqa: SLF001 - internal API
            raise
