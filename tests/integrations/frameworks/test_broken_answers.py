"""Answers that are cut off, and errors that hold credentials, for each integration and each API."""

from __future__ import annotations

from collections.abc import Iterator
from threading import Thread
from typing import Any

import pytest

from coordq import Client
from coordq.errors import TaskFailed
from coordq.integrations.agent_core.provider_errors import FREE_WAITS_MAX
from coordq.testing import InProcessWorker
from tests.fixtures.commands import Shell
from tests.integrations.frameworks import tidy
from tests.integrations.frameworks.broken_provider import (
    COOKIE,
    FOLDER,
    TOKENS,
    Answer,
    BrokenProvider,
)
from tests.waiting import wait_until

for package in ("agents", "langchain_anthropic", "langchain_google_genai", "pydantic_ai"):
    pytest.importorskip(package)

pytestmark = pytest.mark.integration
each_combination = pytest.mark.parametrize(("integration", "api"), tidy.COMBINATIONS)
each_integration = pytest.mark.parametrize(
    "integration", ["block", "langchain", "pydantic_ai", "openai_agents"]
)
streamed_or_not = pytest.mark.parametrize("stream", [True, False], ids=["streamed", "whole"])


@pytest.fixture
def server(client: Client, monkeypatch: pytest.MonkeyPatch) -> Iterator[BrokenProvider]:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    tidy.deleted.clear()
    with BrokenProvider() as provider, InProcessWorker(client, tidy.agent):
        Thread(target=provider.serve_forever, args=(0.01,), daemon=True).start()
        yield provider
        provider.shutdown()


def start(
    client: Client,
    server: BrokenProvider,
    integration: str,
    api: str,
    stream: bool,  # noqa: FBT001 - a parameter of the tests
    **options: Any,
) -> Any:
    args = {"integration": integration, "api": api, "url": server.url, "stream": stream}
    return client.tasks.enqueue("tidy", args, **options)


@each_combination
def test_a_stream_that_ends_in_a_tool_call_is_retried(
    client: Client, server: BrokenProvider, integration: str, api: str
) -> None:
    server.answers = [Answer(), Answer()]
    server.breaks_first_stream = True

    start(client, server, integration, api, stream=True).result(60)

    assert tidy.deleted == [FOLDER]
    assert server.requests[1] == server.requests[0]


@each_combination
def test_a_stream_that_ends_in_a_text_is_retried(
    client: Client, server: BrokenProvider, integration: str, api: str
) -> None:
    server.answers = [Answer("Half"), Answer("Whole")]
    server.breaks_first_stream = True

    assert start(client, server, integration, api, stream=True).result(60) == "Whole"


@each_combination
@streamed_or_not
@pytest.mark.parametrize("arguments", ['{"folder": "/data', ""], ids=["half", "none"])
def test_a_call_that_max_tokens_has_cut_off_is_paid_once_and_runs_no_tool(
    client: Client,
    server: BrokenProvider,
    integration: str,
    api: str,
    *,
    stream: bool,
    arguments: str,
) -> None:
    """Without arguments, the tool would use its defaults."""
    server.answers = [Answer(arguments=arguments, is_at_limit=True)]

    handle = start(client, server, integration, api, stream)
    with pytest.raises(TaskFailed, match=r"cut off in a tool call|response\.incomplete"):
        handle.result(60)

    assert (tidy.deleted, len(server.requests)) == ([], 1)
    assert sum(step.cost for step in client.tasks.steps(handle.id)) >= TOKENS


@each_integration
def test_a_retry_of_the_task_asks_again_for_a_call_that_was_cut_off(
    client: Client, server: BrokenProvider, shell: Shell, integration: str
) -> None:
    server.answers = [Answer(arguments="", is_at_limit=True), Answer()]
    handle = start(client, server, integration, "chat", stream=False)
    with pytest.raises(TaskFailed):
        handle.result(60)

    assert shell("retry", handle.id).exit_code == 0

    assert (handle.result(60), tidy.deleted) == ("Done.", [FOLDER])


