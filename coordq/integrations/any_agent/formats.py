"""Reads the requests and answers of OpenAI's, Anthropic's and Gemini's APIs.

The formats are told apart by the shape of the JSON, because many servers imitate them.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any, Final

from coordq.base.content_hash import digest
from coordq.base.json_fields import read_json
from coordq.integrations.agent_core import agent_steps
from coordq.work.handlers.replay.errors.final_errors import mark_final

Json = dict[str, Any]

_ENDPOINT: Final = re.compile(r"/(completions|responses|responses/compact|messages|embeddings)$")
_GOOGLE_ENDPOINT: Final = re.compile(
    r"/([^/]+):((stream)?(generateContent|rawPredict)|embedContent|batchEmbedContents)$",
    re.IGNORECASE,
)
"""Gemini and Vertex AI name the model in the path, and not in the body."""
_DEPLOYMENT: Final = re.compile(r"/deployments/([^/]+)/")
"""Azure names the model in the path too."""
_ANSWER_FORMATS: Final = ("response_format", "text", "output_config")
_TURNS: Final = ("messages", "input", "contents")
_REFERENCES: Final = ("previous_response_id", "conversation", "thread", "prompt", "cachedContent")
"""The fields that refer to parts of the conversation that the provider keeps."""
_CALL_IDS: Final = ("call_id", "tool_call_id", "tool_use_id")
_TOOL_DATA: Final = ("args", "input", "response")
"""The fields that hold a tool's arguments or result, in which an `id` is the application's data."""


@dataclass(frozen=True, slots=True)
class ModelUsage:
    """The tokens of one request, for the `cost` and `tokens` functions of `durable_models`.

    The counts are estimates if the server has reported none.
    """

    model: str
    """The model that the request has named."""
    input_tokens: int
    """All tokens of the request, including the cached ones."""
    output_tokens: int
    """All tokens of the answer, including those for reasoning."""
    cached_tokens: int = 0
    """The input tokens that the provider has read from its cache."""


class ProviderError(Exception):
    """A provider has answered with an error. The provider's SDK gets it as an HTTP response."""

    def __init__(self, status_code: int, text: str, headers: object = None) -> None:
        super().__init__(text)
        self.status_code = status_code
        # `ask_provider` reads Retry-After from here. A real response would be stored with the
        # error, including any credentials that the server has echoed.
        self.response = SimpleNamespace(headers=headers or {})

    def __str__(self) -> str:
        return f"HTTP {self.status_code}: {self.args[0]}"


@dataclass(frozen=True)
class ModelRequest:
    """A request to a model. `endpoint` is the end of its path, such as `completions`."""

    model: str
    endpoint: str
    body: Json

    @classmethod
    def parse(cls, request: Any) -> ModelRequest | None:
        """Reads an httpx request. Returns None if it is not a request to a model."""
        standard = _ENDPOINT.search(request.url.path)
        google = _GOOGLE_ENDPOINT.search(request.url.path)
        if request.method != "POST" or not (standard or google):
            return None
        with suppress(ValueError, RuntimeError):  # The body is not JSON, or it is an upload.
            match read_json(request.content):
                case dict(body) if google:
                    return cls(google[1], google[2], body)
                case {"model": str(model)} | {"prompt": {"id": str(model)}} as body if standard:
                    return cls(model, standard[1], body)
                case dict(body) if standard and (azure := _DEPLOYMENT.search(request.url.path)):
                    return cls(azure[1], standard[1], body)
        return None

    @property
    def is_embedding(self) -> bool:
        return "embed" in self.endpoint.lower()

    @property
    def turns(self) -> list[Any]:
        """The messages of the request, without the instructions that precede the first answer."""
        messages = next(filter(None, map(self.body.get, _TURNS)), self.body)
        messages = messages if isinstance(messages, list) else [messages]
        turns = []
        has_answer = False
        for message in messages:
            role = message.get("role") if isinstance(message, dict) else None
            has_answer |= role == "assistant"
            if has_answer or role not in {"system", "developer"}:
                turns.append(message)
        return turns or messages

    def digest(self) -> str:
        """Returns a hash of the whole request."""
        return digest(self.model, self.endpoint, self.body)

    def conversation_digest(self) -> str:
        """Returns a hash that stays the same if only the instructions, tools or model change."""
        if self.is_embedding:
            return self.digest()  # The vectors of two models are not interchangeable.
        references = [self.body.get(name) for name in _REFERENCES]
        # The SDK can only read an answer in the format that it has asked for.
        schemas = [self.body.get(name) for name in _ANSWER_FORMATS]
        answer_format = self.endpoint, bool(self.body.get("stream")), schemas
        return digest(answer_format, references, _with_numbered_calls(self.turns, {}))

    def estimate(self) -> int:
        """Estimates the tokens of the request and its answer."""
        max_tokens = agent_steps.max_tokens_in(self.body)
        return agent_steps.estimate_tokens(self.body, 1 if self.is_embedding else max_tokens)


