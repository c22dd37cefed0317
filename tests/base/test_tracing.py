"""What spans are given, also without OpenTelemetry."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from coordq.base import tracing


@pytest.mark.parametrize(
    ("items", "name"),
    [([("mail", {}), ["mail"]], "mail"), ([("mail", {}), ("sms", {})], None), ([(), 7], None)],
)
def test_a_span_names_the_task_that_all_items_have(items: list[Any], name: str | None) -> None:
    """Malformed items are left to the check that has a good message for them."""
    assert tracing.shared_task_name(items) == name


def test_a_message_passes_on_its_baggage_without_a_trace() -> None:
    """Baggage needs no span."""
    claim = SimpleNamespace(message=SimpleNamespace(trace="", trace_headers="baggage=a%3D1"))

    assert tracing.headers_of(claim)["baggage"] == "a=1"
