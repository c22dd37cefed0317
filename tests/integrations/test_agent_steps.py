"""What the adapters of agent frameworks make of a request and of a provider's headers."""

from __future__ import annotations

from coordq.integrations.agent_core.agent_steps import estimate_tokens, retry_after_s

LARGE = "A" * 100_000


def test_an_estimate_counts_text_and_a_likely_answer() -> None:
    """Some clients send the model's maximum as `max_tokens` with each request."""
    assert estimate_tokens(["a" * 400]) == 600
    assert estimate_tokens(["語" * 400], max_tokens=10) == 310
    assert estimate_tokens([], max_tokens=64_000) == 4096


def test_a_file_is_not_estimated_by_its_size() -> None:
    """One photo would take the tokens of a whole minute."""
    files = [LARGE.encode(), f"data:image/png;base64,{LARGE}", {"type": "image", "base64": LARGE}]

    assert [estimate_tokens(file) for file in files] == [2000] * 3


def test_each_form_of_retry_after_is_read() -> None:
    """One that is not read costs the step an attempt."""
    assert retry_after_s({"retry-after": "1", "retry-after-ms": "250"}) == 0.25
    assert retry_after_s({"retry-after": "Fri, 01 Jan 2100 00:00:00 GMT"}) > 86_400
    assert retry_after_s({"retry-after": "soon"}) == retry_after_s({}) == 0