def _with_numbered_calls(value: Any, numbers: dict[str, int]) -> Any:
    """Replaces the IDs of tool calls with numbers, since some frameworks choose them at random."""
    if isinstance(value, list):
        return [_with_numbered_calls(item, numbers) for item in value]
    if not isinstance(value, dict):
        return value
    is_call = "name" in value or "function" in value
    numbered: Json = {}
    for name, item in value.items():
        if name in _CALL_IDS or (is_call and name == "id"):
            numbered[name] = numbers.setdefault(str(item), len(numbers))
        else:
            numbered[name] = item if name in _TOOL_DATA else _with_numbered_calls(item, numbers)
    return numbered


class AnswerReader:
    """Collects the body of an answer, which is either JSON or a stream of server-sent events."""

    def __init__(self) -> None:
        self.content = bytearray()
        self.is_stream = False
        self.texts: list[str] = []
        self.tools: set[str] = set()
        """The names of the tools that the model calls."""
        self._read_until = 0
        self._is_complete = False
        self._is_cut_off = False
        self._characters = 0
        self._usage: Json = {}

    def feed(self, piece: bytes) -> str:
        """Adds bytes to the body, and returns the text of the events that are now complete."""
        self.content += piece
        return self._read_lines(self.content.rindex(b"\n")) if b"\n" in piece else ""

    def _read_lines(self, end: int) -> str:
        lines = self.content[self._read_until : end].split(b"\n")
        self._read_until = end
        texts = []
        for line in lines:
            if line.startswith(b"data:"):
                self.is_stream = True
                self._is_complete |= line[5:].strip() == b"[DONE]"
                texts.append(self._read(_parse(line[5:])))
        return "".join(texts)

    def finish(self) -> str:
        """Returns the rest of the text. Raises ProviderError if the answer is cut off."""
        if self.is_stream:
            text = self._read_lines(len(self.content))
        else:
            document = _parse(self.content)
            self._is_complete = document is not None
            text = "".join(map(self._read, document if isinstance(document, list) else [document]))
        if not self._is_complete:
            error = {"error": {"message": agent_steps.ENDED_EARLY}}
            raise ProviderError(HTTPStatus.BAD_GATEWAY.value, json.dumps(error))
        return text

    def check_tool_calls(self) -> None:
        """Raises ProviderError if a tool call may be cut off. A retry would end in the same way."""
        if self._is_cut_off and self.tools:
            error = {"error": {"message": agent_steps.CUT_OFF_CALL}}
            raise mark_final(ProviderError(HTTPStatus.BAD_REQUEST.value, json.dumps(error)))

    def _read(self, event: object) -> str:
        """Reads one event, or a whole answer, and returns its text."""
        _raise_if_error(event)
        self._is_complete |= _is_last(event)
        self._is_cut_off |= _finish_reason(event) in agent_steps.CUT_OFF_REASONS
        self._usage |= {name: value for name, value in _usage_in(event).items() if value}
        text = ""
        for part in _parts_of(event):
            self._characters += len(part.get("text") or "")
            match part:
                case {"text": str(words)} if not part.get("thought"):
                    text += words
                case (
                    {"function": {"name": str(name)}}
                    | {"functionCall": {"name": str(name)}}
                    | {"type": "tool_use" | "function_call", "name": str(name)}
                ) if name:
                    self.tools.add(name)
            if isinstance(function := part.get("function"), dict):
                self._characters += len(function.get("arguments") or "")
        self.texts.append(text)
        return text

    def reported_usage(self, model: str) -> ModelUsage | None:
        """Returns the usage that the server has reported, if any."""
        # Anthropic's totals leave out what it has used to compact the conversation.
        iterations = self._usage.get("iterations", ())
        usages = [self._usage, *(one for one in iterations if one.get("type") == "compaction")]

        def count(*names: str) -> int:
            return sum(int(part.get(name) or 0) for part in usages for name in names)

        # Anthropic counts cached tokens apart from its input tokens. The others include them.
        cached = count("cache_read_input_tokens")
        anthropic = count("input_tokens", "cache_creation_input_tokens") + cached
        input_tokens = count("prompt_tokens", "promptTokenCount") or anthropic
        usage = self._usage
        details = usage.get("prompt_tokens_details") or usage.get("input_tokens_details") or {}
        cached = details.get("cached_tokens") or cached or count("cachedContentTokenCount")
        # Prefer the total, because some providers count reasoning only there.
        parts = input_tokens + count("output_tokens", "completion_tokens", "candidatesTokenCount")
        total = max(parts, count("total_tokens", "totalTokenCount"))
        return ModelUsage(model, input_tokens, total - input_tokens, cached) if total else None

    def estimated_usage(self, request: ModelRequest) -> ModelUsage:
        """Estimates the usage from the lengths of the request and the answer."""
        input_tokens = agent_steps.estimate_tokens(request.body, max_tokens=1)
        output_tokens = self._characters // agent_steps.BYTES_PER_TOKEN
        return ModelUsage(request.model, input_tokens, output_tokens)


