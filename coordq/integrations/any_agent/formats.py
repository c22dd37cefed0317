"""Reads the requests and answers of the APIs of OpenAI, Anthropic, Google, AWS and Cohere.

The formats are told apart by the shape of the JSON, because many servers imitate them.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any, Final

from coordq.base.content_hash import digest
from coordq.base.json_fields import read_json
from coordq.base.number_validation import is_number
from coordq.errors import PayloadTooLarge
from coordq.integrations.agent_core import agent_steps, finish_reasons, provider_errors
from coordq.work.replay.effects.model_paths import ENDPOINT, FREE_PATH, MODEL_AND_ENDPOINT
from coordq.work.replay.errors.final_errors import mark_final
from coordq.work.values.blob_reference import VALUE_MAX

Json = dict[str, Any]

_WITHOUT_CONVERSATION: Final = re.compile(r"(?i)embed|rerank|^predict|^images|^audio")
_ADDED_AFTER_0_5: Final = re.compile(r"interactions|v[12]/|images|audio|predict|converse|invoke")
_ANY_MODEL_PATH: Final = re.compile(r"/models/[^/]+:\w+$")
_UPLOADED_MODEL: Final = re.compile(rb'name="model"\r\n\r\n([^\r]+)')
_DEPLOYMENT: Final = re.compile(r"/deployments/([^/]+)/")
"""Azure names the model in the path too."""
_ANSWER_FORMATS: Final = ("response_format", "text", "output_config")
_TURNS: Final = ("messages", "input", "contents")
_REFERENCES: Final = ("previous_response_id", "conversation", "thread", "prompt", "cachedContent")
"""The fields that refer to parts of the conversation that the provider keeps."""
_INTERACTION_REFERENCES: Final = ("previous_interaction_id", "continuation_token", "cached_content")
_CALL_IDS: Final = ("call_id", "tool_call_id", "tool_use_id")
_TOOL_DATA: Final = ("args", "input", "response")
"""The fields that hold a tool's arguments or result, in which an `id` is the application's data."""

_LAST_EVENT: Final = re.compile(
    r"message[_-](stop|end)|response\.incomplete|(response|interaction|image_\w+)\.completed"
    r"|(speech\.audio|transcript\.text)\.done"
)
_TOOL_CALLS: Final = frozenset(
    {"tool_use", "function_call", "custom_tool_call"}
    | {"shell_call", "local_shell_call", "apply_patch_call", "computer_call"}
)
_AWS_PRELUDE: Final = struct.Struct(">III")
"""A message of AWS's event streams starts with its length, that of its headers, and a checksum."""
_INPUT_TOKENS: Final = (
    ("prompt_tokens",),
    ("promptTokenCount", "toolUsePromptTokenCount"),
    ("total_input_tokens", "total_tool_use_tokens"),
    ("input_tokens", "cache_creation_input_tokens", "cache_read_input_tokens"),
    ("inputTokens", "cacheWriteInputTokens", "cacheReadInputTokens"),
    ("inputTokenCount",),
)
"""The fields that add up to all input tokens, for each format."""
_OUTPUT_TOKENS: Final = (
    ("completion_tokens",),
    ("candidatesTokenCount", "thoughtsTokenCount"),
    ("total_output_tokens", "total_thought_tokens"),
    ("output_tokens",),
    ("outputTokens",),
    ("outputTokenCount",),
)
_APART: Final = ("compaction", "advisor_message")
_TOKENS_MAX: Final = 10**12
_CACHED_TOKENS: Final = (
    *("cached_tokens", "cachedContentTokenCount", "total_cached_tokens"),
    *("cache_read_input_tokens", "cacheReadInputTokens"),
)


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


def _error(status: HTTPStatus, message: str) -> ProviderError:
    return ProviderError(status.value, json.dumps({"error": {"message": message}}))


def may_call_model(request: Any) -> bool:
    """Returns whether an httpx request to an unknown endpoint looks like a paid model call."""
    if request.method != "POST" or FREE_PATH.search(request.url.path):
        return False
    with suppress(ValueError, RuntimeError):  # The body is not JSON, or it is an upload.
        match read_json(request.content):
            case {"model": str()} | {"model_id": str()}:
                return True
    return bool(_ANY_MODEL_PATH.search(request.url.path))


def _body_of(request: Any) -> Any:
    """Returns the JSON of a request. For an upload, returns its model and a hash of the rest."""
    boundary = request.headers.get("content-type", "").partition("boundary=")[2]
    if not boundary or not isinstance(request.stream, Iterable):
        return read_json(request.content)
    # The boundary is random, and the name of a file often is.
    content = re.sub(rb'filename="[^"]*"', b"", request.read().replace(boundary.encode(), b""))
    body = {"upload": hashlib.sha256(content).hexdigest()}
    if model := _UPLOADED_MODEL.search(content):
        body["model"] = model[1].decode()
    return body


