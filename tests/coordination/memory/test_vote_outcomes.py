"""The memory takes the outcome of `synthesize` as it is."""

from __future__ import annotations

from typing import Any

import pytest

from coordq import AgentAnswer, Client, synthesize
from coordq.errors import InvalidInput

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("answers", "against"),
    [
        ({"a": 1, "b": 1, "c": 1, "d": True}, "d"),
        ({"a": None, "b": None, "c": None, "d": ""}, "d"),
        ({"a": None, "b": "hold"}, "ab"),
        ([*(AgentAnswer(name, "ship") for name in "abcd"), AgentAnswer("a", "hold")], "a"),
    ],
)
def test_only_the_majority_agrees(client: Client, answers: Any, against: str) -> None:
    """A flow returns the outcome as JSON, which must give the same entry."""
    vote = synthesize(answers, asked=["z"])
    client.memory.consensus("The release", vote)
    client.memory.consensus("The release", vote.to_json())

    (decision,) = client.memory.search_consensus("release")
    assert "".join(one.agent for one in decision.dissent) == against
    assert decision.entry.data["silent"] == ["z"]


@pytest.mark.parametrize("outcome", [synthesize({}), {"opinions": 1}, {"signers": ["a"]}])
def test_an_empty_or_partial_outcome_is_refused(client: Client, outcome: Any) -> None:
    """It would be remembered as a decision that nobody has made."""
    with pytest.raises(InvalidInput):
        client.memory.consensus("The release", outcome)
