"""The APIs beside the usual chats, and requests that wait or that the block does not know."""

from __future__ import annotations

import base64
import json
import os
from collections.abc import Callable
from itertools import chain
from typing import Any

import httpx
import pytest

import coordq
from coordq.errors import TaskFailed
from coordq.integrations.any_agent import ModelUsage, durable_models
from coordq.integrations.any_agent.formats import AnswerReader, ModelRequest
from tests.integrations.any_agent.support import Tasks, replay, shown_text
from tests.integrations.frameworks.broken_provider import Answer, aws_event

pytestmark = pytest.mark.integration

Json = dict[str, Any]
CHAT = {"model": "m", "messages": [{"role": "user", "content": "Hello"}]}
BEDROCK = "/model/arn%3Aaws%3Abedrock%3Aprofile%2Fclaude"
COHERE_USAGE = {"tokens": {"input_tokens": 20, "output_tokens": 10}}
INTERACTION = {
    "id": "i",
    "status": "completed",
    "usage": {
        "total_input_tokens": 20,
        "total_output_tokens": 4,
        "total_thought_tokens": 6,
        "total_tokens": 30,
    },
}


def server_sent(*events: Json) -> bytes:
    return "".join(f"data: {json.dumps(event)}\n\n" for event in events).encode()


def converse_stream(answer: Answer) -> bytes:
    return b"".join(aws_event(event) for event in answer.bedrock_stream() if event)


def invoke_stream(answer: Answer) -> bytes:
    events = [json.dumps(event).encode() for event in answer.anthropic_stream() if event]
    return b"".join(aws_event({"chunk": {"bytes": base64.b64encode(e).decode()}}) for e in events)


class Server:
    """Sends its answers in order, and then repeats the last one. Bytes come in small pieces."""

    def __init__(self, *answers: Json | bytes | Callable[[httpx.Request], httpx.Response]) -> None:
        self.answers = list(answers)
        self.requests = 0

    def client(self) -> httpx.Client:
        return httpx.Client(transport=httpx.MockTransport(self._answer), base_url="http://m.test")

    def _answer(self, request: httpx.Request) -> httpx.Response:
        self.requests += 1
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if isinstance(answer, bytes):
            pieces = (answer[start : start + 50] for start in range(0, len(answer), 50))
            return httpx.Response(200, content=pieces)
        return answer(request) if callable(answer) else httpx.Response(200, json=answer)


def post_and_replay(tasks: Tasks, server: Server, path: str, **request: Any) -> Any:
    """Starts a task that returns the size of the answer."""

    def run() -> int:
        with durable_models(emit=True), server.client() as http:
            content = http.post(path, **request).raise_for_status().content
        replay()
        return len(content)

    return tasks.start(run)


@pytest.mark.parametrize(
    ("path", "broken", "whole"),
    [
        (
            f"{BEDROCK}/converse",
            Answer("Ha", reason="malformed_model_output").bedrock(),
            Answer("Hi").bedrock(),
        ),
        (
            f"{BEDROCK}/converse-stream",
            converse_stream(Answer("Ha"))[:250],
            converse_stream(Answer("Hi")),
        ),
        (f"{BEDROCK}/invoke", b"{", Answer("Hi").anthropic()),
        (
            f"{BEDROCK}/invoke-with-response-stream",
            aws_event({"modelStreamErrorException": {"message": "Lost."}}, "exception"),
            invoke_stream(Answer("Hi")),
        ),
        (
            "/v2/chat",
            {"finish_reason": "TIMEOUT"},
            {
                "finish_reason": "COMPLETE",
                "message": {"content": [{"type": "text", "text": "Hi"}]},
                "usage": COHERE_USAGE,
            },
        ),
        (
            "/v2/chat",
            server_sent({"type": "message-start"}),
            server_sent(
                {"type": "content-delta", "delta": {"message": {"content": {"text": "Hi"}}}},
                {"type": "message-end", "delta": {"usage": COHERE_USAGE}},
            ),
        ),
    ],
    ids=["converse", "converse stream", "invoke", "invoke stream", "cohere", "cohere stream"],
)
def test_chats_of_bedrock_and_cohere_are_checked_stored_counted_and_emitted(
    tasks: Tasks, path: str, broken: Any, whole: Any
) -> None:
    server = Server(broken, whole)

    handle = post_and_replay(tasks, server, path, json=CHAT)
    handle.result(60)

    assert (server.requests, shown_text(handle)) == (2, "Hi")
    assert tasks.spent(handle) >= 30


