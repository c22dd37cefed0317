"""Compares the answers of several agents to one question.

Every answer is kept, with its agent and its evidence. Equal answers are grouped, and agreement is
counted. Nothing is averaged: if no answer has a majority, the result says so. Scores that agents
give themselves are kept and never used.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Final

from coordq.base.json_fields import JSONFields
from coordq.errors import InvalidInput
from coordq.work.flows.similar_agents import TRAITS, diversity_warnings


@dataclass(frozen=True, slots=True)
class AgentAnswer(JSONFields):
    """The answer of one agent."""

    agent: str
    value: Any
    """The agent's answer, which can be any JSON value."""
    evidence: tuple[str, ...] = ()
    """The sources that support the answer, such as quotations, URLs and file names."""
    task: str | None = None
    """The ID of the task that produced the answer."""
    about: Mapping[str, Any] | None = None
    """Extra data from the agent, such as its own score. It is kept, but affects nothing."""
    role: str | None = None
    owner: str | None = None
    model: str | None = None
    """The agent's model. Role, owner and model are self-reported, and only used for warnings."""

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as plain JSON, without empty optional fields."""
        fields = JSONFields.to_json(self).items()
        return {name: value for name, value in fields if value or name in ("agent", "value")}


@dataclass(frozen=True, slots=True)
class AnswerGroup(JSONFields):
    """Equal answers of several agents."""

    JSON_PROPERTIES: ClassVar = ("agents",)

    value: Any
    """The value of the first answer."""
    answers: tuple[AgentAnswer, ...]

    @property
    def agents(self) -> tuple[str, ...]:
        """The distinct agents that gave this answer, in the order in which they answered."""
        return tuple(dict.fromkeys(answer.agent for answer in self.answers))

    @property
    def evidence(self) -> tuple[str, ...]:
        """The evidence of all answers, each item once."""
        return tuple(dict.fromkeys(item for answer in self.answers for item in answer.evidence))


@dataclass(frozen=True, slots=True)
class Synthesis:
    """All answers to a question, grouped by equality."""

    opinions: tuple[AnswerGroup, ...]
    """The groups of equal answers, largest first. Ties keep the order of the answers."""
    silent: tuple[str, ...] = ()
    """Agents that were asked and gave no answer."""

    @property
    def agents(self) -> tuple[str, ...]:
        """The agents that answered, each once."""
        named = (agent for opinion in self.opinions for agent in opinion.agents)
        return tuple(dict.fromkeys(named))

    @property
    def unanimous(self) -> bool:
        """Whether all agents that were asked gave the same answer."""
        return len(self.opinions) == 1 and not self.silent

    @property
    def majority(self) -> AnswerGroup | None:
        """The answer of more than half of the agents that were asked, or None.

        Silent agents count as asked. An agent that gave different answers supports none of them.
        """
        asked = len(self.agents) + len(self.silent)
        inconsistent = set(self.inconsistent_agents)
        for opinion in self.opinions:
            agents = [agent for agent in opinion.agents if agent not in inconsistent]
            if 2 * len(agents) > asked:
                return opinion
        return None

    @property
    def dissent(self) -> tuple[AnswerGroup, ...]:
        """All opinions except the majority's."""
        majority = self.majority
        return tuple(opinion for opinion in self.opinions if opinion is not majority)

    @property
    def inconsistent_agents(self) -> tuple[str, ...]:
        """The agents that gave more than one distinct answer."""
        counts = Counter(agent for opinion in self.opinions for agent in opinion.agents)
        return tuple(agent for agent, count in counts.items() if count > 1)

    @property
    def voters(self) -> tuple[dict[str, str | None], ...]:
        """Name (`agent`), role, owner and model of each agent that answered; None if not given."""
        fields = ("agent", *TRAITS)
        return tuple(
            {name: getattr(answer, name) for name in fields} for answer in self._one_per_agent()
        )

    @property
    def warnings(self) -> tuple[str, ...]:
        """A warning for each role, owner or model that all answering agents share."""
        return diversity_warnings(self._one_per_agent())

    def _one_per_agent(self) -> list[AgentAnswer]:
        return list(
            {answer.agent: answer for group in self.opinions for answer in group.answers}.values()
        )

    def to_json(self) -> dict[str, Any]:
        """Returns the synthesis as plain JSON, including the counts."""
        majority = self.majority
        return {
            "asked": len(self.agents) + len(self.silent),
            "answered": len(self.agents),
            "unanimous": self.unanimous,
            "majority": None if majority is None else majority.value,
            "agree": 0 if majority is None else len(majority.agents),
            "opinions": [opinion.to_json() for opinion in self.opinions],
            "silent": list(self.silent),
            "inconsistent_agents": list(self.inconsistent_agents),
            "voters": list(self.voters),
            "warnings": list(self.warnings),
        }