@dataclass(frozen=True)
class ModelRequest:
    """A request to a model. `endpoint` is the end of its path, such as `completions`."""

    model: str
    endpoint: str
    body: Json

    @classmethod
    def parse(cls, request: Any) -> ModelRequest | None:
        """Reads an httpx request. Returns None if it is not a request to a model."""
        path = request.url.path
        standard = ENDPOINT.search(path)
        named = MODEL_AND_ENDPOINT.search(path)
        if request.method != "POST" or not (standard or named) or FREE_PATH.search(path):
            return None
        with suppress(ValueError, RuntimeError):  # The body is not JSON, or it is a stream.
            match _body_of(request):
                case dict(body) if named:
                    model, endpoint = filter(None, named.groups())
                    return cls(model, endpoint, body)
                case (
                    {"model": str(model)}
                    | {"prompt": {"id": str(model)}}
                    | {"agent": str(model), "input": _}
                ) as body if standard:
                    return cls(model, standard[1], body)
                case dict(body) if standard and (azure := _DEPLOYMENT.search(path)):
                    return cls(azure[1], standard[1], body)
        return None

    @property
    def is_chat(self) -> bool:
        """Whether the request has a conversation, unlike one for embeddings, images or audio."""
        if self.endpoint.startswith("invoke"):  # Bedrock has this endpoint for all its models.
            return "messages" in self.body
        return not _WITHOUT_CONVERSATION.search(self.endpoint)

    @property
    def is_added_after_0_5(self) -> bool:
        """Whether release 0.5.0 sent such a request without a step."""
        return bool(_ADDED_AFTER_0_5.match(self.endpoint))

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
        if not self.is_chat:
            return self.digest()  # The vectors of two models are not interchangeable.
        names = _INTERACTION_REFERENCES if self.endpoint == "interactions" else _REFERENCES
        references = [self.body.get(name) for name in names]
        # The SDK can only read an answer in the format that it has asked for.
        schemas = [self.body.get(name) for name in _ANSWER_FORMATS]
        answer_format = self.endpoint, bool(self.body.get("stream")), schemas
        return digest(answer_format, references, _with_numbered_calls(self.turns, {}))

    def returns_file(self, headers: Any) -> bool:
        """Returns whether the answer with these headers has no structure to read, as with audio."""
        is_structured = re.search("json|event-?stream", headers.get("content-type", ""))
        return self.endpoint.startswith("audio") and not is_structured

    def estimate(self) -> int:
        """Estimates the tokens of the request and its answer."""
        max_tokens = agent_steps.max_tokens_in(self.body)
        return agent_steps.estimate_tokens(self.body, max_tokens if self.is_chat else 1)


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
    """Collects the body of an answer: JSON, server-sent events, or AWS's binary events.

    It skips what it cannot read, such as a null or an unknown event, and leaves that to the SDK.
    """

    def __init__(self) -> None:
        self.content = bytearray()
        self.is_stream = False
        self.is_file = False
        """Whether the answer has no structure to read, as with audio. Set it before `feed`."""
        self.texts: list[str] = []
        self.tools: set[str] = set()
        """The names of the tools that the model calls."""
        self._read_until = 0
        self._is_complete = False
        self._reasons: set[str] = set()
        self._characters = 0
        self._arguments: list[str] = []
        """The pieces of the arguments of the last tool call in Chat Completions."""
        self._usage: Json = {}

    def feed(self, piece: bytes) -> str:
        """Adds bytes to the body, and returns the text of the events that are now complete."""
        if len(self.content) + len(piece) > VALUE_MAX:
            message = f"The model's answer has more than the {VALUE_MAX:,} bytes allowed."
            raise mark_final(PayloadTooLarge(f"{message} Check the server, or limit its tokens."))
        self.content += piece
        if self.is_file:
            return ""
        if self.content.startswith(b"\0"):  # That is the first byte of a length.
            return "".join(map(self._read, self._aws_events()))
        return self._read_lines(self.content.rindex(b"\n")) if b"\n" in piece else ""

    def _read_lines(self, end: int) -> str:
        lines = self.content[self._read_until : end].split(b"\n")
        self._read_until = end
        texts = []
        for line in lines:
            if line.startswith(b"data:"):
                self.is_stream = True
                if line[5:].strip() == b"[DONE]":  # A gateway may add it to half a tool call.
                    arguments = "".join(self._arguments).encode(errors="replace")
                    self._is_complete |= not arguments or _parse(arguments) is not None
                texts.append(self._read(_parse(line[5:])))
        return "".join(texts)

    def _aws_events(self) -> Iterator[object]:
        self.is_stream = True
        while (start := self._read_until + _AWS_PRELUDE.size) <= len(self.content):
            size, headers_size, _ = _AWS_PRELUDE.unpack_from(self.content, self._read_until)
            if not start < self._read_until + size <= len(self.content):
                return
            self._read_until += size
            headers = self.content[start : start + headers_size].decode("latin-1")
            event = _parse(self.content[start + headers_size : self._read_until - 4])
            if ":exception-type" in headers or ":error-code" in headers:
                kinds = re.findall(r"[A-Za-z]+Exception", headers)
                event = {"error": {"type": kinds, "body": event}}
            match event:
                case {"bytes": str(encoded)}:  # `invoke` wraps the events of the model's own API.
                    event = _parse(base64.b64decode(encoded))
            yield event

    def finish(self) -> str:
        """Returns the rest of the text. Raises ProviderError if the body is incomplete."""
        if self.is_file:
            return ""
        if self.is_stream:
            text = self._read_lines(len(self.content))
        else:
            document = _parse(self.content)
            self._is_complete = document is not None
            text = "".join(map(self._read, document if isinstance(document, list) else [document]))
        if not self._is_complete:
            raise _error(HTTPStatus.BAD_GATEWAY, finish_reasons.ENDED_EARLY)
        return text

    def check_ending(self) -> None:
        """Raises ProviderError if the answer has not ended normally."""
        for reason in sorted(self._reasons):
            finish_reasons.check_ending(
                reason,
                has_text=any(self.texts),
                has_calls=bool(self.tools),
                broken=partial(_error, HTTPStatus.BAD_GATEWAY),
                cut_off=partial(_error, HTTPStatus.BAD_REQUEST),
            )

    def _read(self, event: object) -> str:
        """Reads one event, or a whole answer, and returns its text."""
        _raise_if_error(event)
        self._is_complete |= _is_last(event)
        if reason := _finish_reason(event):
            self._reasons.add(reason)
        self._usage |= {name: value for name, value in _usage_in(event).items() if value}
        text = ""
        for part in _parts_of(event):
            match part:
                case {"text": str(words)}:
                    self._characters += len(words)
                    text += "" if part.get("thought") else words
                case (
                    {"function": {"name": str(name)}}
                    | {"custom": {"name": str(name)}}
                    | {"functionCall": {"name": str(name)}}
                    | {"toolUse": {"name": str(name)}}
                ) if name:
                    self.tools.add(name)
                    self._arguments.clear()
                case {"type": str(kind)} if kind in _TOOL_CALLS:
                    self.tools.add(str(part.get("name") or kind))
            match part:
                case {"function": {"arguments": str(arguments)}}:
                    self._characters += len(arguments)
                    self._arguments.append(arguments)
        self.texts.append(text)
        return text

    def reported_usage(self, model: str) -> ModelUsage | None:
        """Returns the usage that the server has reported, if any."""
        usage = self._usage
        # Anthropic's totals leave out its advisor, and its compaction of the conversation.
        apart = [one for one in _objects(usage.get("iterations")) if one.get("type") in _APART]
        details = [
            usage.get(f"{name}_tokens_details") for name in ("prompt", "input", "completion")
        ]
        counts = _counts_in([usage, usage.get("tokens") or usage.get("billed_units"), *apart])
        detailed = _counts_in(details)
        input_tokens, output_tokens = (
            max(sum(map(counts.__getitem__, names)) for names in table)
            for table in (_INPUT_TOKENS, _OUTPUT_TOKENS)
        )
        cached = detailed["cached_tokens"] or max(counts[name] for name in _CACHED_TOKENS)
        if cached > input_tokens:  # Grok on Azure leaves them out of its input tokens.
            input_tokens += cached
        total = max(counts["total_tokens"], counts["totalTokenCount"], counts["totalTokens"])
        rest = max(total - input_tokens - output_tokens, 0)
        # Some servers for Chat Completions count reasoning only in the total. In the other formats
        # the output is complete, so the rest is a kind of input.
        reasoning = detailed["reasoning_tokens"] or rest
        more_output = min(rest, reasoning) if "prompt_tokens" in usage else 0
        input_tokens += rest - more_output
        output_tokens += more_output
        has_counts = input_tokens or output_tokens
        return ModelUsage(model, input_tokens, output_tokens, cached) if has_counts else None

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