@pytest.mark.parametrize(
    ("integration", "api"),
    [one for one in tidy.COMBINATIONS if one != ("openai_agents", "responses")],
)
@streamed_or_not
def test_a_text_that_max_tokens_has_cut_off_is_an_answer(
    client: Client, server: BrokenProvider, integration: str, api: str, *, stream: bool
) -> None:
    """The OpenAI Agents SDK itself raises for an incomplete answer of the Responses API."""
    server.answers = [Answer("Half", is_at_limit=True)]

    assert start(client, server, integration, api, stream).result(60) == "Half"


@pytest.mark.parametrize(
    ("integration", "api"), [one for one in tidy.COMBINATIONS if one[1] != "responses"]
)
@streamed_or_not
def test_an_answer_with_an_abnormal_reason_is_paid_and_asked_for_again(
    client: Client, server: BrokenProvider, integration: str, api: str, *, stream: bool
) -> None:
    """Neither the half call nor the half text is used."""
    reasons = {"anthropic": "server_timeout", "gemini": "OTHER", "bedrock": "malformed_tool_use"}
    reason = reasons.get(api, "abort")
    half_call = Answer(arguments='{"folder": "/data', reason=reason)
    server.answers = [half_call, Answer(), Answer("Half", reason=reason), Answer("Whole")]

    handle = start(client, server, integration, api, stream)

    assert (handle.result(60), tidy.deleted) == ("Whole", [FOLDER])
    assert sum(step.cost for step in client.tasks.steps(handle.id)) == 4 * TOKENS


@each_integration
@streamed_or_not
def test_a_text_that_a_filter_has_stopped_is_no_result(
    client: Client, server: BrokenProvider, integration: str, *, stream: bool
) -> None:
    server.answers = [Answer("Half", reason="content_filter")]

    with pytest.raises(TaskFailed, match="A content filter has stopped"):
        start(client, server, integration, "chat", stream).result(60)

    assert len(server.requests) == 1


@each_integration
@streamed_or_not
@pytest.mark.parametrize("reason", [None, "eos"])
def test_a_complete_answer_needs_none_of_the_usual_reasons(
    client: Client, server: BrokenProvider, integration: str, reason: str | None, *, stream: bool
) -> None:
    server.answers = [Answer(reason=reason), Answer("Whole", reason=reason)]

    assert start(client, server, integration, "chat", stream).result(60) == "Whole"
    assert (tidy.deleted, len(server.requests)) == ([FOLDER], 2)


@each_integration
@streamed_or_not
def test_a_server_that_reports_no_usage_stops_at_the_budget(
    client: Client, server: BrokenProvider, integration: str, *, stream: bool
) -> None:
    server.answers = [Answer(has_usage=False)] * 3

    with pytest.raises(TaskFailed, match="BudgetExceeded"):
        start(client, server, integration, "chat", stream, budget=5).result(60)

    assert len(server.requests) == 1


@pytest.mark.parametrize(
    ("integration", "api"), [one for one in tidy.COMBINATIONS if one[1] in {"chat", "responses"}]
)
@pytest.mark.parametrize("code", ["insufficient_quota", "context_length_exceeded"])
def test_a_permanent_error_inside_a_stream_is_not_retried(
    client: Client, server: BrokenProvider, integration: str, api: str, code: str
) -> None:
    server.answers = [Answer("Half", error={"code": code, "message": "It cannot work."})]

    with pytest.raises(TaskFailed, match="It cannot work"):
        start(client, server, integration, api, stream=True).result(60)

    assert len(server.requests) == 1


@each_integration
def test_an_error_in_place_of_a_whole_answer_is_retried(
    client: Client, server: BrokenProvider, integration: str
) -> None:
    server.refusals = [(200, {}, {"code": 502, "message": "The upstream server has failed."})]

    assert start(client, server, integration, "chat", stream=False).result(60) == "Done."


