"""Invalid breaker options are refused before anything is called."""

from __future__ import annotations

from typing import Any

import pytest

from coordq import Client
from tests.raising import raises_code


@pytest.mark.parametrize(
    "given",
    [
        {"ignore": ValueError},
        {"ignore": (5,)},
        {"ignore": ("ValueError",)},
        {"concurrency": -1},
        {"concurrency": True},
        {"concurrency": 10**6},
        {"wait_timeout": -1},
        {"wait_timeout": "long"},
        {"retries": -1},
        {"retries": 1.5},
        {"retries": 101},
        {"delay": -1},
        {"delay": 60},
        {"delay": None},
    ],
)
def test_invalid_options_are_refused(client: Client, given: dict[str, Any]) -> None:
    """The error names the option, and the function is not called."""
    with raises_code("invalid-breaker") as caught:
        client.breakers.call("api", lambda: pytest.fail("it was called"), **given)

    assert caught.value.field in given


def test_a_subject_must_be_a_valid_name(client: Client) -> None:
    """A URL is not one."""
    with raises_code("invalid-name"):
        client.breakers.guard("https://example.org/")
