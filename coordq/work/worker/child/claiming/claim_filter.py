"""The queues and routes from which a child claims, and their order.

A *route* is a task name, followed by `@role+capability` if the task requires these. The route
`#<hash>` contains the tasks that were rerouted to one version of the code; see `rerouter.py`. Each
`TaskConsumer` asks its filter which queues and routes to claim from, and which keys announce new
tasks.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import count
from typing import Final

from coordq.base.content_hash import digest
from coordq.engine import keys
from coordq.engine.codes import END_NOTICE
from coordq.work.tasks.calls.claim import Claim, can_serve, join_routes
from coordq.work.worker.settings import WeightedQueues

DEFAULT_QUEUE: Final = "default"
ANY_ROUTE: Final = "*"
"""The route name in the wake-up key that can wake any idle consumer of a queue.

Consumers block on one key for each route that they serve, and on this key. Redis uses it when any
consumer will do, for example to announce a new due time or a new route.
"""
# The maximum numbers of queues, routes and (queue, route) pairs in one claim call. A child that
# exceeds them uses `queue_window.py`.
QUEUES_MAX: Final = 100
ROUTES_MAX: Final = 250
PAIRS_MAX: Final = 2000
NOTICE_TURNS_MAX: Final = 3
"""The maximum number of consecutive claims in which `on_end` hooks take priority over tasks.

The priority lets the hooks catch up, and the maximum keeps them from starving the queues.
"""


@dataclass(frozen=True, slots=True)
class AgentCapabilities:
    """The task names, role and capabilities of an agent, which decide the routes it serves."""

    names: frozenset[str]
    role: str
    capabilities: frozenset[str]
    name: str = ""
    """The agent name, which is needed to claim tasks that are assigned to this agent."""


class ClaimFilter:
    """Selects the queues and routes from which one child claims on one shard.

    Args:
        queues: See `WorkerSettings.queues` for how their weights decide the order.
        rng: The random generator for ordering weighted queues.
        code_version: The child's code version. Tasks rerouted to it are also claimed.
    """

    def __init__(
        self,
        agents: Sequence[AgentCapabilities],
        queues: WeightedQueues,
        *,
        rng: random.Random,
        code_version: str = "",
    ) -> None:
        self._agents = tuple(agents)
        self.weights = {name: weight or 1 for name, weight in queues}
        self._has_notices = END_NOTICE.QUEUE in self.weights
        self._notice_turns = 0
        """The number of consecutive claims that returned only `on_end` hook calls."""
        weights = [weight for name, weight in queues if name != END_NOTICE.QUEUE]
        is_strict = len(weights) == 1 or all(weight is None for weight in weights)
        self._draws_order = len({weight or 1 for weight in weights}) > 1
        self._takes_turns = not is_strict and not self._draws_order
        names = list(self.weights)
        if self._takes_turns:
            # Start the round-robin in a random order. With a fixed order, children that exit after
            # one task (`max_tasks=1`) would all claim from the same queue.
            rng.shuffle(names)
        self._next_place = count()
        self._places = {name: next(self._next_place) for name in names}
        """Maps each queue name to a sort key that gives its position in the round-robin order.

        The dict itself is kept in that order too.
        """
        self._rng = rng
        self._tasks = sorted({name for agent in agents for name in agent.names})
        if code_version:
            self._tasks.append(f"#{code_version}")  # "#" sorts before every task name.
        self.update_routes((), version=0)

    @property
    def queue_order(self) -> str:
        """The queue names in the order in which the next claim call should try them."""
        if self._draws_order or self._has_notices:
            return " ".join(self.order(self.weights))
        return " ".join(self._places)

    def order(self, queues: Iterable[str]) -> list[str]:
        """Returns the given queues in order of preference."""
        ordered = self._by_turn_or_weight(queues)
        if self._has_notices:
            notices_go_first = self._notice_turns < NOTICE_TURNS_MAX
            ordered.sort(key=lambda name: name == END_NOTICE.QUEUE, reverse=notices_go_first)
        return ordered

    def _by_turn_or_weight(self, queues: Iterable[str]) -> list[str]:
        if not self._draws_order:
            return sorted(queues, key=self._places.__getitem__)
        # Shuffle the queues so that a higher weight tends to come first. Sorting by
        # random^(1/weight), largest first, is equivalent to a weighted draw without replacement.
        return sorted(queues, key=lambda name: -(self._rng.random() ** (1 / self.weights[name])))

    def end_turn(self, claims: Collection[Claim]) -> None:
        """If queues are served round-robin, moves the queues of `claims` to the back."""
        if self._has_notices:
            are_all_notices = {claim.queue for claim in claims} == {END_NOTICE.QUEUE}
            self._notice_turns = self._notice_turns + 1 if are_all_notices else 0
        if not self._takes_turns:
            return
        for queue in dict.fromkeys(claim.queue for claim in claims):
            if queue in self._places:  # a task whose record cannot be read has no queue
                del self._places[queue]
                self._places[queue] = next(self._next_place)

    def update_routes(self, routes: Iterable[str], *, version: int) -> None:
        """Updates the filter's list of routes that require a role or capabilities.

        A route in `routes` is kept only if one of the child's agents meets its requirements.
        """
        self.routes_version = version
        self._requirements = sorted(filter(self.can_serve, set(routes)))
        self.routes = join_routes(self._tasks + self._requirements)
        self.peers = digest(sorted(self.weights), self.routes)
        """A hash that is equal for all children that can claim the same tasks."""
        queue_count = len(self.weights)
        route_count = len(self._tasks) + len(self._requirements)
        pair_count = queue_count * route_count
        self.is_large = (
            queue_count > QUEUES_MAX or route_count > ROUTES_MAX or pair_count > PAIRS_MAX
        )
        """Whether there are too many queues or routes for one claim call. See `QueueWindow`."""

    def can_serve(self, route: str) -> bool:
        """Returns whether one of the child's agents meets the requirements of a route."""
        return any(
            can_serve(route, agent.names, agent.role, agent.capabilities, agent=agent.name)
            for agent in self._agents
        )

    def routes_without(self, names: Collection[str]) -> str:
        """Returns the child's routes, excluding the routes of the given task names."""
        return join_routes(self._routes_without(names)) if names else self.routes

    def _routes_without(self, names: Collection[str]) -> list[str]:
        routes = self._tasks + self._requirements
        return [route for route in routes if route.partition("@")[0] not in names]

    def wakeup_keys(self, root: str, without: Collection[str] = ()) -> list[str]:
        """Returns the Redis keys to block on until a task is ready.

        Returns an empty list if the child serves too many queues or routes (see `is_large`).
        """
        if self.is_large:
            return []
        routes = self._routes_without(without) if without else self._tasks + self._requirements
        return list(_marker_keys(root, tuple(self.weights), tuple(routes)))


@lru_cache(maxsize=64)  # Cache the keys, because a child needs them every time it becomes idle.
def _marker_keys(root: str, queues: tuple[str, ...], routes: tuple[str, ...]) -> list[str]:
    return [keys.marker(root, queue, route) for queue in queues for route in (*routes, ANY_ROUTE)]


def served_queues(wanted: WeightedQueues, named: Iterable[str]) -> WeightedQueues:
    """Returns the `wanted` queues. If none are given, returns `default` and the `named` queues."""
    if wanted:
        return wanted
    return tuple((name, 1) for name in sorted({DEFAULT_QUEUE, *named}))