@pytest.mark.parametrize("stream", [False, True])
def test_geminis_interactions_are_steps(tasks: Tasks, *, stream: bool) -> None:
    genai = pytest.importorskip("google.genai")
    text = {"type": "text", "text": "Hi"}
    events = server_sent(
        {"event_type": "step.start", "index": 0, "step": {"type": "model_output"}},
        {"event_type": "step.delta", "index": 0, "delta": text},
        {"event_type": "interaction.completed", "interaction": INTERACTION},
    )
    whole = INTERACTION | {"steps": [{"type": "model_output", "content": [text]}]}
    headers = {"content-type": "text/event-stream"}
    server = Server(
        (lambda _: httpx.Response(200, content=events, headers=headers)) if stream else whole
    )

    def run() -> None:
        options = {"httpx_client": server.client(), "base_url": "http://m.test"}
        google = genai.Client(api_key="none", http_options=options)
        with durable_models(emit=True):
            answer = google.interactions.create(model="m", input="Hello", stream=stream)
            assert len(list(answer)) == 3 if stream else answer.output_text == "Hi"
        replay()

    handle = tasks.start(run)
    handle.result(60)

    assert (server.requests, tasks.spent(handle), shown_text(handle)) == (1, 30, "Hi")


def test_googles_sdk_adds_no_attempts_to_an_interaction(tasks: Tasks) -> None:
    """It ignores the header that tells other SDKs not to retry."""
    genai = pytest.importorskip("google.genai")
    server = Server(lambda _: httpx.Response(500))
    options = {"httpx_client": server.client(), "retry_options": {"initial_delay": 0.001}}

    def run() -> None:
        google = genai.Client(api_key="none", http_options=options | {"base_url": "http://m.test"})
        with durable_models():
            google.interactions.create(model="m", input="Hello")

    with pytest.raises(TaskFailed, match="500"):
        tasks.start(run).result(60)

    assert server.requests == 3


def test_the_same_input_after_another_interaction_is_another_conversation() -> None:
    bodies = [{"input": "Go on.", "previous_interaction_id": name} for name in "ab"]

    first, second = (ModelRequest("m", "interactions", body) for body in bodies)

    assert first.conversation_digest() != second.conversation_digest()


@pytest.mark.parametrize(
    ("path", "request_", "answer"),
    [
        ("/v1/projects/p/publishers/google/models/e:predict", {"json": {}}, b'{"predictions": []}'),
        ("/v2/embed", {"json": {"model": "m"}}, b'{"embeddings": {}}'),
        ("/v1/images/generations", {"json": {"model": "m"}}, b'{"data": []}'),
        ("/v1/audio/speech", {"json": {"model": "m"}}, b"\0\xff\ndata: \xfe"),
        ("/v1/audio/transcriptions", {"data": {"model": "m"}, "files": {"file": b"a"}}, b"Hi"),
    ],
    ids=["vertex", "cohere", "image", "speech", "upload"],
)
def test_embeddings_images_and_audio_are_paid_once(
    tasks: Tasks, path: str, request_: Json, answer: bytes
) -> None:
    server = Server(answer)

    assert post_and_replay(tasks, server, path, **request_).result(60) == len(answer)
    assert server.requests == 1


def test_an_image_that_is_too_large_to_store_fails_no_task(tasks: Tasks) -> None:
    """There is no blob store."""
    server = Server({"data": [{"b64_json": base64.b64encode(os.urandom(1_200_000)).decode()}]})

    handle = post_and_replay(tasks, server, "/v1/images/generations", json={"model": "m"})

    assert (handle.result(60) > 1_600_000, server.requests) == (True, 2)
    assert "a replay pays again. Set COORDQ_BLOB_URL" in tasks.log(handle)


def test_an_unknown_model_call_is_named_unless_it_is_free_or_in_a_step(tasks: Tasks) -> None:
    server = Server(Answer("Hi").chat())

    def run() -> None:
        with durable_models(), server.client() as http:
            for path in [
                "/v1/chat/completions",
                "/api/chat",
                "/api/chat",
                "/messages/count_tokens",
            ]:
                http.post(path, json=CHAT)
            http.post("/publishers/anthropic/models/count-tokens:rawPredict", json=CHAT)
            http.post("/orders", json={"item": 7})
            coordq.current_context().step("film", lambda: http.post("/videos", json=CHAT).text)

    handle = tasks.start(run)
    handle.result(60)

    (warning,) = tasks.log(handle).splitlines()
    assert "POST /api/chat is not stored" in warning
    assert tasks.spent(handle) == 30


@pytest.mark.parametrize("is_key_valid", [True, False])
def test_a_request_that_has_waited_is_signed_again(tasks: Tasks, *, is_key_valid: bool) -> None:
    """The first token expires during the wait. A wrong key still ends the task."""
    tokens = iter(["old", "new" if is_key_valid else "wrong"])

    def check(request: httpx.Request) -> httpx.Response:
        is_valid = request.headers["authorization"] == "new"
        return httpx.Response(200 if is_valid else 401, json=Answer("Hi").chat())

    server = Server(lambda _: httpx.Response(429, headers={"retry-after": "1.1"}), check)

    def run() -> None:
        headers = {"authorization": next(tokens)}
        with durable_models(), server.client() as http:
            http.post("/v1/chat/completions", json=CHAT, headers=headers).raise_for_status()

    handle = tasks.start(run, max_attempts=1)
    if is_key_valid:
        handle.result(60)
    else:
        with pytest.raises(TaskFailed, match="401"):
            handle.result(60)

    assert server.requests == 3