def same_json(value: Any) -> Hashable:
    """Returns a key for comparing JSON values. The order of fields is ignored, and 1 is 1.0.

    True does not equal 1. Raises InvalidInput when `value` is not JSON.
    """
    try:
        return json.dumps(_normalized(value), sort_keys=True, ensure_ascii=False, allow_nan=False)
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidInput(f"An answer must be JSON: {error}.") from error


def _normalized(value: Any) -> Any:
    if isinstance(value, float) and value.is_integer():
        return int(value)
    if isinstance(value, Mapping):
        return {key: _normalized(part) for key, part in value.items()}
    if isinstance(value, list | tuple):
        return [_normalized(part) for part in value]
    return value


def same_words(value: Any) -> Hashable:
    """Like `same_json`, but ignores case and extra whitespace in a string.

    Raises InvalidInput when `value` is not JSON.
    """
    words = " ".join(value.split()).casefold() if isinstance(value, str) else value
    return same_json(words)


COMPARISON_KEYS: Final[Mapping[str, Callable[[Any], Hashable]]] = {
    "json": same_json,
    "casefold": same_words,
}
"""The key functions for comparing answers, by the value of a node's `same` option."""


def synthesize(
    answers: Mapping[str, Any] | Iterable[AgentAnswer],
    *,
    asked: Iterable[str] = (),
    same: Callable[[Any], Hashable] = same_json,
) -> Synthesis:
    """Groups equal answers, and counts them.

    Args:
        answers: The answer of each agent by its name, such as `{"ada": "ship", "bo": "hold"}`.
            Answers are JSON values. To add evidence or a model, give a list of `AgentAnswer`.
        asked: Agents that were asked; those without an answer are silent.
        same: A key function, such as `str.casefold`. Answers with equal keys count as equal.
            Comparing pairs of answers is not supported: if A resembles B, and B resembles C, then A
            and C may still disagree.

    Raises:
        InvalidInput: An answer is not an AgentAnswer or has no agent, or `same` fails.
    """
    if isinstance(answers, Mapping):
        answers = [AgentAnswer(name, said) for name, said in answers.items()]
    groups: dict[Hashable, list[AgentAnswer]] = {}
    for answer in answers:
        if not isinstance(answer, AgentAnswer) or not answer.agent:
            raise InvalidInput(
                f"{answer!r} is not an AgentAnswer with an agent: give the agent that answered, "
                "as in {agent: answer}."
            )
        groups.setdefault(_answer_key(same, answer), []).append(answer)
    opinions = [AnswerGroup(members[0].value, tuple(members)) for members in groups.values()]
    # The sort is stable, so groups of equal size keep the order of their first answers.
    opinions.sort(key=lambda opinion: -len(opinion.agents))
    answered = {agent for opinion in opinions for agent in opinion.agents}
    silent = tuple(agent for agent in dict.fromkeys(asked) if agent not in answered)
    return Synthesis(tuple(opinions), silent)


def _answer_key(same: Callable[[Any], Hashable], answer: AgentAnswer) -> Hashable:
    try:
        comparison_key = same(answer.value)
        hash(comparison_key)
    except InvalidInput:
        raise
    except Exception as error:
        raise InvalidInput(f"same= failed for the answer of {answer.agent!r}: {error}.") from error
    return comparison_key
