"""Operations on the topology of agents, shared by both clients."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from coordq.client.consensus import fleet_settings
from coordq.client.consensus.fleet_store import FleetStore
from coordq.client.operations import agents
from coordq.client.operations.operation import Operation
from coordq.errors import InvalidOption, NotFound
from coordq.fleet import own_changes
from coordq.fleet.agents.directory import AgentQuery, Directory
from coordq.fleet.topology import store
from coordq.fleet.topology.access import AccessView
from coordq.fleet.topology.diff import TopologyDiff, compare
from coordq.fleet.topology.factory import make_topology
from coordq.fleet.topology.store import TopologyVersion
from coordq.fleet.topology.topology import Topology, invalid_topology
from coordq.fleet.topology.validate import check_topology
from coordq.number_validation import is_whole

MAX_AGE_S: Final = 1.0
"""For so long a cached topology is used without asking Redis."""


class TopologyCache:
    """The topology as a client knows it, and when its version was last compared."""

    __slots__ = ("_known",)

    def __init__(self) -> None:
        self._known = AccessView(), float("-inf")

    @property
    def view(self) -> AccessView:
        """The topology of the last comparison."""
        return self._known[0]

    def fresh(self, now_s: float, max_age_s: float) -> bool:
        """Returns whether it need not be compared."""
        at_s = self._known[1]
        return now_s - at_s < max_age_s and not own_changes.TOPOLOGY.changed_since(at_s)

    def compare(self, now_s: float) -> Operation[AccessView]:
        """Reads the version, and the topology only if there is a newer one."""
        view, at_s = self._known
        found = yield store.get_topology(view.version if at_s >= 0 else None)
        if found is not None:
            view = AccessView(found.version, found.topology)
        if now_s >= self._known[1]:  # else a later comparison was faster
            self._known = view, now_s
        return view


def available_agents(directory: Directory) -> Operation[list[str]]:
    """Returns the names of all online agents."""
    yield from agents.update_directory(directory, afresh=True)
    return sorted(view.name for view in directory.find(AgentQuery()))


def _build(
    directory: Directory, kind: str | Topology, members: Iterable[str] | None, given: dict[str, Any]
) -> Operation[Topology]:
    """Builds the topology that a caller asks for. Default members: all online agents."""
    if isinstance(kind, Topology):
        if members is not None or given:
            raise invalid_topology("form", "A Topology is complete: give nothing else with it.")
        return kind
    named = {"groups", "reports", "links"} & set(given)
    if members is None and not named:
        members = yield from available_agents(directory)
        if not members:
            raise invalid_topology("size", "No agent is online: name the members.")
    return make_topology(kind, members or (), **given)


def put(
    fleet_store: FleetStore | None,
    directory: Directory,
    kind: str | Topology,
    members: Iterable[str] | None,
    given: dict[str, Any],
    *,
    expected_version: int | None,
    by: str,
    reason: str,
) -> Operation[TopologyVersion]:
    """Sets a topology. Returns it as it is set now."""
    _check_arguments(expected_version, by, reason)
    topology = yield from _build(directory, kind, members, given)
    with own_changes.TOPOLOGY.changing():
        yield from fleet_settings.set_topology(
            fleet_store,
            check_topology(topology),
            expected_version=expected_version,
            by=by,
            reason=reason,
        )
    return (yield from get())


def clear(
    fleet_store: FleetStore | None, *, expected_version: int | None, by: str, reason: str
) -> Operation[TopologyVersion]:
    """Removes the topology."""
    _check_arguments(expected_version, by, reason)
    with own_changes.TOPOLOGY.changing():
        yield from fleet_settings.set_topology(
            fleet_store, None, expected_version=expected_version, by=by, reason=reason
        )
    return (yield from get())


def _check_arguments(expected_version: Any, by: Any, reason: Any) -> None:
    if expected_version is not None and not is_whole(expected_version, 0):
        raise InvalidOption(
            f"expected_version={expected_version!r}: give the version that must be set now, "
            "0 for none.",
            option="expected_version",
        )
    for option, text in (("by", by), ("reason", reason)):
        if not isinstance(text, str):
            raise InvalidOption(f"{option}={text!r} is not text.", option=option)


def get() -> Operation[TopologyVersion]:
    """Reads the topology."""
    found: TopologyVersion | None = yield store.get_topology()
    assert found is not None
    return found


def plan(
    directory: Directory, kind: str | Topology, members: Iterable[str] | None, given: dict[str, Any]
) -> Operation[TopologyDiff]:
    """Returns what setting a topology would change."""
    then = yield from _build(directory, kind, members, given)
    now = yield from get()
    return compare(AccessView(now.version, now.topology), then)


def history() -> Operation[tuple[TopologyVersion, ...]]:
    """Reads the earlier versions."""
    found: tuple[TopologyVersion, ...] = yield store.get_history()
    return found


def restore(
    fleet_store: FleetStore | None, version: int, *, expected_version: int | None, by: str
) -> Operation[TopologyVersion]:
    """Sets an earlier version again, as a new one. Raises NotFound (topology-not-found)."""
    found = yield from history()
    old = next((one for one in found if one.version == version), None)
    if old is None:
        kept = ", ".join(str(one.version) for one in found) or "none yet"
        raise NotFound(
            f"Version {version!r} of the topology is not kept; there are: {kept}.",
            code="topology-not-found",
            version=version,
        )
    _check_arguments(expected_version, by, "")
    why = f"version {version} again"
    if old.topology is None:
        return (yield from clear(fleet_store, expected_version=expected_version, by=by, reason=why))
    with own_changes.TOPOLOGY.changing():
        yield from fleet_settings.set_topology(
            fleet_store,
            check_topology(old.topology),
            expected_version=expected_version,
            by=by,
            reason=why,
        )
    return (yield from get())