def read(answer: Json | bytes) -> AnswerReader:
    reader = AnswerReader()
    reader.feed(answer if isinstance(answer, bytes) else json.dumps(answer).encode())
    reader.finish()
    return reader


@pytest.mark.parametrize(
    "answer",
    [
        {"status": "incomplete", "output": [{"type": "custom_tool_call", "name": "sql"}]},
        {"status": "incomplete", "output": [{"type": "shell_call"}]},
        {"status": "incomplete", "steps": [{"type": "function_call", "name": "delete"}]},
        {"choices": [{"finish_reason": "length", "message": {"function_call": {"name": "a"}}}]},
        {"finish_reason": "MAX_TOKENS", "message": {"tool_calls": [{"function": {"name": "a"}}]}},
        Answer(is_at_limit=True).bedrock(),
        converse_stream(Answer(is_at_limit=True)),
        invoke_stream(Answer(is_at_limit=True)),
    ],
    ids=lambda _: "",
)
def test_each_kind_of_tool_call_is_checked(answer: Json | bytes) -> None:
    with pytest.raises(Exception, match="cut off in a tool call"):
        read(answer).check_ending()


def with_one_null(value: Any) -> Any:
    """Yields a copy of a JSON value for each of its parts, in which that part is null."""
    yield None
    places = value.items() if isinstance(value, dict) else ()
    for place, item in enumerate(value) if isinstance(value, list) else places:
        for changed in with_one_null(item):
            copy = value.copy()
            copy[place] = changed
            yield copy


@pytest.mark.parametrize("api", ["chat", "responses", "anthropic", "gemini", "bedrock"])
def test_a_null_or_an_unknown_event_is_left_to_the_sdk(api: str) -> None:
    for answer in Answer(), Answer("Hi"):
        events = [getattr(answer, api)(), *getattr(answer, f"{api}_stream")(), {"type": "new"}]
        for event in chain.from_iterable(map(with_one_null, events)):
            content = server_sent(event, {"choices": [], "usage": {}})
            reader = read(content)
            reader.check_ending()
            reader.reported_usage("m")
            assert reader.content == content


def test_an_end_marker_does_not_complete_half_a_tool_call() -> None:
    def stream(*pieces: str) -> bytes:
        functions = [{"name": "delete"}, *({"arguments": piece} for piece in pieces)]
        deltas = [{"tool_calls": [{"function": function}]} for function in functions]
        return server_sent(*({"choices": [{"delta": one}]} for one in deltas)) + b"data: [DONE]\n\n"

    assert read(stream('{"path": "/data', '/tmp"}')).tools == {"delete"}
    with pytest.raises(Exception, match="ended before it was complete"):
        read(stream('{"path": "/data'))


@pytest.mark.parametrize(
    ("usage", "counts"),
    [
        ({"promptTokenCount": 5, "candidatesTokenCount": 2, "totalTokenCount": 100}, (98, 2, 0)),
        ({"prompt_tokens": 5, "completion_tokens": 2, "total_tokens": 100}, (5, 95, 0)),
        ({"prompt_tokens": 5, "prompt_tokens_details": {"cached_tokens": 60}}, (65, 0, 60)),
        ({"inputTokens": 5, "cacheReadInputTokens": 60, "outputTokens": 2}, (65, 2, 60)),
        (
            {"input_tokens": 5, "iterations": [{"type": "advisor_message", "output_tokens": 9}]},
            (5, 9, 0),
        ),
    ],
    ids=["unknown input", "reasoning", "cached apart", "bedrock", "advisor"],
)
def test_each_token_is_counted_as_its_kind(usage: Json, counts: tuple[int, int, int]) -> None:
    assert read({"usage": usage}).reported_usage("m") == ModelUsage("m", *counts)


def test_content_in_a_list_is_text_without_the_reasoning() -> None:
    """Mistral's reasoning models answer like this."""
    content = [{"type": "thinking", "thinking": [{"text": "Hm"}]}, {"type": "text", "text": "Hi"}]

    assert read({"choices": [{"message": {"content": content}}]}).texts == ["Hi"]


def test_a_chat_has_the_key_that_release_0_5_gave_it() -> None:
    request = ModelRequest("m", "completions", CHAT)

    assert request.conversation_digest()[:16] == "56e2fa979c64a3b9"