def _parse(text: bytes | bytearray) -> Any:
    try:
        return read_json(bytes(text))
    except ValueError:
        return None


def _raise_if_error(event: object) -> None:
    """Raises ProviderError for an error that a server reports after it has sent HTTP 200."""
    match event:
        case {"error": error} | {"response": {"error": error}} if error:
            pass
        case {"type": "error"}:
            error = event
        case _:
            return
    match error:
        case {"code": int(status)} if HTTPStatus.BAD_REQUEST <= status <= max(HTTPStatus):
            pass
        case {"type": "invalid_request_error"}:
            status = HTTPStatus.BAD_REQUEST.value
        case _:
            status = HTTPStatus.INTERNAL_SERVER_ERROR.value
    raise ProviderError(status, json.dumps({"error": error}))


def _is_last(event: object) -> bool:
    match event:
        case {"type": "message_stop" | "response.completed" | "response.incomplete"}:
            return True
        case {"choices": _} | {"candidates": _} | {"promptFeedback": _}:
            return bool(_finish_reason(event))
    return False


def _finish_reason(event: object) -> str:
    match event:
        case (
            {"choices": [{"finish_reason": reason}, *_]}
            | {"candidates": [{"finishReason": reason}, *_]}
            | {"promptFeedback": {"blockReason": reason}}
            | {"stop_reason": reason}
            | {"delta": {"stop_reason": reason}}
            | {"status": reason}
            | {"response": {"status": reason}}
        ) if reason:
            return str(reason)
    return ""


def _usage_in(event: object) -> Json:
    match event:
        case (
            {"usage": dict(usage)}
            | {"usageMetadata": dict(usage)}
            | {"message": {"usage": dict(usage)}}
            | {"response": {"usage": dict(usage)}}
            | {"choices": [{"usage": dict(usage)}, *_]}
        ):
            return usage
    return {}


def _parts_of(event: object) -> Iterator[Json]:
    """Yields the texts and tool calls of an event or a whole answer. A text is under `text`."""
    match event:
        # OpenAI's Chat Completions. Only the first of several alternative answers is read.
        case {"choices": [choice, *_]} if not choice.get("index"):
            message = choice.get("delta") or choice.get("message") or {}
            yield {"text": message.get("content") or choice.get("text")}
            yield from message.get("tool_calls") or ()
        # OpenAI's Responses.
        case {"type": "response.output_text.delta", "delta": text}:
            yield {"text": text}
        case {"output": list(items)}:
            for item in items:
                yield from item["content"] if item.get("type") == "message" else [item]
        # Single parts in the streams of Responses and of Anthropic.
        case (
            {"type": "response.output_item.added" | "response.output_item.done", "item": part}
            | {"type": "content_block_start", "content_block": part}
            | {"type": "content_block_delta", "delta": part}
        ):
            yield part
        # Anthropic's whole answers, and Gemini.
        case {"content": list(parts)} | {"candidates": [{"content": {"parts": parts}}, *_]}:
            yield from parts
