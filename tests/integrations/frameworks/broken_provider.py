"""A provider whose first answer is cut off or is an error, in the format of each API."""

from __future__ import annotations

import json
import struct
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

Json = dict[str, Any]
FOLDER = "/data/tmp/old"
TOKENS = 30
COOKIE = "cookie-of-the-gateway"


@dataclass(frozen=True)
class Answer:
    """A text, or else a call of the tool `delete`. A stream yields None where it may break off."""

    text: str = ""
    arguments: str = json.dumps({"folder": FOLDER})
    is_at_limit: bool = False
    reason: str | None = ""
    """Replaces the usual finish reason, unless it is empty."""
    has_usage: bool = True
    """Only Chat Completions can leave it out."""
    error: Json | None = None
    """The error at which a stream breaks off."""

    @property
    def _input(self) -> Json:
        return {"folder": "/data" if self.is_at_limit else FOLDER} if self.arguments else {}

    @property
    def _halves(self) -> list[str]:
        middle = len('{"folder": "/data')
        return [self.arguments[:middle], self.arguments[middle:]]

    def _reason(self, limit: str, text: str, call: str) -> str | None:
        if self.reason != "":
            return self.reason
        return limit if self.is_at_limit else text if self.text else call

    def chat(self) -> Json:
        function = {"name": "delete", "arguments": self.arguments}
        calls = [{"index": 0, "id": "c", "type": "function", "function": function}]
        message = {"content": self.text} if self.text else {"tool_calls": calls}
        reason = self._reason("length", "stop", "tool_calls")
        choice = {"index": 0, "message": {"role": "assistant", **message}, "finish_reason": reason}
        usage = {"prompt_tokens": 20, "completion_tokens": 10, "total_tokens": TOKENS}
        head = {"id": "a", "object": "chat.completion", "created": 1, "model": "m"}
        return {**head, "choices": [choice], "usage": usage if self.has_usage else None}

    def chat_stream(self) -> Iterator[Json | None]:
        whole: Json = self.chat() | {"object": "chat.completion.chunk"}
        (choice,) = whole["choices"]

        def chunk(delta: Json, reason: str | None = None) -> Json:
            choices = [{"index": 0, "delta": delta, "finish_reason": reason}]
            return whole | {"choices": choices, "usage": None}

        for call in choice["message"].get("tool_calls", ()):
            call["function"]["arguments"] = self._halves[0]
        yield chunk(choice["message"])
        yield None
        if not self.text:
            yield chunk({"tool_calls": [{"index": 0, "function": {"arguments": self._halves[1]}}]})
        yield chunk({}, choice["finish_reason"])
        yield whole | {"choices": []}

    def responses(self) -> Json:
        status = "incomplete" if self.is_at_limit else "completed"
        content = [{"type": "output_text", "text": self.text, "annotations": []}]
        message = {"type": "message", "role": "assistant", "content": content}
        call = {"type": "function_call", "call_id": "c", "name": "delete"}
        item = message if self.text else call | {"arguments": self.arguments}
        usage = {
            "input_tokens": 20,
            "output_tokens": 10,
            "total_tokens": TOKENS,
            "input_tokens_details": {"cached_tokens": 0, "cache_write_tokens": 0},
            "output_tokens_details": {"reasoning_tokens": 0},
        }
        return {
            "id": "a",
            "object": "response",
            "created_at": 1,
            "model": "m",
            "status": status,
            "parallel_tool_calls": True,
            "tool_choice": "auto",
            "tools": [],
            "usage": usage,
            "incomplete_details": {"reason": "max_output_tokens"} if self.is_at_limit else None,
            "output": [{**item, "id": "i", "status": status}],
        }

    def responses_stream(self) -> Iterator[Json | None]:
        whole = self.responses()
        (item,) = whole["output"]
        begun: Json = {
            "status": "in_progress",
            "output": [],
            "usage": None,
            "incomplete_details": None,
        }
        yield {"type": "response.created", "response": whole | begun}
        place = {"output_index": 0, "item_id": "i", "content_index": 0}
        empty: Json = {"content": []} if self.text else {"arguments": ""}
        yield {"type": "response.output_item.added", "item": item | empty, **place}
        kind = "output_text" if self.text else "function_call_arguments"
        for piece in [self.text] if self.text else self._halves:
            yield {"type": f"response.{kind}.delta", "delta": piece, **place}
            yield None
        yield {"type": "response.output_item.done", "item": item, **place}
        yield {"type": f"response.{whole['status']}", "response": whole}

    def anthropic(self) -> Json:
        call = {"type": "tool_use", "id": "c", "name": "delete", "input": self._input}
        return {
            "id": "a",
            "type": "message",
            "role": "assistant",
            "model": "m",
            "content": [{"type": "text", "text": self.text} if self.text else call],
            "stop_reason": self._reason("max_tokens", "end_turn", "tool_use"),
            "usage": {"input_tokens": 20, "output_tokens": 10},
        }

    def anthropic_stream(self) -> Iterator[Json | None]:
        whole = self.anthropic()
        yield {"type": "message_start", "message": whole | {"content": [], "stop_reason": None}}
        empty: Json = {"text": ""} if self.text else {"input": {}}
        block = whole["content"][0] | empty
        yield {"type": "content_block_start", "index": 0, "content_block": block}
        halves = [{"type": "input_json_delta", "partial_json": half} for half in self._halves]
        for delta in [{"type": "text_delta", "text": self.text}] if self.text else halves:
            yield {"type": "content_block_delta", "index": 0, "delta": delta}
            yield None
        yield {"type": "content_block_stop", "index": 0}
        end = {"stop_reason": whole["stop_reason"]}
        yield {"type": "message_delta", "delta": end, "usage": whole["usage"]}
        yield {"type": "message_stop"}

    def gemini(self) -> Json:
        call = {"functionCall": {"name": "delete", "args": self._input}}
        content = {"role": "model", "parts": [{"text": self.text} if self.text else call]}
        reason = self._reason("MAX_TOKENS", "STOP", "STOP")
        usage = {"promptTokenCount": 20, "candidatesTokenCount": 10, "totalTokenCount": TOKENS}
        candidate = {"content": content, "finishReason": reason}
        return {"candidates": [candidate], "usageMetadata": usage, "modelVersion": "m"}

    def gemini_stream(self) -> Iterator[Json | None]:
        """Gemini sends a call in one piece, and its usage with every piece."""
        whole = self.gemini()
        yield whole | {"candidates": [{"content": {"role": "model", "parts": [{"text": " "}]}}]}
        yield None
        yield whole

    def bedrock(self) -> Json:
        call = {"toolUse": {"toolUseId": "c", "name": "delete", "input": self._input}}
        message = {"role": "assistant", "content": [{"text": self.text} if self.text else call]}
        return {
            "output": {"message": message},
            "stopReason": self._reason("max_tokens", "end_turn", "tool_use"),
            "usage": {"inputTokens": 20, "outputTokens": 10, "totalTokens": TOKENS},
            "metrics": {"latencyMs": 1},
        }

    def bedrock_stream(self) -> Iterator[Json | None]:
        whole = self.bedrock()
        place = {"contentBlockIndex": 0}
        yield {"messageStart": {"role": "assistant"}}
        if not self.text:
            start = {"toolUse": {"toolUseId": "c", "name": "delete"}}
            yield {"contentBlockStart": {"start": start, **place}}
        halves = [{"toolUse": {"input": half}} for half in self._halves]
        for delta in [{"text": self.text}] if self.text else halves:
            yield {"contentBlockDelta": {"delta": delta, **place}}
            yield None
        yield {"contentBlockStop": place}
        yield {"messageStop": {"stopReason": whole["stopReason"]}}
        yield {"metadata": {"usage": whole["usage"], "metrics": whole["metrics"]}}


