"""A model's answer is read only up to the size that can be stored."""

from __future__ import annotations

import pytest

from coordq.errors import PayloadTooLarge
from coordq.integrations.any_agent.formats import AnswerReader
from coordq.work.values.blob_reference import VALUE_MAX


def test_an_endless_answer_is_not_read_to_its_end() -> None:
    reader = AnswerReader()
    reader.feed(b"{")

    with pytest.raises(PayloadTooLarge, match="The model's answer has more than"):
        reader.feed(bytes(VALUE_MAX))