def _objects(value: object) -> list[Json]:
    """Returns the JSON objects in a list, or the value itself if it is one."""
    items = value if isinstance(value, list) else [value]
    return [item for item in items if isinstance(item, dict)]


def _counts_in(usages: list[Any]) -> defaultdict[str, int]:
    """Adds up the plausible numbers in these JSON objects by name."""
    counts: defaultdict[str, int] = defaultdict(int)
    for usage in _objects(usages):
        for name, value in usage.items():
            if is_number(value, 0, _TOKENS_MAX):
                counts[name] += int(value)
    return counts


def _raise_if_error(event: object) -> None:
    """Raises ProviderError for an error that a server reports after it has sent HTTP 200."""
    match event:
        case {"error": error} if error:
            pass
        case {"response": {"error": error}} | {"choices": [{"error": error}, *_]} if error:
            pass
        case {"type": "error"}:
            error = event
        case _:
            return
    text = json.dumps({"error": error})
    status = provider_errors.status_in(text) or HTTPStatus.INTERNAL_SERVER_ERROR.value
    raise ProviderError(status, text)


def _is_last(event: object) -> bool:
    match event:
        case {"type": str(kind)} | {"event_type": str(kind)} if _LAST_EVENT.fullmatch(kind):
            return True
        case {"choices": [], "usage": dict()} | {"amazon-bedrock-invocationMetrics": _}:
            return True
        case {"choices": _} | {"candidates": _} | {"promptFeedback": _} | {"stopReason": _}:
            return bool(_finish_reason(event))
    return False


