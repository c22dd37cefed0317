"""What the adapters of agent frameworks make of a request and of a provider's headers."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from coordq.integrations.agent_core.agent_steps import estimate_tokens, max_tokens_in
from coordq.integrations.agent_core.provider_errors import Meaning, meaning_of, retry_after_s

LARGE = "A" * 100_000


def test_an_estimate_counts_text_and_a_likely_answer() -> None:
    """Some clients send the model's maximum as `max_tokens` with each request."""
    assert estimate_tokens(["a" * 400]) == 600
    assert estimate_tokens(["語" * 400], max_tokens=10) == 310
    assert estimate_tokens([], max_tokens=64_000) == 4096


def test_a_file_is_not_estimated_by_its_size() -> None:
    """One photo would take the tokens of a whole minute."""
    files = [LARGE.encode(), f"data:image/png;base64,{LARGE}", {"type": "image", "base64": LARGE}]
    files += [{"inlineData": {"data": LARGE}}, {"bytes": LARGE}]

    assert [estimate_tokens(file) for file in files] == [2000] * 5


def test_max_tokens_is_found_in_the_settings_of_gemini_and_bedrock() -> None:
    assert max_tokens_in({"generationConfig": {"maxOutputTokens": 7}}) == 7
    assert max_tokens_in({"inferenceConfig": {"maxTokens": 7}, "max_tokens": "many"}) == 7


def test_each_form_of_retry_after_is_read() -> None:
    """One that is not read costs the step an attempt."""
    assert retry_after_s({"retry-after": "1", "retry-after-ms": "250"}) == 0.25
    assert retry_after_s({"retry-after": "Fri, 01 Jan 2100 00:00:00 GMT"}) > 86_400
    assert retry_after_s({"retry-after": "soon"}) == retry_after_s({}) == 0


@pytest.mark.parametrize(
    ("status", "text", "meaning"),
    [
        (429, "Please try again in 1m3.5s. Visit", Meaning(429, 63.5)),
        (429, "Please try again in 250ms.", Meaning(429, 0.25)),
        (429, "Please retry after 4 seconds.", Meaning(429, 4)),
        (429, "[{'retryDelay': '34s'}]", Meaning(429, 34)),
        (429, "Request too large. Please try again in 6s.", Meaning(429, is_permanent=True)),
        (429, "Slow down.", Meaning(429)),
        (503, "Retry in 2 minutes.", Meaning(503, 120)),
        (402, "No credit.", Meaning(402, is_permanent=True)),
        (400, "Try again in 5s.", Meaning(400, is_permanent=True)),
        (500, "The upstream said: invalid_request_error", Meaning(500)),
        (200, "{'type': 'overloaded_error'}", Meaning(503)),
        (None, "{'code': 402, 'message': 'No credit.'}", Meaning(402, is_permanent=True)),
        (None, "context_length_exceeded: too long", Meaning(400, is_permanent=True)),
        (None, "The connection was reset.", Meaning(None)),
    ],
)
def test_an_error_has_one_meaning_however_it_is_wrapped(
    status: int | None, text: str, meaning: Meaning
) -> None:
    cause = Exception(text)
    vars(cause)["response"] = SimpleNamespace(status_code=status, headers={})
    wrapper = RuntimeError("The model has failed.")
    wrapper.__cause__ = cause

    assert meaning_of(cause) == meaning_of(wrapper) == meaning
