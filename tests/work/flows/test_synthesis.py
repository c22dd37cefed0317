"""Combining answers of several agents: they are counted, never averaged."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.errors import InvalidInput
from coordq.work.flows.synthesis import AgentAnswer, synthesize

JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-3, 3) | st.floats(-2, 2) | st.text(max_size=2),
    lambda inner: (
        st.lists(inner, max_size=2) | st.dictionaries(st.text(max_size=2), inner, max_size=2)
    ),
    max_leaves=4,
)


def agent_answers(*values: Any) -> list[AgentAnswer]:
    """Agents a, b, c, ... with one answer each."""
    return [AgentAnswer("abcdefgh"[i], value) for i, value in enumerate(values)]


def test_equal_answers_are_counted_together() -> None:
    """Whatever the order of keys in their JSON."""
    seen = synthesize(
        agent_answers({"risk": 1, "why": "x"}, {"why": "x", "risk": 1.0}, {"risk": 2})
    )
    assert [opinion.agents for opinion in seen.opinions] == [("a", "b"), ("c",)]
    assert seen.majority is seen.opinions[0]
    assert seen.dissent == (seen.opinions[1],)


def test_scores_are_not_averaged() -> None:
    """Three different numbers are three opinions; nobody said their mean."""
    seen = synthesize(agent_answers(0.2, 0.5, 0.8))
    assert [opinion.value for opinion in seen.opinions] == [0.2, 0.5, 0.8]
    assert seen.majority is None
    assert seen.to_json()["majority"] is None


def test_half_is_no_majority() -> None:
    """Two against two: the order of answers must not decide."""
    seen = synthesize(agent_answers("yes", "no", "yes", "no"))
    assert seen.majority is None
    assert seen.dissent == seen.opinions


def test_missing_answers_do_not_count_as_agreement() -> None:
    """Two of five agents are no majority, even if nobody disagrees."""
    seen = synthesize(agent_answers("yes", "yes"), asked=["a", "b", "c", "d", "e"])
    assert seen.silent == ("c", "d", "e")
    assert not seen.unanimous
    assert seen.majority is None


def test_an_agent_counts_once() -> None:
    """An agent that repeats itself must not outvote two others."""
    answers = [
        AgentAnswer("loud", "no"),
        AgentAnswer("loud", "no"),
        AgentAnswer("loud", "no"),
        *agent_answers("yes", "yes"),
    ]
    seen = synthesize(answers)
    assert seen.majority is not None
    assert seen.majority.value == "yes"
    assert sum(len(opinion.answers) for opinion in seen.opinions) == len(answers)


def test_an_agent_that_contradicts_itself_supports_nothing() -> None:
    """Its answers are shown, but do not count."""
    seen = synthesize(
        [AgentAnswer("torn", "yes"), AgentAnswer("torn", "no"), AgentAnswer("sure", "yes")]
    )
    assert seen.inconsistent_agents == ("torn",)
    assert seen.majority is None


def test_evidence_stays_with_its_answer() -> None:
    """Each opinion has the evidence of all its agents, without repetitions."""
    first = AgentAnswer("a", "yes", evidence=("page 3", "log 7"), task="t1", about={"score": 0.9})
    second = AgentAnswer("b", "yes", evidence=("log 7", "page 9"))
    seen = synthesize([first, second, AgentAnswer("c", "no", evidence=("page 4",))])
    assert seen.opinions[0].evidence == ("page 3", "log 7", "page 9")
    assert seen.to_json()["opinions"][0]["answers"][0]["about"] == {"score": 0.9}


def test_equality_can_be_configured() -> None:
    """For text, differences in spelling may be ignored."""
    seen = synthesize(agent_answers("Yes", "yes ", "no"), same=lambda text: text.strip().casefold())
    assert [opinion.agents for opinion in seen.opinions] == [("a", "b"), ("c",)]
    assert seen.opinions[0].value == "Yes"


def test_true_is_not_one() -> None:
    """Python considers them equal; JSON and people do not."""
    assert len(synthesize(agent_answers(*[True, 1, "1", None])).opinions) == 4


@pytest.mark.integration
@given(st.lists(st.tuples(st.sampled_from("abcd"), JSON), max_size=8), st.randoms())
def test_no_answer_is_lost_and_order_does_not_matter(
    given_answers: list[tuple[str, Any]], chance: Any
) -> None:
    """Every answer belongs to exactly one opinion."""
    answers = [AgentAnswer(agent, value) for agent, value in given_answers]
    seen = synthesize(answers)
    kept = [answer for opinion in seen.opinions for answer in opinion.answers]
    assert sorted(map(id, kept)) == sorted(map(id, answers))
    shuffled = list(answers)
    chance.shuffle(shuffled)
    again = synthesize(shuffled)
    assert (seen.majority is None) == (again.majority is None)
    assert sorted(len(one.agents) for one in seen.opinions) == sorted(
        len(one.agents) for one in again.opinions
    )
    json.dumps(seen.to_json())


@pytest.mark.parametrize(
    ("answers", "words"),
    [
        (["yes"], "give the agent that answered"),
        ([AgentAnswer("", "yes")], "give the agent that answered"),
        ([AgentAnswer("a", {1, 2})], "must be JSON"),
        ([AgentAnswer("a", float("nan"))], "must be JSON"),
    ],
)
def test_an_invalid_answer_is_refused(answers: Any, words: str) -> None:
    """Without an agent, or with a value that cannot be compared, it would falsify the count."""
    with pytest.raises(InvalidInput, match=words):
        synthesize(answers)


def test_a_failing_comparison_is_reported() -> None:
    """The error names the agent whose answer it failed on."""
    with pytest.raises(InvalidInput, match="'b'"):
        synthesize(agent_answers("yes", 3), same=str.casefold)


@pytest.mark.integration
def test_the_answers_of_the_largest_map_may_all_differ() -> None:
    """Comparing each opinion with all others would occupy a worker for days."""
    synthesis = synthesize(AgentAnswer(f"ask.{number}", number) for number in range(10_000))

    assert synthesis.majority is None
    assert len(synthesis.dissent) == 10_000
