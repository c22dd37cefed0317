"""An agent's profile: its role, capabilities, tasks, persona and limits.

An agent that runs in a worker gets its profile from its code. Any other agent supplies its profile
when it registers. An operator can override some fields. The overrides are stored separately and
take precedence.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Final

from coordq.base.durations import as_seconds
from coordq.base.json_fields import JSONFields, read_json
from coordq.base.names import check_name
from coordq.base.number_validation import is_number, is_whole
from coordq.base.untrusted_data import check_shape, read_ms, reading
from coordq.errors import CoordqError, InvalidInput, invalid_agent

Persona = Mapping[str, Any]

NAMES_MAX: Final = {"capabilities": 100, "tasks": 1000, "stand_ins": 8}
TEXT_MAX: Final = 4_000
"""The maximum length of `interests`, in characters."""
PERSONA_MAX: Final = 16_384
"""The maximum size of a JSON-encoded persona, in bytes."""
LOAD_MAX: Final = 1_000_000
WEIGHT_MAX: Final = 1000.0
WEIGHT_MIN: Final = 0.01
TTL_S: Final = 30.0
TTL_MAX_S: Final = 86_400.0
OVERRIDABLE: Final = ("interests", "zone", "max_concurrency", "weight", "stand_ins")
"""Fields that an operator can override; the others come from the agent's code or registration."""


@dataclass(frozen=True, slots=True)
class AgentProfile(JSONFields):
    """The description of one agent, validated."""

    role: str = ""
    capabilities: frozenset[str] = frozenset()
    tasks: frozenset[str] = frozenset()
    """The names of the tasks that the agent can run."""
    persona: Persona = field(default_factory=dict)
    """Data for the agent's prompt, such as its role, domain, voice, limits or free text."""
    interests: str = ""
    """A natural-language description of the texts that should be routed to the agent."""
    zone: str = ""
    """The agent's zone. If empty, the zones of its workers apply."""
    max_concurrency: int = 0
    """The number of running tasks at which the agent counts as fully loaded.

    With 0, the agent is fully loaded only when all slots of its workers are in use.
    """
    weight: float = 1.0
    """The agent's relative weight in load balancing."""
    stand_ins: tuple[str, ...] = ()
    """The agents that may replace this agent while it is offline, in order of preference."""
    ttl_ms: int = 0
    """How long an external agent counts as online after each heartbeat; 0 for agents in workers."""

    def text(self) -> str:
        """Returns the profile as one line of canonical JSON, omitting default values."""
        defaults = AgentProfile().to_json()
        return _line(
            {name: value for name, value in self.to_json().items() if value != defaults[name]}
        )


def make_profile(agent: object, **arguments: Any) -> AgentProfile:
    """Validates the arguments and builds a profile. Raises InvalidInput (invalid-agent).

    `persona` may be a string. `ttl` is in seconds, and applies only to external agents.
    """
    return AgentProfile(**check_fields(check_agent_name(agent), arguments))


def check_agent_name(value: object) -> str:
    """Returns `value` if it is a valid agent name. Raises InvalidInput (invalid-agent)."""
    return _checked_name("agent", "agent", value)


