# Generated from ../api.py by scripts/generate: do not edit.
"""`client.routing`: routes texts to matching agents, and balances load among agents."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Self

from coordq.base import clock, metrics, tracing
from coordq.base.process_local import ProcessLock
from coordq.engine._sync.api_base import APIBase
from coordq.engine.sync_concurrency import run_in_thread
from coordq.engine.sync_engine import Engine
from coordq.fleet.agents._sync import selection
from coordq.fleet.agents._sync.selection import BreakerSnapshot, update_directory
from coordq.fleet.agents.balancers._sync.api import LoadBalancer
from coordq.fleet.agents.directory import Directory, make_query

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.fleet.routing.cache import RouteCacheStats
    from coordq.fleet.routing.model import Route, RouteDecision
    from coordq.fleet.routing.registry_router import RegistryRouter


class RoutingAPI(APIBase):
    """Routes texts to agents and to manually declared routes.

    Agents are matched by their interests, capabilities and persona domain. An offline agent is
    matched only while it has a stand-in. The index is kept in memory, and lags behind the registry
    by at most a second.

    Each agent is a *route*. Its *phrases* are the sentences of its `interests`, its capabilities,
    and the `domain` of its persona. There can be 10,000 routes with 200 phrases each.
    """

    def __init__(self, engine: Engine, directory: Directory) -> None:
        super().__init__(engine)
        self.context = RoutingContext(engine, directory)

    @classmethod
    def _for_client(cls, client: Client) -> Self:
        """Builds this API as an attribute of a client."""
        return cls(client.engine, client.agents.directory)

    def configure(self, **options: Any) -> None:
        """Changes how this client routes texts, and clears the cache.

        An option that you leave out stays as it is, and None restores an option's default.

        To add routes that are not agents, such as topics, pass `routes={"orders.refund": ["I want
        my money back"]}`.

        If a model cannot be loaded, no other embedder is used in its place. For languages other
        than English, try `sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2`.

        Args:
            **options: Options of `coordq.SemanticRouter`: `routes`, `embedder`, `threshold` and
                `fallback`. Also `cache`, a coordq.RouteCacheOptions, and `agents=False`, which
                leaves out the agents of the registry.

        Raises:
            InvalidInput: The routes are not valid (`invalid-routes`), or a name is not valid
                (`invalid-name`).
            InvalidSetting: The embedder cannot be loaded.
            CoordqError: The embedder has failed (`invalid-embedding`).
        """
        router = self.context.router
        run_in_thread(lambda: router.configure(**options))

    def route(
        self, text: str, *, top: int = 1, among: Collection[str] | None = None, fresh: bool = False
    ) -> RouteDecision:
        """Finds the best route for a text (`.route`), or the best `top` routes (`.routes`).

        A negated request such as "Do not refund my order" goes to the fallback. This works only in
        English, and misses what is merely implied.

        Each client caches its last 1,024 decisions, until a route changes. A similar text reuses a
        decision only if the decision was clear-cut, and if both texts have the same numbers, IDs
        and negations. Every twentieth reuse is compared with a new decision, and `cache_stats`
        reports how many of those were wrong. `RouteCacheOptions` changes this.

        Args:
            among: The names of the routes to consider, such as agents from `client.agents.find`.
            fresh: Whether to bypass the cache. Passing `among` also bypasses it.

        Raises:
            InvalidArguments: The text is not valid.
            PayloadTooLarge: The value is too large.
            InvalidOption: An argument is not valid.
            InvalidSetting: No embedder was chosen, and the semantic one cannot be loaded.
            CoordqError: The embedder has failed (`invalid-embedding`).
            RedisUnreachable: Redis cannot be reached.
        """
        from coordq.fleet.routing.model import check_text

        check_text(text)
        began = clock.monotonic()
        with tracing.routing() as add_to_span:
            self._refresh()
            router = self.context.router
            decide = partial(router.current.route, text, top=top, among=among, fresh=fresh)
            decision = decide() if router.is_quick else run_in_thread(decide)
            add_to_span(decision)
        if fresh or among is not None:
            cache_result = "bypass"
        else:
            cache_result = "miss" if decision.cached == "no" else "hit"
        metrics.ROUTING_DECISIONS.add(1, cache_result)
        metrics.ROUTING_DURATION.observe(clock.monotonic() - began)
        return decision

    def routes(self) -> Mapping[str, Route]:
        """Returns all current routes by name, with the phrases that describe each route."""
        self._refresh()
        return self.context.router.current.routes

    def cache_stats(self) -> RouteCacheStats:
        """Returns the route cache's hit and error counts since the last `configure`."""
        router = run_in_thread(lambda: self.context.router.current)  # It may load a model.
        return router.report()

    def load_balancer(
        self,
        kind: str = "two-choices",
        *,
        role: str = "",
        capabilities: Collection[str] = (),
        task: str = "",
        zone: str = "",
        text: str = "",
        max_load: float | None = None,
        **options: Any,
    ) -> LoadBalancer:
        """Returns a load balancer over the matching agents.

        Reuse the balancer, because it chooses agents based on its earlier calls. The filters work
        as in `client.agents.find`. The balancer never picks an agent whose breaker, `agent:<name>`,
        is open.

        The kinds pick an agent like this:

        - "round-robin": each agent in turn, according to its `weight`.
        - "least-connections": the agent with the fewest calls in progress.
        - "response-time": the agent that should answer first, judged by the last minute.
        - "two-choices": the better of two random agents.

        An exception in the `with` block of `next_agent` halves that agent's share, down to a tenth,
        and each success restores a tenth. A new agent starts with a tenth of its share, and has all
        of it after ten seconds.

        Args:
            kind: "round-robin", "least-connections", "response-time" or "two-choices". Defaults to
                "two-choices".
            **options: `warm_up_s` is the time in seconds in which new agents get less work.
                `quantile` is "p50", "p95" or "p99", for response-time.

        Raises:
            InvalidOption: An argument is not valid.
            InvalidInput: A name is not valid (`invalid-name`).
        """
        from coordq.fleet.agents.balancers.strategies import make_balancer

        query = make_query(
            role=role, capabilities=capabilities, task=task, zone=zone, text=text, max_load=max_load
        )
        balancer = make_balancer(kind, **options)
        pool = selection.CandidatePool(
            self._engine, self.context.directory, self.context.breakers, balancer, query
        )
        return LoadBalancer(balancer, pool.pick)

    def _refresh(self) -> None:
        """Updates the routes from the agent registry, if they are more than a second old."""
        router = self.context.router
        if not router.should_refresh():
            return
        try:
            update_directory(self._engine, router.directory)
            run_in_thread(router.refresh)
        except BaseException:
            router.registry_unavailable()
            raise


class RoutingContext:
    """The routing state that `client.routing` and `client.bus` share. Thread-safe.

    It consists of a copy of the agent registry, cached circuit breaker states, and the router.
    """

    def __init__(self, engine: Engine, directory: Directory) -> None:
        self.directory = directory
        self.breakers = BreakerSnapshot(engine)
        self._lock = ProcessLock()
        self._router: RegistryRouter | None = None

    @property
    def router(self) -> RegistryRouter:
        """The router. It is created on first use, to keep its imports out of client startup."""
        from coordq.fleet.routing.registry_router import RegistryRouter

        with self._lock:
            if self._router is None:
                self._router = RegistryRouter(self.directory)
            return self._router