def _finish_reason(event: object) -> str:
    match event:
        case {"response": dict(whole)} | {"interaction": dict(whole)}:
            return _finish_reason(whole)
        case {"promptFeedback": {"blockReason": str()}}:
            return "content_filter"
        case {"incomplete_details": {"reason": str(reason)}}:
            return reason
        case {"status": "incomplete"}:
            return "max_tokens"
        case (
            {"choices": [{"finish_reason": str(reason)}, *_]}
            | {"candidates": [{"finishReason": str(reason)}, *_]}
            | {"stop_reason": str(reason)}
            | {"stopReason": str(reason)}
            | {"finish_reason": str(reason)}
            | {"delta": {"stop_reason": str(reason)} | {"finish_reason": str(reason)}}
            | {"status": str(reason), "id": _}
        ):
            return reason
    return ""


def _usage_in(event: object) -> Json:
    match event:
        case (
            {"usage": dict(usage)}
            | {"usageMetadata": dict(usage)}
            | {"message": {"usage": dict(usage)}}
            | {"response": {"usage": dict(usage)}}
            | {"interaction": {"usage": dict(usage)}}
            | {"delta": {"usage": dict(usage)}}
            | {"choices": [{"usage": dict(usage)}, *_]}
            | {"amazon-bedrock-invocationMetrics": dict(usage)}
            | {"meta": {"billed_units": dict(usage)}}
        ):
            return usage
    return {}


def _parts_of(event: object) -> Iterator[Json]:
    """Yields the texts and tool calls of an event or a whole answer. A text is under `text`."""
    match event:
        # OpenAI's Chat Completions. Only the first of several alternative answers is read.
        case {"choices": [dict(choice), *_]} if not choice.get("index"):
            yield {"text": choice.get("text")}
            yield from _parts_of_message(choice.get("delta") or choice.get("message"))
        # OpenAI's Responses, and Gemini's Interactions.
        case {"type": "response.output_text.delta", "delta": text}:
            yield {"text": text}
        case {"output": list(items)} | {"steps": list(items)} | {"step": items}:
            for item in _objects(items):
                is_message = item.get("type") in ("message", "model_output")
                yield from _parts_of_message(item) if is_message else [item]
        # Cohere, and the whole answers of Bedrock's Converse.
        case (
            {"message": message}
            | {"delta": {"message": message}}
            | {"output": {"message": message}}
        ):
            yield from _parts_of_message(message)
        # Single parts in the streams of Responses, Anthropic, Interactions and Converse.
        case (
            {"type": "response.output_item.added" | "response.output_item.done", "item": part}
            | {"type": "content_block_start", "content_block": part}
            | {"type": "content_block_delta", "delta": part}
            | {"event_type": "step.delta", "delta": part}
            | {"contentBlockIndex": _, "start": part}
            | {"contentBlockIndex": _, "delta": part}
        ):
            yield from _objects(part)
        # Anthropic's whole answers, and Gemini's generateContent.
        case {"content": parts} | {"candidates": [{"content": {"parts": parts}}, *_]}:
            yield from _objects(parts)


def _parts_of_message(message: object) -> Iterator[Json]:
    if isinstance(message, dict):
        content = message.get("content")
        yield from [{"text": content}] if isinstance(content, str) else _objects(content)
        yield from _objects(message.get("tool_calls"))
        yield {"function": message.get("function_call")}