def check_fields(agent: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Validates fields of a profile. Raises InvalidInput (invalid-agent)."""
    for name in arguments:
        if name not in _CHECKS:
            known = ", ".join(sorted(_CHECKS))
            raise _invalid(name, f"agent {agent!r} has no {name!r}; there are: {known}.")
    facts: dict[str, Any] = {
        name: _CHECKS[name](agent, name, value) for name, value in arguments.items()
    }
    stand_ins: Collection[str] = facts.get("stand_ins", ())
    if agent in stand_ins:
        raise _invalid("stand_ins", f"agent {agent!r} cannot stand in for itself.")
    if "ttl" in facts:
        facts["ttl_ms"] = facts.pop("ttl")
    return facts


def overrides_text(agent: str, before: Mapping[str, Any], changes: Mapping[str, Any]) -> str:
    """Merges `changes` into an agent's overrides and returns JSON. None removes an override.

    Raises InvalidInput (invalid-agent).
    """
    for name in changes:
        if name not in OVERRIDABLE:
            raise _invalid(
                name,
                f"agent {agent!r}: {name} comes from the agent's code or registration, and cannot "
                f"be overridden. These can: {', '.join(OVERRIDABLE)}.",
            )
    kept = {name: value for name, value in before.items() if name not in changes}
    updated = {name: value for name, value in changes.items() if value is not None}
    return _line(kept | check_fields(agent, updated))


def read_profile(agent: str, base: str | bytes, overrides: str | bytes = "{}") -> AgentProfile:
    """Parses an agent's stored profile, and applies the operator's overrides to it.

    Raises UnrecognizedData if the JSON is malformed.
    """
    with reading(f"The registry entry of agent {agent!r}", agent=agent):
        facts = {**parse_json_object(base), **parse_json_object(overrides)}
        ttl_ms = facts.pop("ttl_ms", 0)
        return AgentProfile(**check_fields(agent, facts), ttl_ms=read_ms(ttl_ms))


def parse_json_object(text: str | bytes) -> dict[str, Any]:
    """Parses a stored profile or its overrides. Raises ValueError unless it is a JSON object."""
    return dict(check_shape(read_json(text), dict))


def _line(facts: Mapping[str, Any]) -> str:
    return json.dumps(facts, separators=(",", ":"), sort_keys=True)


# -- Validating the fields of an agent profile -----------------------------------------------------


def _invalid(field: str, message: str) -> InvalidInput:
    return invalid_agent(message, field=field)


def _checked_name(kind: str, field: str, value: object) -> str:
    try:
        return check_name(kind, value)
    except CoordqError as error:
        raise invalid_agent(str(error), field=field, name=value) from error


def _optional_name(_agent: str, field: str, value: object) -> str:
    return "" if value == "" else _checked_name(field, field, value)


def _names(agent: str, field: str, value: Any) -> tuple[str, ...]:
    if isinstance(value, str | bytes | Mapping) or not isinstance(value, Collection):
        raise _invalid(field, f"agent {agent!r}: {field}={value!r:.80} is not a list of names.")
    count_max = NAMES_MAX[field]
    if len(value) > count_max:
        raise _invalid(
            field, f"agent {agent!r}: {len(value):,} {field} are more than {count_max:,}."
        )
    kind = {"capabilities": "capability", "tasks": "task", "stand_ins": "agent"}[field]
    return tuple(dict.fromkeys(_checked_name(kind, field, name) for name in value))


def _name_set(agent: str, field: str, value: Any) -> frozenset[str]:
    return frozenset(_names(agent, field, value))


def _persona(agent: str, field: str, value: Any) -> Persona:
    if value is None or value == "":
        return {}
    persona = {"text": value} if isinstance(value, str) else value
    if not isinstance(persona, Mapping) or not all(isinstance(key, str) for key in persona):
        raise _invalid(field, f"agent {agent!r}: a persona is a string or a dict with string keys.")
    try:
        size = len(_line(persona))
    except (TypeError, ValueError) as error:
        raise _invalid(field, f"agent {agent!r}: the persona is not JSON: {error}.") from error
    if size > PERSONA_MAX:
        raise _invalid(
            field,
            f"agent {agent!r}: the persona has {size:,} bytes; the limit is {PERSONA_MAX:,}.",
        )
    return dict(persona)


def _text(agent: str, field: str, value: Any) -> str:
    if not isinstance(value, str):
        raise _invalid(field, f"agent {agent!r}: {field}={value!r:.80} is not a string.")
    if len(value) > TEXT_MAX:
        raise _invalid(
            field,
            f"agent {agent!r}: {field} has {len(value):,} characters; use up to {TEXT_MAX:,}.",
        )
    try:
        value.encode()
    except UnicodeEncodeError as error:
        raise _invalid(field, f"agent {agent!r}: {field} is not Unicode.") from error
    return value


def _max_concurrency(agent: str, field: str, value: Any) -> int:
    if not is_whole(value, 0, LOAD_MAX):
        raise _invalid(
            field,
            f"agent {agent!r}: {field}={value!r}: give a whole number of tasks up to {LOAD_MAX:,},"
            " 0 for as many as its workers have slots.",
        )
    return value


def _weight(agent: str, field: str, value: Any) -> float:
    if not is_number(value, WEIGHT_MIN, WEIGHT_MAX):
        raise _invalid(
            field,
            f"agent {agent!r}: {field}={value!r}: give a number from {WEIGHT_MIN} to "
            f"{WEIGHT_MAX:g}; the default is 1.",
        )
    return float(value)


def _ttl(agent: str, field: str, value: Any) -> int:
    value = as_seconds(value)
    if not is_number(value, 1, TTL_MAX_S):
        raise _invalid(field, f"agent {agent!r}: {field}={value!r}: give from 1 second to a day.")
    return round(value * 1000)


_CHECKS: Final[dict[str, Callable[[str, str, Any], Any]]] = {
    "role": _optional_name,
    "capabilities": _name_set,
    "tasks": _name_set,
    "persona": _persona,
    "interests": _text,
    "zone": _optional_name,
    "max_concurrency": _max_concurrency,
    "weight": _weight,
    "stand_ins": _names,
    "ttl": _ttl,
}
"""The validator of each field. It takes (agent, field, value) and returns the value to store."""
assert {declared.name for declared in fields(AgentProfile)} - {"ttl_ms"} <= set(_CHECKS)
