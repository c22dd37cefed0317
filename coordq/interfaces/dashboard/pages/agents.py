"""Agents and how they talk: the registry, the topology, breakers, topics and sessions."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from coordq.fleet.breakers.calls import breaker_subject
from coordq.fleet.bus.copies.model import ANSWERS
from coordq.interfaces.dashboard.page import PAGE_SIZE, Action, Context, Page, Visit
from coordq.interfaces.dashboard.pictures import draw_topology
from coordq.interfaces.dead_messages import count_dead_messages
from coordq.interfaces.masking import mask_copy

if TYPE_CHECKING:
    from coordq.fleet.bus._sync.api import BusAPI
    from coordq.fleet.bus.calls.queries import ChannelView


def _registry(visit: Visit) -> Context:
    known = visit.shared(visit.client.agents.list)
    matching = [
        agent
        for agent in known
        if visit.matches(agent.name, agent.role, *agent.capabilities, *agent.tasks)
    ]
    return {"agents": visit.slice(matching)}


def _topology(visit: Visit) -> Context:
    version = visit.shared(visit.client.topology.get)
    if (topology := version.topology) is None:
        return {"version": version}
    states = {agent.name: agent.state for agent in visit.shared(visit.client.agents.list)}
    members = visit.slice(topology.members)
    access = visit.shared(visit.client.topology.view, max_age=0)
    # A mesh links all pairs, which the page says in words.
    is_mesh = topology.kind == "mesh"
    peers = {name: [] if is_mesh else sorted(access.receivers(name)) for name in members.rows}
    drawn = {"picture": draw_topology(topology, states), "states": states, "access": access}
    return drawn | {"version": version, "members": members, "peers": peers}


def _breakers(visit: Visit) -> Context:
    breakers = visit.shared(visit.client.breakers.list)
    ordered = sorted(breakers, key=lambda breaker: (breaker.state == "closed", breaker.subject))
    return {"breakers": visit.slice(ordered)}


def _topics(visit: Visit) -> Context:
    """Lists all channels and groups, or only the selected `channel` and its groups."""
    bus = visit.client.bus
    groups = visit.shared(bus.groups)
    if name := visit.params["channel"]:
        channel = visit.shared(bus.channel, name)
        channels = visit.slice([channel])
        readers = set(channel.groups)
        groups = [group for group in groups if group.name in readers]
        lags = channel.lags
    else:
        channels = visit.slice_of(_full_channels_first, bus=bus)
        lags = {group.name: group.lag for group in groups}
    slowest_first = sorted(groups, key=lambda group: -lags.get(group.name, 0))
    return {
        "channels": channels,
        "groups": visit.slice(slowest_first, "groups"),
        "dead": count_dead_messages(groups, partial(visit.shared, bus.dead_letters.list)),
    }


def _full_channels_first(*, bus: BusAPI, limit: int) -> list[ChannelView]:
    """Lists up to `limit` channels: the full ones, and then the most recently used.

    A full channel accepts no messages and so looks unused. Sorted only by last use, it could drop
    off the list.
    """
    channels = {view.name: view for view in bus.full_channels() + bus.channels(limit=limit)}
    return list(channels.values())[:limit]


def _sessions(visit: Visit) -> Context:
    return {"sessions": visit.slice_of(visit.client.sessions.list)}


def _agents(visit: Visit) -> Context:
    views = {"registry": _registry, "topology": _topology, "breakers": _breakers}
    return visit.view(views | {"topics": _topics, "sessions": _sessions})


def _agent(visit: Visit) -> Context:
    agent = visit.client.agents.get(visit.params["name"].strip())
    return {
        "agent": agent,
        "breaker": visit.attempt(visit.client.breakers.get, breaker_subject(agent.name)),
        "answers": ANSWERS,
        "copies": visit.slice([mask_copy(copy) for copy in visit.client.bus.recent(agent.name)]),
    }


def _session(visit: Visit) -> Context:
    session = visit.client.sessions.get(visit.params["id"].strip())
    view = session.get()
    numbers = visit.slice(range(view.last_turn))
    turns = session.transcript(after=numbers.start, limit=PAGE_SIZE)
    people = visit.slice(view.participants, "participants")
    return {"session": view, "numbers": numbers, "turns": turns, "participants": people}


PAGES: Final = (
    Page("/agents", "Agents", "agents.html", _agents),
    Page("/agents/agent", "Agent", "agent.html", _agent),
    Page("/agents/session", "Session", "session.html", _session),
)
ACTIONS: Final[dict[str, Action]] = {}