@each_combination
def test_each_kind_of_delay_is_waited_for_without_an_attempt(
    client: Client, server: BrokenProvider, integration: str, api: str
) -> None:
    header = {"retry-after": "0.01"}
    server.refusals = [
        (402, header, {"code": 402, "message": "Too many requests are running."}),
        (503, header, {"code": 503, "message": "The model is loading."}),
        (429, {}, {"code": 429, "message": "Please try again in 10ms."}),
    ]

    handle = start(client, server, integration, api, stream=False, max_attempts=1)

    assert handle.result(60) == "Done."


@pytest.mark.parametrize(
    ("integration", "api"), [one for one in tidy.COMBINATIONS if one[1] in {"anthropic", "chat"}]
)
def test_a_rate_limit_inside_a_stream_is_waited_for(
    client: Client, server: BrokenProvider, integration: str, api: str
) -> None:
    error = {"type": "rate_limit_error", "message": "Please try again in 10ms."}
    server.answers = [Answer("Half", error=error)]

    handle = start(client, server, integration, api, stream=True, max_attempts=1)

    assert handle.result(60) == "Done."


@each_integration
@pytest.mark.parametrize(("delay", "free_waits"), [("0.001", FREE_WAITS_MAX), ("86400", 0)])
def test_a_request_that_is_always_told_to_wait_ends(
    client: Client, server: BrokenProvider, integration: str, delay: str, free_waits: int
) -> None:
    """Azure and Gemini answer like this if a request is larger than their limit."""
    server.refusals = [(429, {"retry-after": delay}, {"message": "Over the limit."})] * 50

    with pytest.raises(TaskFailed, match="Over the limit"):
        start(client, server, integration, "chat", stream=False).result(60)

    assert len(server.requests) == free_waits + 2


@each_integration
@pytest.mark.parametrize("delays", [["3600"], ["0.2", "119.9"]], ids=["at once", "in all"])
def test_one_request_pauses_its_limit_for_two_minutes_at_most(
    client: Client, server: BrokenProvider, integration: str, delays: list[str]
) -> None:
    """It then waits alone, since it may be too large for the provider's limit."""
    client.limits.set("model", concurrency=5)
    server.refusals = [(429, {"retry-after": delay}, {"message": "Wait."}) for delay in delays]
    args = {"integration": integration, "api": "chat", "url": server.url, "stream": False}
    first = client.tasks.enqueue("tidy", args | {"limit": "model"})
    wait_until(lambda: not server.refusals and not client.limits.get("model").running)

    assert client.tasks.enqueue("tidy", args | {"limit": "model"}).result(60) == "Done."
    assert len(server.requests) == len(delays) + 1
    client.tasks.cancel(first.id)


class BlockedPrompt(Answer):
    def gemini(self) -> dict[str, Any]:
        return {"promptFeedback": {"blockReason": "SAFETY"}}

    def gemini_stream(self) -> Iterator[dict[str, Any]]:
        yield self.gemini()


@streamed_or_not
def test_a_prompt_that_gemini_has_blocked_is_not_retried(
    client: Client, server: BrokenProvider, *, stream: bool
) -> None:
    """The answer has no finish reason, although it is complete."""
    server.answers = [BlockedPrompt()]

    assert start(client, server, "langchain", "gemini", stream).result(60) == ""


@pytest.mark.parametrize(
    ("integration", "api"), [one for one in tidy.COMBINATIONS if "bedrock" not in one]
)
@pytest.mark.parametrize("status", [401, 500])
def test_no_key_or_cookie_is_stored_with_an_error(
    client: Client,
    server: BrokenProvider,
    caplog: pytest.LogCaptureFixture,
    integration: str,
    api: str,
    *,
    status: int,
) -> None:
    """The second request after HTTP 500 sends the cookie back. Bedrock's errors have no request."""
    server.error_status = status

    handle = start(client, server, integration, api, stream=status == 500)
    with pytest.raises(TaskFailed, match="Rejected"):
        handle.result(60)

    journal = client.tasks.journal(handle.id, show_secrets=True).to_json()
    stored = f"{journal} {handle.describe().error} {caplog.text}"
    assert "Rejected" in stored
    assert [one for one in (tidy.API_KEY, tidy.GATEWAY_KEY, COOKIE) if one in stored] == []
