"""Answers of servers that differ from the scripted provider's, sent through a real httpx client."""

from __future__ import annotations

import json
from typing import Any

import httpx
import pytest

import coordq
from coordq.integrations.any_agent import durable_models
from coordq.testing import FakeContext

agent = coordq.Agent("formats")
KEY = "sk-secret-of-the-test"
USAGE = {"prompt_tokens": 90, "completion_tokens": 10}
END = {"choices": [{"finish_reason": "stop"}], "usage": USAGE}
COMPACTION = {"type": "compaction", "input_tokens": 60, "output_tokens": 30}


@agent.task(max_attempts=1)
def ask(ctx: coordq.SyncContext, path: str, body: dict[str, Any], answer: str) -> list[Any]:
    transport = httpx.MockTransport(lambda _: httpx.Response(200, text=answer))
    with durable_models(), httpx.Client(transport=transport, headers={"api-key": KEY}) as http:
        response = http.post(f"http://model.test{path}", json=body)
    return [response.status_code, response.text]


def stream(*events: object) -> str:
    return "".join(f"data: {json.dumps(event)}\r\n\r\n" for event in events)


@pytest.mark.parametrize(
    ("path", "body", "answer"),
    [
        ("/openai/deployments/mine/chat/completions", {}, json.dumps(END)),
        ("/v1/responses", {"prompt": {"id": "stored"}}, json.dumps(END)),
        ("/v1/completions", None, stream({"choices": [{"finish_reason": "stop", "usage": USAGE}]})),
        (
            "/v1/chat/completions",
            None,
            stream({"choices": [{"delta": {"tool_calls": [{"function": None}]}}]}, END),
        ),
        (
            "/v1/messages",
            None,
            json.dumps({"usage": {"input_tokens": 10, "iterations": [COMPACTION]}}),
        ),
        (
            "/v1/models/gemini:streamGenerateContent",
            {},
            json.dumps([{}, {"usageMetadata": {"promptTokenCount": 5, "totalTokenCount": 100}}]),
        ),
    ],
    ids=["azure", "stored prompt", "usage in a choice", "no function", "compaction", "array"],
)
def test_an_answer_is_counted_and_passed_on_unchanged(path: str, body: Any, answer: str) -> None:
    """Each of these shapes comes from a real provider."""
    ctx = FakeContext()

    assert ask(ctx, path, {"model": "m"} if body is None else body, answer) == [200, answer]
    assert (ctx.spent, ctx.logs) == (100, [])


@pytest.mark.parametrize(
    ("answer", "status"),
    [
        (stream({"choices": [{"delta": {"content": "half"}, "finish_reason": ""}]}), 502),
        ('{"choices": [', 502),
        (json.dumps({"error": {"code": 401, "message": KEY}}), 401),
        (stream({"type": "error", "error": {"type": "overloaded_error"}}), 503),
    ],
    ids=["cut stream", "cut JSON", "error", "error in a stream"],
)
def test_an_error_after_http_200_is_not_stored_as_an_answer(answer: str, status: int) -> None:
    """Every replay would get it."""
    ctx = FakeContext()

    got_status, text = ask(ctx, "/v1/messages", {"model": "m"}, answer)

    assert (got_status, ctx.steps) == (status, [])
    assert KEY not in f"{text} {ctx.logs}"
