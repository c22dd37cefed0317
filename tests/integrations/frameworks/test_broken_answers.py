"""Answers that are cut off, and errors that hold credentials, for each integration and each API."""

from __future__ import annotations

from collections.abc import Iterator
from threading import Thread
from typing import Any

import pytest

from coordq import Client
from coordq.errors import TaskFailed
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

for package in ("agents", "langchain_anthropic", "langchain_google_genai", "pydantic_ai"):
    pytest.importorskip(package)

pytestmark = pytest.mark.integration
each_combination = pytest.mark.parametrize(("integration", "api"), tidy.COMBINATIONS)
streamed_or_not = pytest.mark.parametrize("stream", [True, False], ids=["streamed", "whole"])


@pytest.fixture
def server(client: Client, monkeypatch: pytest.MonkeyPatch) -> Iterator[BrokenProvider]:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    tidy.deleted.clear()
    with BrokenProvider() as provider, InProcessWorker(client, tidy.agent):
        Thread(target=provider.serve_forever, args=(0.01,), daemon=True).start()
        yield provider
        provider.shutdown()


def start(client: Client, server: BrokenProvider, integration: str, api: str, stream: bool) -> Any:  # noqa: FBT001 - a parameter of the tests
    args = {"integration": integration, "api": api, "url": server.url, "stream": stream}
    return client.tasks.enqueue("tidy", args)


@each_combination
def test_a_stream_that_ends_in_a_tool_call_is_retried(
    client: Client, server: BrokenProvider, integration: str, api: str
) -> None:
    server.answers = [Answer(), Answer()]
    server.breaks_first_stream = True

    start(client, server, integration, api, stream=True).result(60)

    assert tidy.deleted == [FOLDER]
    assert server.requests[1] == server.requests[0]


@pytest.mark.parametrize(
    ("integration", "api"), [one for one in tidy.COMBINATIONS if one != ("openai_agents", "chat")]
)
def test_a_stream_that_ends_in_a_text_is_retried(
    client: Client, server: BrokenProvider, integration: str, api: str
) -> None:
    """The OpenAI Agents SDK hides the finish reason of Chat Completions."""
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


@pytest.mark.parametrize("integration", ["block", "langchain", "pydantic_ai", "openai_agents"])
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
