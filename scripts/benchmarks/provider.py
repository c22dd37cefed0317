"""A provider of models on loopback, for tests and benchmarks with real HTTP clients.

It speaks OpenAI's Chat Completions, Responses and embeddings, Anthropic's Messages and Gemini's
API, with and without streaming. Its model calls the tools that a prompt from `script` names, and
then answers "Done:" with their results. It repeats any other prompt. In the Responses API, the
answer to "cut off" is incomplete.
"""

from __future__ import annotations

import json
import math
import re
import secrets
import select
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self

Json = dict[str, Any]
ToolCall = tuple[str, Json | str]
"""A tool's name and arguments. A string is the input of a custom tool of the Responses API."""
Turn = tuple[str, list[ToolCall]]
"""The text of an answer, or else its calls of tools."""


def script(*turns: Sequence[ToolCall]) -> str:
    """Returns a prompt for which the model makes these calls, those of one turn in parallel."""
    return "script " + json.dumps(turns)


@dataclass(frozen=True)
class PaidCall:
    """A request that the provider has accepted."""

    request: Json
    tokens: int
    at: float
    """By `time.monotonic`."""
    api_key: str = ""


@dataclass(frozen=True)
class HttpRefusal:
    """An answer with an error."""

    status: int
    code: str = "error"
    headers: dict[str, str] = field(default_factory=dict)


class LocalProvider(ThreadingHTTPServer):
    """Serves at `url` inside its `with` block.

    A call costs a token for each 4 bytes of its request, plus its `max_tokens` or else 20.

    Args:
        quota: The tokens that its bucket holds. Defaults to no limit.
        period_s: The time in which the empty bucket fills.
    """

    request_queue_size = 1024

    def __init__(self, quota: int = 0, period_s: float = 60) -> None:
        super().__init__(("127.0.0.1", 0), _ProviderHandler)
        self.url = f"http://127.0.0.1:{self.server_port}/v1"
        self.calls: list[PaidCall] = []
        self.refused: list[int] = []
        """The status of each request that it has not accepted."""
        self.refuse_next: list[HttpRefusal] = []
        self.cached_tokens = 0
        """How many of the input tokens of each call it reports as read from its cache."""
        self.broken_call = 0
        """The number of a call whose stream ends after its first word, without an error."""
        self.held_call = 0
        """The number of a call, from 1, that stops after its first word until `release` is set."""
        self.model: Callable[[Json], Turn] = _scripted_turn
        """Chooses the answer to a request. Replace it for a framework that rewrites the prompt."""
        self.during_answer: Callable[[PaidCall], None] = lambda _: None
        """Is called after each word of a stream, and before any other answer. It may block."""
        self.release = threading.Event()
        self.abandoned = threading.Event()
        """Set when the client of the held call has closed its connection."""
        self._quota = quota
        self._tokens_per_s = quota / period_s
        self._full_at = 0.0
        self._lock = threading.Lock()

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.release.set()
        self.shutdown()
        self.server_close()

    def admit(self, request: Json, tokens: int, api_key: str = "") -> int | HttpRefusal:
        """Counts a request. Returns the number of the call, or why it is refused."""
        with self._lock:
            refusal = self.refuse_next.pop(0) if self.refuse_next else self._take(tokens)
            if refusal:
                self.refused.append(refusal.status)
                return refusal
            self.calls.append(PaidCall(request, tokens, time.monotonic(), api_key))
            return len(self.calls)

    def _take(self, tokens: int) -> HttpRefusal | None:
        if not self._quota:
            return None
        if tokens > self._quota:
            return HttpRefusal(429, "Request too large")
        now = time.monotonic()
        full_in_s = max(self._full_at - now, 0) + tokens / self._tokens_per_s
        wait_s = full_in_s - self._quota / self._tokens_per_s
        if wait_s <= 0:
            self._full_at = now + full_in_s
            return None
        headers = {
            "retry-after": str(math.ceil(wait_s)),
            "retry-after-ms": str(math.ceil(wait_s * 1000)),
        }
        return HttpRefusal(429, "rate_limit_exceeded", headers)


