"""What an agent's definition says besides its handlers: persona, interests, weight and more.

The registry shows it; balancers and recommendations use it. The persona is also for the agent's own
handlers, which may put `ctx.persona.prompt()` before a request to a model, or use single fields.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from coordq.base.names import check_name
from coordq.base.number_validation import is_number, is_whole
from coordq.errors import InvalidInput, invalid_agent

WEIGHT_MIN: Final = 0.01
WEIGHT_MAX: Final = 1000.0
LOAD_MAX: Final = 1_000_000
STAND_INS_MAX: Final = 8

_FIELDS: Final = ("role", "domain", "voice", "limits", "text")


@dataclass(frozen=True, slots=True)
class AgentMetadata:
    """Checked metadata of an agent; made by `make_agent_metadata`."""

    persona_definition: str | Mapping[str, Any] | None
    """The persona as it was defined."""
    persona: Persona | None
    interests: str
    max_concurrency: int
    weight: float
    stand_ins: tuple[str, ...]

    def to_json(self) -> dict[str, Any]:
        """As the registry stores it, without role and capabilities."""
        return {
            "persona": self.persona_definition,
            "interests": self.interests,
            "max_concurrency": self.max_concurrency,
            "weight": self.weight,
            "stand_ins": list(self.stand_ins),
        }


def make_agent_metadata(
    agent: str, *, persona: Any, interests: Any, max_concurrency: Any, weight: Any, stand_ins: Any
) -> AgentMetadata:
    """Check the metadata of an agent. Raises InvalidInput (invalid-agent)."""
    given = _check_persona(agent, persona)
    if not isinstance(interests, str):
        raise invalid_agent(f"agent {agent!r}: interests={interests!r:.80} is not text.")
    if not is_whole(max_concurrency, 0, LOAD_MAX):
        raise invalid_agent(
            f"agent {agent!r}: max_concurrency={max_concurrency!r}: give a whole number of tasks, "
            "0 for as many as its workers have slots."
        )
    if not is_number(weight, WEIGHT_MIN, WEIGHT_MAX):
        raise invalid_agent(
            f"agent {agent!r}: weight={weight!r}: give a number from {WEIGHT_MIN} to "
            f"{WEIGHT_MAX:g}; others have 1."
        )
    names = _check_stand_ins(agent, stand_ins)
    return AgentMetadata(
        given, read_persona(given), interests, max_concurrency, float(weight), names
    )


def _check_persona(agent: str, given: Any) -> str | dict[str, Any] | None:
    if given is None or isinstance(given, str):
        return given
    if not (isinstance(given, Mapping) and all(isinstance(key, str) for key in given)):
        raise invalid_agent(f"agent {agent!r}: a persona is text or a mapping with text as keys.")
    try:
        json.dumps(dict(given))
    except (TypeError, ValueError) as error:
        raise invalid_agent(f"agent {agent!r}: the persona is not JSON: {error}.") from error
    return dict(given)


def _check_stand_ins(agent: str, given: Any) -> tuple[str, ...]:
    if isinstance(given, str) or not isinstance(given, Collection):
        raise invalid_agent(f"agent {agent!r}: stand_ins={given!r:.80} is not a list of agents.")
    try:
        names = tuple(check_name("agent", one) for one in given)
    except InvalidInput as error:
        raise invalid_agent(f"agent {agent!r}: {error}") from error
    if agent in names or len(names) > STAND_INS_MAX:
        raise invalid_agent(
            f"agent {agent!r}: stand_ins names up to {STAND_INS_MAX} other agents, not itself."
        )
    return names


@dataclass(frozen=True, slots=True)
class Persona:
    """A persona; every field is optional."""

    role: str = ""
    """What the agent is: "a careful reviewer"."""
    domain: str = ""
    """What it knows: "Python and its packaging"."""
    voice: str = ""
    """How it writes: "short sentences, no praise"."""
    limits: tuple[str, ...] = ()
    """What it does not do: "changes no code"."""
    text: str = ""
    """Free text."""
    more: Mapping[str, Any] = field(default_factory=dict)
    """All other fields of the definition."""

    def prompt(self) -> str:
        """The persona as text for a model: one line for each field that is set."""
        lines = [self.text] if self.text else []
        lines += [f"You are {self.role}."] if self.role else []
        lines += [f"Your domain: {self.domain}."] if self.domain else []
        lines += [f"Your voice: {self.voice}."] if self.voice else []
        lines += [f"Your limits: {'; '.join(self.limits)}."] if self.limits else []
        return "\n".join(lines)


def read_persona(given: str | Mapping[str, Any] | None) -> Persona | None:
    """Read the persona in an agent's definition; None: it has none."""
    if not given:
        return None
    if isinstance(given, str):
        return Persona(text=given)
    limits = given.get("limits", ())
    return Persona(
        **{name: str(given.get(name, "")) for name in ("role", "domain", "voice", "text")},
        limits=(limits,) if isinstance(limits, str) else tuple(str(one) for one in limits or ()),
        more={name: value for name, value in given.items() if name not in _FIELDS},
    )
