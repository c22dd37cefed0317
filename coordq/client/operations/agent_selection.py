"""Chooses among agents: recommendations and load balancers, for both clients.

The breaker of an agent has the subject `agent:<name>`. Only breakers of agents that would be chosen
are read, and cached for a second, so that a thousand agents do not cost a thousand reads.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from coordq.client.operations import agents as agents_operations
from coordq.client.operations.operation import Operation
from coordq.clock import monotonic
from coordq.errors import AgentNotFound, InvalidOption
from coordq.fleet import own_changes
from coordq.fleet.agents.directory import AgentQuery, AgentView, Directory
from coordq.fleet.agents.recommend import CLOSED, OPEN, Recommendation, recommend
from coordq.fleet.balance.balancer import Balancer, BalancerCandidate
from coordq.names import check_name
from coordq.number_validation import whole

if TYPE_CHECKING:
    from coordq.client.memory.at_work.track_records import TrackRecordCache

CACHED_S: Final = 1.0
AGENTS_MAX: Final = 1000


def breaker_subject(agent: str) -> str:
    """Returns the subject of an agent's breaker."""
    return f"agent:{agent}"


class BreakerSnapshot:
    """The cached breaker states of agents. Threads may share it: each state is replaced at once."""

    def __init__(self) -> None:
        self.states: dict[str, str] = {}
        self._read_s: dict[str, float] = {}
        self._cleared_s = float("-inf")

    def stale(self, chosen: Iterable[str]) -> list[str]:
        """Returns the agents whose state must be read.

        These are the chosen ones and all whose breaker was not closed.
        """
        now = monotonic()
        if own_changes.BREAKERS.changed_since(self._cleared_s):
            self._read_s, self._cleared_s = {}, now
        kept_off = [name for name, state in self.states.copy().items() if state != CLOSED]
        return [
            name
            for name in dict.fromkeys((*chosen, *kept_off))
            if now - self._read_s.get(name, float("-inf")) >= CACHED_S
        ]

    def ask(self, agents: Collection[str]) -> Operation[None]:
        """Reads the states of some agents' breakers."""
        from coordq.client.operations.breakers import states

        names, began_s = list(agents)[:AGENTS_MAX], monotonic()
        found: Mapping[str, str] = yield from states([breaker_subject(n) for n in names])
        now = float("-inf") if own_changes.BREAKERS.changed_since(began_s) else monotonic()
        if len(self.states) > 2 * AGENTS_MAX:
            self.states, self._read_s = {}, {}
        for name in names:
            self.states[name] = found.get(breaker_subject(name), CLOSED)
            self._read_s[name] = now


def recommend_agents(
    directory: Directory,
    breakers: BreakerSnapshot,
    limit: int,
    *,
    preferred: Collection[str] = (),
    records: TrackRecordCache | None = None,
    similar_to: str = "",
    **given: Any,
) -> Operation[list[Recommendation]]:
    """Returns the best agents. Raises InvalidOption, InvalidInput (invalid-name)."""
    whole("limit", limit, 1, AGENTS_MAX)
    if isinstance(preferred, str) or not isinstance(preferred, Collection):
        raise InvalidOption(
            f"preferred_capabilities={preferred!r} is not a list of names.",
            option="preferred_capabilities",
        )
    capabilities = frozenset(check_name("capability", one) for one in preferred)
    query = agents_operations.make_query(**given)
    task = query.task if similar_to == "" else check_name("task", similar_to)
    yield from agents_operations.update_directory(directory)
    views, experience = directory.find_all(query), {}
    if records and task and views:
        experience = yield from records.experience(directory, task)
    while True:
        found = recommend(
            views, limit, preferred=capabilities, breakers=breakers.states, experience=experience
        )
        stale = breakers.stale(one.agent.name for one in found)
        if not stale:
            return found
        yield from breakers.ask(stale)


class CandidatePool:
    """The agents among which a load balancer picks, read again every second."""

    def __init__(
        self, directory: Directory, breakers: BreakerSnapshot, balancer: Balancer, query: AgentQuery
    ) -> None:
        self.balancer = balancer
        self._directory = directory
        self._breakers = breakers
        self._asked = query
        self._views: dict[str, AgentView] = {}
        self._seen_s = float("-inf")

    def pick(self) -> Operation[AgentView]:
        """Picks an agent. Raises AgentNotFound when there is none."""
        now_s = monotonic()
        if now_s - self._seen_s >= CACHED_S or own_changes.AGENTS.changed_since(self._seen_s):
            yield from agents_operations.update_directory(self._directory)
            self._views = {view.name: view for view in self._directory.find_all(self._asked)}
            self._seen_s = now_s
        while True:
            views, states = self._views, self._breakers.states
            name = self.balancer.pick([_candidate(view, states) for view in views.values()])
            try:
                stale = self._breakers.stale([] if name is None else [name])
                yield from self._breakers.ask(stale)
            except BaseException:
                self._undo(name)
                raise
            if name is not None and self._breakers.states.get(name) != OPEN:
                return views[name]
            self._undo(name)
            if name is None and not stale:
                raise self._none_left(len(views))

    def _undo(self, name: str | None) -> None:
        if name is not None:
            self.balancer.cancel_pick(name)

    def _none_left(self, amount: int) -> AgentNotFound:
        if not amount:
            return AgentNotFound("No online agent matches the query.")
        return AgentNotFound(f"None of {amount} agents may be picked: their breakers are open.")


def _candidate(view: AgentView, states: Mapping[str, str]) -> BalancerCandidate:
    return BalancerCandidate(view.name, view.weight, view.running, states.get(view.name, CLOSED))