class _ProviderHandler(BaseHTTPRequestHandler):
    server: LocalProvider

    def log_message(self, *_: Any) -> None:
        pass

    def handle(self) -> None:
        with suppress(ConnectionError, json.JSONDecodeError):  # its client was killed
            super().handle()

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        request = json.loads(body)
        turn = self.server.model(request)
        answer = _ModelAnswer(request, turn, len(body) // 4, self.server.cached_tokens)
        api_key = self.headers.get("authorization", "").removeprefix("Bearer ")
        number = self.server.admit(request, answer.tokens, api_key)
        if isinstance(number, HttpRefusal):
            error = {"message": number.code, "type": number.code, "code": number.code}
            self._send_json(number.status, {"error": error}, number.headers)
            return
        endpoint = re.split("[/:]", self.path.partition("?")[0])[-1]
        if not request.get("stream") and endpoint != "streamGenerateContent":
            self._hold(number)
            self._send_json(200, answer.whole(endpoint), {})
            return
        self._send_head(200, {"content-type": "text/event-stream"})
        for event in answer.stream(endpoint):
            if event is None and number == self.server.broken_call:
                return
            if event is None:
                self._hold(number)
            else:
                name = f"event: {event['type']}\n" if endpoint == "messages" else ""
                self.wfile.write(f"{name}data: {json.dumps(event)}\n\n".encode())
        if endpoint in {"completions", "responses"}:
            self.wfile.write(b"data: [DONE]\n\n")

    def _hold(self, number: int) -> None:
        self.server.during_answer(self.server.calls[number - 1])
        while number == self.server.held_call and not self.server.release.wait(0.02):
            is_readable = select.select([self.connection], [], [], 0)[0]
            if is_readable:  # The client has sent its whole request, so this is its end.
                self.server.abandoned.set()

    def _send_head(self, status: int, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()

    def _send_json(self, status: int, body: Json, headers: dict[str, str]) -> None:
        self._send_head(status, {"content-type": "application/json", **headers})
        self.wfile.write(json.dumps(body).encode())


class _ModelAnswer:
    """The answer to one request, in each format. A stream yields None where it can be held."""

    def __init__(self, request: Json, turn: Turn, input_tokens: int, cached_tokens: int) -> None:
        self._request = request
        self._id = secrets.token_hex(6)
        self._input_tokens = input_tokens
        self._input_details = {"cached_tokens": cached_tokens, "cache_write_tokens": 0}
        names = ("max_tokens", "max_completion_tokens", "max_output_tokens")
        self._output_tokens: int = next(filter(None, map(request.get, names)), 20)
        self.tokens = self._input_tokens + self._output_tokens
        self._text, calls = turn
        self._words = re.findall(r"\s*\S+", self._text)
        self._calls = {
            f"call_{self._id}{index}": {"name": name, "arguments": json.dumps(args)}
            for index, (name, args) in enumerate(calls)
        }

    def whole(self, endpoint: str) -> Json:
        answers = {
            "completions": self.completion,
            "embeddings": self.embeddings,
            "generateContent": self.gemini_answer,
            "messages": self.anthropic_message,
            "responses": self.response,
        }
        return answers[endpoint]()

    def stream(self, endpoint: str) -> Iterator[Json | None]:
        streams = {
            "completions": self.chunks,
            "messages": self.anthropic_events,
            "responses": self.events,
            "streamGenerateContent": self.gemini_chunks,
        }
        return streams[endpoint]()

    def embeddings(self) -> Json:
        texts = self._request["input"]
        vectors = [[secrets.randbelow(100) / 100, 0.5] for _ in _as_list(texts)]
        data = [
            {"object": "embedding", "index": index, "embedding": vector}
            for index, vector in enumerate(vectors)
        ]
        usage = {"prompt_tokens": self.tokens, "total_tokens": self.tokens}
        return {"object": "list", "model": self._request["model"], "data": data, "usage": usage}

    def anthropic_message(self) -> Json:
        calls = [
            {"type": "tool_use", "id": call_id, "name": name, "input": json.loads(arguments)}
            for call_id, function in self._calls.items()
            for name, arguments in [function.values()]
        ]
        cached = self._input_details["cached_tokens"]
        return {
            "id": f"msg_{self._id}",
            "type": "message",
            "role": "assistant",
            "model": self._request["model"],
            "content": calls or [{"type": "text", "text": self._text}],
            "stop_reason": "tool_use" if calls else "end_turn",
            "usage": {
                "input_tokens": self._input_tokens - cached,
                "cache_read_input_tokens": cached,
                "output_tokens": self._output_tokens,
            },
        }

    def anthropic_events(self) -> Iterator[Json | None]:
        whole = self.anthropic_message()
        begun = {"content": [], "stop_reason": None, "usage": whole["usage"] | {"output_tokens": 1}}
        yield {"type": "message_start", "message": whole | begun}
        no_content: Json = {"input": {}} if self._calls else {"text": ""}
        for index, block in enumerate(whole["content"]):
            empty = block | no_content
            yield {"type": "content_block_start", "index": index, "content_block": empty}
            deltas = [{"type": "text_delta", "text": word} for word in self._words]
            if self._calls:
                deltas = [{"type": "input_json_delta", "partial_json": json.dumps(block["input"])}]
            for delta in deltas:
                yield {"type": "content_block_delta", "index": index, "delta": delta}
                yield None
            yield {"type": "content_block_stop", "index": index}
        end = {"stop_reason": whole["stop_reason"]}
        yield {
            "type": "message_delta",
            "delta": end,
            "usage": {"output_tokens": self._output_tokens},
        }
        yield {"type": "message_stop"}

    def gemini_answer(self, text: str | None = None) -> Json:
        calls: list[Json] = [
            {"functionCall": {"name": function["name"], "args": json.loads(function["arguments"])}}
            for function in self._calls.values()
        ]
        parts = calls or [{"text": self._text if text is None else text}]
        return {
            "candidates": [{"content": {"role": "model", "parts": parts}, "finishReason": "STOP"}],
            "usageMetadata": {
                "promptTokenCount": self._input_tokens,
                "cachedContentTokenCount": self._input_details["cached_tokens"],
                "candidatesTokenCount": self._output_tokens,
                "totalTokenCount": self.tokens,
            },
        }

    def gemini_chunks(self) -> Iterator[Json | None]:
        for word in self._words:
            yield {"candidates": [{"content": {"role": "model", "parts": [{"text": word}]}}]}
            yield None
        yield self.gemini_answer(text="")

    def completion(self) -> Json:
        calls = [
            {"index": index, "id": call_id, "type": "function", "function": function}
            for index, (call_id, function) in enumerate(self._calls.items())
        ]
        message = {"role": "assistant", "content": self._text or None, "tool_calls": calls or None}
        reason = "tool_calls" if calls else "stop"
        return {
            "id": f"chatcmpl-{self._id}",
            "object": "chat.completion",
            "created": 1,
            "model": self._request["model"],
            "choices": [{"index": 0, "message": message, "finish_reason": reason}],
            "usage": {
                "prompt_tokens": self._input_tokens,
                "prompt_tokens_details": self._input_details,
                "completion_tokens": self._output_tokens,
                "total_tokens": self.tokens,
            },
        }

    def chunks(self) -> Iterator[Json | None]:
        whole: Json = self.completion() | {"object": "chat.completion.chunk"}
        (choice,) = whole["choices"]

        def chunk(delta: Json, reason: str | None = None) -> Json:
            choices = [{"index": 0, "delta": delta, "finish_reason": reason}]
            return whole | {"choices": choices, "usage": None}

        yield chunk({"role": "assistant"})
        deltas = [{"content": word} for word in self._words]
        deltas += [{"tool_calls": [call]} for call in choice["message"]["tool_calls"] or ()]
        for delta in deltas:
            yield chunk(delta)
            yield None
        yield chunk({}, choice["finish_reason"])
        if self._request.get("stream_options", {}).get("include_usage"):
            yield whole | {"choices": []}

    def response(self) -> Json:
        calls = [_response_call(call_id, function) for call_id, function in self._calls.items()]
        message = {
            "type": "message",
            "id": f"msg_{self._id}",
            "role": "assistant",
            "content": [{"type": "output_text", "text": self._text, "annotations": []}],
        }
        return {
            "id": f"resp_{self._id}",
            "object": "response",
            "created_at": 1,
            "model": self._request["model"],
            "status": "incomplete" if self._text == "cut off" else "completed",
            "output": [item | {"status": "completed"} for item in calls or [message]],
            "parallel_tool_calls": True,
            "tool_choice": "auto",
            "tools": [],
            "usage": {
                "input_tokens": self._input_tokens,
                "input_tokens_details": self._input_details,
                "output_tokens": self._output_tokens,
                "output_tokens_details": {"reasoning_tokens": 0},
                "total_tokens": self.tokens,
            },
        }

    def events(self) -> Iterator[Json | None]:
        whole = self.response()
        begun: Json = whole | {"status": "in_progress", "output": [], "usage": None}
        yield {"type": "response.created", "response": begun}
        for index, item in enumerate(whole["output"]):
            place = {"output_index": index, "item_id": item["id"], "content_index": 0}
            added = item if self._calls else item | {"content": []}
            yield {"type": "response.output_item.added", "item": added, **place}
            for word in self._words:
                yield {"type": "response.output_text.delta", "delta": word, **place}
                yield None
            yield {"type": "response.output_item.done", "item": item, **place}
            yield None
        yield {"type": f"response.{whole['status']}", "response": whole}


def _response_call(call_id: str, function: Json) -> Json:
    call = {"id": f"fc_{call_id}", "call_id": call_id}
    if isinstance(text := json.loads(function["arguments"]), str):
        return {"type": "custom_tool_call", **call, "name": function["name"], "input": text}
    return {"type": "function_call", **call, **function}


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _messages_of(request: Json) -> list[Json]:
    """Returns the conversation of a request in any format, as OpenAI's messages."""
    messages: list[Json] = []
    for message in _as_list(request.get("messages") or request.get("contents") or request["input"]):
        if isinstance(message, str):
            messages.append({"role": "user", "content": message})
        elif results := list(_results_in(message.get("parts") or message.get("content"))):
            messages += [{"role": "tool", "content": result} for result in results]
        else:
            messages.append({"content": message.get("parts")} | message)
    return messages


def _results_in(parts: object) -> Iterator[Any]:
    """Yields the results of tools in a message for Anthropic or Gemini."""
    for part in _as_list(parts):
        match part:
            case {"type": "tool_result", "content": result}:
                yield result
            case {"functionResponse": {"response": response}}:
                yield str(response.get("result", response))


def _scripted_turn(request: Json) -> Turn:
    """Returns the model's text, or else its calls of tools."""
    prompt = ""
    results: list[str] = []
    for message in _messages_of(request):
        if message.get("role") == "user":
            prompt = _text_of(message["content"])
            results.clear()
        elif message.get("role") == "tool" or "output" in message:
            results.append(_text_of(message["output" if "output" in message else "content"]))
    if not prompt.startswith("script "):
        return prompt, []
    asked = 0
    for calls in json.loads(prompt.removeprefix("script ")):
        asked += len(calls)
        if asked > len(results):
            return "", calls
    return "Done: " + ", ".join(results), []


def _text_of(content: str | list[Json]) -> str:
    if isinstance(content, str):
        return content
    return "".join(part.get("text", f"<{part.get('type')}>") for part in content)
