"""Answers of any shape are cut to size, and their parts add up to the whole."""

from __future__ import annotations

import json
from typing import Any

import pytest

from coordq.interfaces.mcp.answer_size import ANSWER_MAX, encode, fit, part_of

pytestmark = pytest.mark.integration

LARGE = {
    "escapes": '"\\\n\0' * 20_000,
    "wide characters": "a語🙂" * 20_000,
    "many entries": ["x" * 50] * 2000,
    "long key": {"k" * 60_000: 1},
    "nested": {str(number): {"id": number, "result": ["x" * 2000]} for number in range(60)},
}


@pytest.mark.parametrize("shape", LARGE)
def test_a_large_answer_keeps_its_short_values_and_can_be_read_in_parts(shape: str) -> None:
    """A claim whose token was cut off could never be finished."""
    answer: dict[str, Any] = {"args": LARGE[shape], "token": "abc.1.2"}

    cut = fit(answer, "Ask for parts.")
    parts = [part_of(answer, number + 1) for number in range(part_of(answer, 1)["parts"])]

    assert cut["token"] == answer["token"]
    assert cut["cut"].endswith("Ask for parts.")
    assert all(len(encode(one)) <= ANSWER_MAX for one in (cut, *parts))
    assert json.loads("".join(part["text"] for part in parts)) == answer
