# Generated from ../api.py by scripts/generate: do not edit.
"""`client.topology`: which agents may send messages to which."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Self

from coordq.base.clock import monotonic
from coordq.base.durations import Duration
from coordq.base.names import check_is_text
from coordq.base.number_validation import is_whole
from coordq.engine._sync.api_base import APIBase
from coordq.engine.sync_engine import Engine
from coordq.errors import InvalidOption, NotFound, UnrecognizedData
from coordq.fleet.agents._sync.selection import update_directory
from coordq.fleet.agents.directory import AgentQuery, Directory
from coordq.fleet.supervisor import cache_invalidation
from coordq.fleet.topology import calls
from coordq.fleet.topology._sync import current
from coordq.fleet.topology.access import AccessDecision, AccessView
from coordq.fleet.topology.calls import TopologyVersion
from coordq.fleet.topology.factory import make_topology
from coordq.fleet.topology.model import Topology, invalid_topology
from coordq.fleet.topology.validate import check_topology
from coordq.work.tasks.options.values import to_seconds

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.coordination.consensus._sync.fleet_store import FleetStore


class TopologyAPI(APIBase):
    """The topology of a namespace's agents, and its earlier versions."""

    def __init__(
        self, engine: Engine, directory: Directory, store: FleetStore | None = None
    ) -> None:
        super().__init__(engine)
        self._store = store
        self._directory = directory
        self._cache = current.TopologyCache(engine)

    @classmethod
    def _for_client(cls, client: Client) -> Self:
        """Builds this API as an attribute of a client."""
        return cls(client.engine, client.agents.directory, client._fleet_store())  # noqa: SLF001 - not for users

    def set(
        self,
        kind: str | Topology,
        members: Iterable[str] | None = None,
        /,
        *,
        expected_version: int | None = None,
        by: str = "operator",
        reason: str = "",
        **options: Any,
    ) -> TopologyVersion:
        """Sets the topology. Other processes see the change within a second.

        Without options, the members are arranged in the order in which you list them. In a tree,
        the first member is the root, and each manager gets four agents (`fanout`). Groups have
        eight members (`group_size`), of which the first is the leader. You can also arrange them
        yourself:

            client.topology.set("star", ["critic", "planner"], hub="planner")
            client.topology.set("tree", reports=[("editor", "chief"), ("writer", "editor")])
            client.topology.set("groups", groups=[["editor", "writer"], ["tester", "critic"]])
            client.topology.set("graph", links=[("writer", "critic")], one_way=True)

        A topology can have 5,000 members, and a graph 20,000 links. It is rejected if, for example,
        an agent has no link or two managers, or if parts cannot reach each other. Messages in
        flight are still delivered, unless you pass `in_flight="return"`.

        With "auto", a star of up to 8 agents becomes a tree, and a tree of up to 40 becomes groups.
        They change back below 6 and 30 agents. Once more than half of the slots are in use, the
        fleet counts as larger than it is, up to twice its size. To change the limits, pass them as
        in `adapt={"star_max": 12, "tree_max": 50, "settle_s": 300}`.

        The kind changes only after the fleet has been beyond a limit for a minute (`settle_s`), and
        an agent that goes offline stays a member for as long. A new agent becomes a member within
        seconds. Setting any other kind ends the adaptation. While no supervisor leads, the topology
        stays as it is.

        Args:
            kind: Mesh, star, ring, tree, groups or graph; auto for a topology that the leading
                supervisor adapts to size and load; or a complete coordq.Topology.
            members: Names of agents. By default, all that are online.
            expected_version: The version that must be current, or 0 if none was ever set.
            by: The author, recorded in the event and version history. Defaults to "operator".
            reason: The reason, recorded in the event and version history.
            **options: `hub` of a star; `fanout` or `reports` of a tree; `group_size` or `groups`;
                `links`, `one_way`, `acyclic` and `reports` of a graph; for all kinds `non_members`,
                `in_flight` and `adapt`. See coordq.Topology. `non_members` and `in_flight` stay as
                they are if you leave them out.

        Raises:
            InvalidInput: The topology is not valid (`invalid-topology`, `invalid-name`). The error
                names the agents concerned.
            Conflict: The current version is not the expected one.
            NoMajority: The consensus store has no majority.
            WrongConsensusStore: The consensus store is not the fleet's own.
        """
        _check_arguments(expected_version, by, reason)
        topology = self._build(kind, members, options)
        return self._replace(topology, expected_version, by, reason)

    def get(self) -> TopologyVersion:
        """Returns the current topology. Its version is 0 if no topology was ever set.

        Raises:
            UnrecognizedData: This version of coordq cannot read the stored topology.
        """
        latest = self._engine.run(calls.get_topology())
        assert latest is not None
        return latest

    def available_agents(self) -> list[str]:
        """Returns the names of all online agents, which are a topology's default members."""
        update_directory(self._engine, self._directory, afresh=True)
        return sorted(view.name for view in self._directory.find(AgentQuery()))

    def history(self) -> tuple[TopologyVersion, ...]:
        """Returns the last 32 versions, newest first."""
        return self._engine.run(calls.get_history())

    def restore(
        self, version: int, *, expected_version: int | None = None, by: str = "operator"
    ) -> TopologyVersion:
        """Restores an earlier version of the topology under a new version number.

        Raises:
            NotFound: There is no such version (`topology-not-found`).
            Conflict: The current version is not the expected one.
        """
        history = self.history()
        old = next((entry for entry in history if entry.version == version), None)
        if old is None:
            kept = ", ".join(str(entry.version) for entry in history) or "none yet"
            raise NotFound(
                f"Version {version!r} of the topology is not kept; there are: {kept}.",
                code="topology-not-found",
                version=version,
            )
        _check_arguments(expected_version, by, "")
        why = f"version {version} again"
        return self._replace(old.topology, expected_version, by, why)

    def clear(
        self, *, expected_version: int | None = None, by: str = "operator", reason: str = ""
    ) -> TopologyVersion:
        """Removes the topology: every agent may send to every other.

        Raises:
            Conflict: The current version is not the expected one.
        """
        _check_arguments(expected_version, by, reason)
        return self._replace(None, expected_version, by, reason)

    def view(self, *, max_age: Duration = current.MAX_AGE_S) -> AccessView:
        """Returns a cached view of the topology for checking which agents may send to which.

        Once the view is older than `max_age` seconds, its version is compared with Redis, and the
        topology is fetched again if it has changed.
        """
        now_s = monotonic()
        if self._cache.fresh(now_s, to_seconds("max_age", max_age)):
            return self._cache.view
        return self._cache.compare(now_s)

    def can_send(self, sender: str, receiver: str) -> AccessDecision:
        """Returns whether one agent may send to another now, and if not, why.

        The result can be used as a boolean. An empty name means a program that is not an agent.
        """
        return (self.view()).can_send(sender, receiver)

    def _replace(
        self, topology: Topology | None, expected_version: int | None, by: str, reason: str
    ) -> TopologyVersion:
        with cache_invalidation.TOPOLOGY.changing():
            current.set_topology(
                self._engine,
                self._store,
                None if topology is None else check_topology(topology),
                expected_version=expected_version,
                by=by,
                reason=reason,
            )
        return self.get()

    def _build(
        self, kind: str | Topology, members: Iterable[str] | None, options: dict[str, Any]
    ) -> Topology:
        """Builds a topology. If no members are given, all online agents become members."""
        if isinstance(kind, Topology):
            if members is not None or options:
                raise invalid_topology("form", "A Topology object takes no members or options.")
            return kind
        options_name_members = {"groups", "reports", "links"} & set(options)
        if members is None and not options_name_members:
            members = self.available_agents()
            if not members:
                raise invalid_topology("size", "No agent is online: name the members.")
        return make_topology(kind, members or (), **self._lasting_options() | options)

    def _lasting_options(self) -> dict[str, Any]:
        """Returns the current topology's options that still apply if its kind is changed."""
        try:
            topology = (self.get()).topology
        except UnrecognizedData:  # Ignore an unreadable topology, so that it can still be replaced.
            return {}
        if topology is None:
            return {}
        return {"non_members": topology.non_members, "in_flight": topology.in_flight}


def _check_arguments(expected_version: Any, by: Any, reason: Any) -> None:
    if expected_version is not None and not is_whole(expected_version, 0):
        raise InvalidOption(
            f"expected_version={expected_version!r}: give the expected current version, or "
            "0 for none.",
            option="expected_version",
        )
    check_is_text("by", by)
    check_is_text("reason", reason)
