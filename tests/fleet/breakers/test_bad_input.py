"""Invalid breaker options are refused before anything is called."""

from __future__ import annotations

from typing import Any

import pytest

from coordq import Client
from tests.raising import raises_code


@pytest.mark.parametrize("ignore", [ValueError, (5,), ("ValueError",)])
def test_ignore_must_be_a_tuple_of_exceptions(client: Client, ignore: Any) -> None:
    """The error names the option."""
    with raises_code("invalid-breaker") as caught:
        client.breakers.guard("api", ignore=ignore)

    assert caught.value.field == "ignore"


def test_a_subject_must_be_a_valid_name(client: Client) -> None:
    """A URL is not one."""
    with raises_code("invalid-name"):
        client.breakers.guard("https://example.org/")
