"""Operations on the registry of agents, on shard 0.

What two callers could decide differently is decided in lua/agents.
`directory.py` combines what is read here with what workers send.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from coordq.base.json_fields import JSONFields
from coordq.base.untrusted_data import check_shape, read_ms
from coordq.engine.call import Argument, Call, NamedArguments, named_call, paged, sum_of_pages
from coordq.engine.codes import AGENT_KIND
from coordq.fleet.agents.model import AgentProfile
from coordq.work.tasks.calls.agent_totals import AgentTotals, read_totals

STAND_IN_AFTER_S: Final = 10.0
"""An agent that is offline for so long gets a stand-in, if it names some; a restart is shorter."""


class UpdateResult(NamedTuple):
    """The result of a change."""

    status: str
    """ok, gone, conflict, hosted, unknown or full, as the scripts answer."""
    number: int
    """A version, or how many workers have the agent."""


@dataclass(frozen=True, slots=True)
class AgentRecord:
    """One agent as HASH agents holds it; see lua/agents/lib/agents.lua."""

    version: int
    revision: int
    created_ms: int
    changed_ms: int
    hosted: bool
    description: bytes
    overrides: bytes


class ExternalAgent(NamedTuple):
    """An agent outside workers: until when it counts as online, and how busy it is."""

    until_ms: int
    load: float | None


@dataclass(frozen=True, slots=True)
class StandIn(JSONFields):
    """The stand-in of an agent."""

    by: str
    who: str
    """Who set it: the name of an operator, or `policy`."""
    since_ms: int


@dataclass(frozen=True, slots=True)
class RegistryDelta:
    """The changes of the registry since a revision."""

    now_ms: int
    revision: int
    complete: bool
    """Whether `records` has all agents, or only the changed ones."""
    records: Mapping[str, AgentRecord | None]
    """None: deleted."""
    stand_ins: Mapping[str, StandIn]
    external: Mapping[str, ExternalAgent] | None
    """None: unchanged."""
    offline_since: Mapping[str, int] | None
    infos: tuple[bytes, ...] | None
    """The infos that workers send, as JSON; None unless requested."""
    totals: Mapping[str, AgentTotals] | None = None
    """What agents have done; requested with the infos."""


def set_hosted_agents(worker: str, agents: Mapping[str, AgentProfile]) -> Call[int]:
    """Registers the agents of a worker. Returns how many are new or changed, -1 for no room."""
    args = [text for name, profile in agents.items() for text in (name, profile.text())]
    return paged("agents/set_hosted", 0, (worker, *args), sum_of_pages)


def clear_hosted_agents(worker: str) -> Call[list[str]]:
    """Removes the agents of a worker. Returns those that no worker has now."""

    def read(reply: Any) -> list[str]:
        _, names = reply
        return [name.decode() for name in names]

    return paged("agents/clear_hosted", 0, (worker,), read)


def register_agent(
    name: str,
    profile: AgentProfile,
    *,
    load: float | None = None,
    expected_version: int | None = None,
) -> Call[UpdateResult]:
    """Registers or updates an agent outside workers.

    Args:
        expected_version: The version that it must have, 0 for a new agent, None for any. A repeated
            call has one effect.
    """
    expected: Argument = "" if expected_version is None else expected_version
    args: NamedArguments = {
        "name": name,
        "profile": profile.text(),
        "ttl_ms": profile.ttl_ms,
        "load": _load_text(load),
        "expected": expected,
    }
    return named_call("agents/register", 0, args, _read_result)


def heartbeat_agent(name: str, *, load: float | None = None) -> Call[int]:
    """Renews an external agent. Returns for how many ms, 0 if unknown, -1 if workers host it."""
    return Call("agents/heartbeat", 0, (name, _load_text(load)), int)


def reserve_name(name: str, owner: str, ttl_s: float, *, replaces: str = "") -> Call[str]:
    """Reserves an agent's name for one client; `ttl_s=0` frees it. Returns its previous owner.

    Nothing is changed if the name has another owner than `owner` or `replaces`.
    """
    args = (name, owner, replaces, round(ttl_s * 1000))
    return Call("agents/reserve_name", 0, args, lambda reply: reply.decode(errors="replace"))


def override_agent(name: str, overrides: str, *, version: int, by: str) -> Call[UpdateResult]:
    """Replaces the overrides of an operator.

    Args:
        overrides: JSON, as `model.overrides_text` makes it.
    """
    return Call("agents/override", 0, (name, version, overrides, by), _read_result)


def unregister_agent(name: str, *, delete: bool = False) -> Call[UpdateResult]:
    """Takes an external agent offline; with `delete` it is deleted."""
    return Call("agents/unregister", 0, (name, int(delete)), _read_result)


def set_stand_in(name: str, by: str, *, set_by: str) -> Call[str]:
    """Lets an agent act for another; by="" ends that. Returns ok, unknown, nobody or circle."""
    return Call("agents/set_stand_in", 0, (name, by, set_by), lambda reply: reply.decode())


def expire_agents(epoch: int, *, after_s: float = STAND_IN_AFTER_S) -> Call[tuple[int, int]]:
    """Marks agents without workers as offline, and starts stand-ins. Returns how many of each."""

    def read(reply: Any) -> tuple[int, int]:
        _, offline_by_page, replaced_by_page = reply
        return sum(offline_by_page), sum(replaced_by_page)

    return paged("agents/expire", 0, (epoch, round(after_s * 1000)), read)


def get_agents(since: int = 0, *, live: bool = True) -> Call[RegistryDelta]:
    """Reads the changes since a revision; 0: everything.

    Args:
        live: Also the infos of workers.
    """
    return paged("agents/get", 0, (since, int(live)), _read_delta)


def read_stand_ins(flat: Sequence[Any]) -> dict[str, StandIn]:
    """Parses HASH stand-ins: the stand-in by agent."""
    return dict(_parse_values(flat, _stand_in))


def resolve_stand_ins(stand_ins: Mapping[str, StandIn]) -> dict[str, str]:
    """Returns the agent that acts for each, also when its stand-in has a stand-in itself."""
    acting: dict[str, str] = {}
    for name, direct in stand_ins.items():
        stand_in = direct.by
        visited = {name}
        while stand_in in stand_ins and stand_in not in visited:
            visited.add(stand_in)
            stand_in = stand_ins[stand_in].by
        acting[name] = stand_in
    return acting


# -- reading ---------------------------------------------------------------------------------------


def _load_text(load: float | None) -> str:
    return "" if load is None else f"{load:.3f}"


def _read_result(reply: Any) -> UpdateResult:
    status, number = reply
    return UpdateResult(status.decode(), int(number))


def _read_delta(reply: Any) -> RegistryDelta:
    _, now_ms, revision, is_complete, records, stand_ins, external, offline_since, infos, totals = (
        reply
    )
    return RegistryDelta(
        now_ms,
        int(revision),
        is_complete == 1,
        {name: _read_record(text) for name, text in _pairs(records)},
        read_stand_ins(stand_ins),
        None if external is None else dict(_parse_values(external, _read_external)),
        None if offline_since is None else dict(_parse_values(offline_since, read_ms)),
        None if infos is None else tuple(dict(_pairs(infos)).values()),
        None if totals is None else read_totals(totals),
    )


def _pairs(flat: Sequence[Any]) -> Iterator[tuple[str, Any]]:
    for name, value in zip(flat[::2], flat[1::2], strict=False):
        yield name.decode(errors="replace"), value


def _parse_values(flat: Sequence[Any], parse: Any) -> Iterator[tuple[str, Any]]:
    """Parses values; unreadable ones are left out."""
    for name, text in _pairs(flat):
        try:
            yield name, parse(text)
        except (ValueError, TypeError, IndexError, AttributeError):
            continue


def _read_record(text: bytes | None) -> AgentRecord | None:
    """Parses an entry of HASH agents. Returns None without one, or if it is unreadable."""
    try:
        head, base, override_json = (text or b"").split(b"\n")
        version, revision, created, changed, kind = head.split(b" ")
        return AgentRecord(
            int(version),
            int(revision),
            read_ms(created),
            read_ms(changed),
            kind == AGENT_KIND.HOSTED.encode(),
            base,
            override_json,
        )
    except ValueError:
        return None


def _read_external(text: bytes) -> ExternalAgent:
    until, _, load = text.split(b" ")
    return ExternalAgent(read_ms(until), check_shape(float(load), float) if load else None)


def _stand_in(text: bytes) -> StandIn:
    by, who, since = text.decode().split(" ")
    return StandIn(by, who, read_ms(since))
