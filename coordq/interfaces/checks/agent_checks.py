"""Checks of agents, their topology, and circuit breakers."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from coordq.base.wording import join_names, pluralize
from coordq.fleet.topology.validate import find_problems
from coordq.interfaces.checks.finding import CheckFinding, Grade, finding
from coordq.interfaces.text_format import one_line

if TYPE_CHECKING:
    from coordq.fleet.agents.ping import AgentPing
    from coordq.interfaces.checks.inspection import Inspection

_FORGET: Final = "If one will not return, run `coordq agent unregister --forget NAME`"


def check_registry(inspection: Inspection) -> Iterator[CheckFinding]:
    """Reports offline agents as `info`. Only `check_answers` treats them as a failure."""
    client = inspection.client
    offline = {
        agent.name for agent in inspection.read(client.agents.list) if agent.state == "offline"
    }
    if names := sorted(offline - inspection.on_demand("agents")):
        message = f"offline: {join_names(names)}. {_FORGET}"
        found = finding("registry", "info", one_line(message), offline=names)
        found = found.with_title(pluralize(len(names), "offline agent"))
        yield found.with_link("See the agents", "/agents")


def check_topology(inspection: Inspection) -> Iterator[CheckFinding]:
    """Checks that the topology is valid, and that its members are registered."""
    client = inspection.client
    topology = inspection.read(client.topology.get).topology
    if topology is None:
        yield finding("topology", "ok", "none is set, so every agent may send to every other")
        return
    known = {agent.name for agent in inspection.read(client.agents.list)}
    known |= inspection.on_demand("agents")
    grade: Grade = "bad"
    if problems := find_problems(topology):
        message = f"it is not valid: {problems[0].message}"
    elif missing := sorted(set(topology.members) - known):
        message = f"members that are not registered: {join_names(missing)}"
    else:
        grade = "ok"
        message = f"a {topology.kind} of {pluralize(len(topology.members), 'agent')}"
    found = finding("topology", grade, message)
    yield found.with_link("See the topology", "/agents", view="topology")


def check_breakers(inspection: Inspection) -> Iterator[CheckFinding]:
    """Warns of circuit breakers that are open."""
    breakers = inspection.read(inspection.client.breakers.list)
    if subjects := [breaker.subject for breaker in breakers if breaker.state == "open"]:
        message = f"open for {join_names(subjects)}. See `coordq fleet breaker list`"
        found = finding("breakers", "warn", one_line(message), open=subjects)
        found = found.with_title(pluralize(len(subjects), "open circuit breaker"))
        yield found.with_link("See the breakers", "/agents", view="breakers")


def check_answers(inspection: Inspection) -> Iterator[CheckFinding]:
    """Checks that all registered agents answer a ping, and that there are enough of them."""
    pings = inspection.client.fleet.ping(inspection.timeout_s)
    on_demand = inspection.on_demand("agents") - {ping.name for ping in pings if _answers(ping)}
    pings = tuple(ping for ping in pings if ping.name not in on_demand)
    if silent := [ping.name for ping in pings if not _answers(ping)]:
        advice = "see `coordq fleet ping`"
        if any(ping.state == "offline" for ping in pings):
            advice += f". {_FORGET}"
        yield finding("agents", "bad", f"no answer from {join_names(silent)}; {advice}")
    else:
        yield finding("agents", "ok", f"{len(pings)} of {len(pings)} registered agents answer")

    online = sum(ping.replies > 0 or ping.state == "external" for ping in pings)
    found = f"{pluralize(online, 'agent')} online"
    if on_demand:
        found += f", {len(on_demand)} scaled to zero"
    grade: Grade = "ok" if online + len(on_demand) >= inspection.agents_min else "bad"
    yield finding("size", grade, f"{found}, {inspection.agents_min} expected")


def _answers(ping: AgentPing) -> bool:
    """Returns whether an agent is responsive.

    An external agent cannot be pinged, so its heartbeats count as a reply.
    """
    return ping.ok or ping.state == "external"