class BrokenProvider(ThreadingHTTPServer):
    """Sends its `answers` in order, and then "Done."."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.answers: list[Answer] = []
        self.requests: list[Json] = []
        self.breaks_first_stream = False
        self.refusals: list[tuple[int, dict[str, str], Json]] = []
        """The status, the headers and the error of each of the first answers."""
        self.error_status = 0
        """If set, each answer is an error that repeats the request's headers."""


class _Handler(BaseHTTPRequestHandler):
    server: BrokenProvider

    def log_message(self, *_: Any) -> None:
        pass

    def do_POST(self) -> None:
        server = self.server
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        server.requests.append(request)
        api = self.path.split("/")[1]
        is_stream = request.get("stream") or "stream" in self.path
        if server.refusals:
            self._refuse(*server.refusals.pop(0))
            return
        self.send_response(server.error_status or 200)
        is_json = server.error_status or not is_stream
        self.send_header("content-type", "application/json" if is_json else "text/event-stream")
        self.send_header("set-cookie", f"session={COOKIE}; Path=/")
        self.end_headers()
        if server.error_status:
            message = f"Rejected: {' '.join(self.headers.values())}"
            error = {"code": server.error_status, "message": message}
            self.wfile.write(json.dumps({"error": error, "message": message}).encode())
            return
        answer = server.answers.pop(0) if server.answers else Answer("Done.")
        if not is_stream:
            self.wfile.write(json.dumps(getattr(answer, api)()).encode())
            return
        for event in getattr(answer, f"{api}_stream")():
            if event is not None:
                self.wfile.write(aws_event(event) if api == "bedrock" else _server_sent(event))
            elif server.breaks_first_stream and len(server.requests) == 1:
                return
            elif answer.error:
                self.wfile.write(_server_sent({"type": "error", "error": answer.error}))
                return

    def _refuse(self, status: int, headers: dict[str, str], error: Json) -> None:
        self.send_response(status)
        for name, value in {"content-type": "application/json", **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(json.dumps({"error": error, **error}).encode())


def _server_sent(event: Json) -> bytes:
    name = f"event: {event['type']}\n" if "type" in event else ""
    return f"{name}data: {json.dumps(event)}\n\n".encode()


def aws_event(event: Json, category: str = "event") -> bytes:
    """Encodes an event as a message of AWS's binary event streams."""
    ((kind, content),) = event.items()
    headers = b""
    for name, value in {":message-type": category, f":{category}-type": kind}.items():
        headers += struct.pack(">B", len(name)) + name.encode()
        headers += struct.pack(">BH", 7, len(value)) + value.encode()
    body = headers + json.dumps(content).encode()
    message = struct.pack(">II", len(body) + 16, len(headers))
    message += struct.pack(">I", zlib.crc32(message)) + body
    return message + struct.pack(">I", zlib.crc32(message))
