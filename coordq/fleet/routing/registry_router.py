"""Keeps a semantic router in sync with the agent registry and the manually declared routes."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any, Final, cast

from coordq.base.clock import monotonic
from coordq.base.process_local import ProcessLock
from coordq.fleet.agents.directory import OFFLINE, AgentQuery, AgentView, Directory
from coordq.fleet.agents.directory import STATES as ALL_STATES
from coordq.fleet.routing.cache import RouteCacheOptions
from coordq.fleet.routing.model import PHRASE_MAX, PHRASES_MAX, Route, Routes, checked
from coordq.fleet.routing.router import SemanticRouter
from coordq.fleet.routing.similarity.embedder import Embedding
from coordq.fleet.routing.similarity.lexical import LexicalEmbedder
from coordq.fleet.supervisor import cache_invalidation

MAX_AGE_S: Final = 1.0
"""The age at which the router refreshes its copy of the agent registry."""

_SEPARATOR: Final = re.compile(r"[\n;]+|(?<=[.!?])\s+")
_WORD_JOINT: Final = re.compile(r"[-_.:]+")


class RegistryRouter:
    """A semantic router that keeps its routes in sync with the agent registry. Thread-safe."""

    def __init__(self, directory: Directory) -> None:
        self.directory = directory
        self._lock = ProcessLock()  # Never held during a call to the embedder.
        self._refreshing = ProcessLock()
        self._configuring = ProcessLock()
        self._options: dict[str, Any] = {}
        self._updated_s = float("-inf")
        self._read_s = float("-inf")
        """When the agent registry was read to build the current routes."""
        self._indexed_state: object = None
        """The registry revision and the reachable agents, as of the last rebuild of the routes.

        None until the routes have been built.
        """
        self._includes_agents = True
        self._declared: Mapping[str, Route] = {}
        self._current: SemanticRouter | None = None

    @property
    def current(self) -> SemanticRouter:
        """The router. Without an earlier `configure`, the first use loads the default embedder."""
        if self._current is None:
            with self._configuring:
                if self._current is None:
                    self._replace_router()
        return cast("SemanticRouter", self._current)

    def configure(self, **changes: Any) -> None:
        """Changes some options, and keeps the others. Changes nothing if one is invalid."""
        with self._configuring:
            options = self._options | changes
            self._replace_router(**options)
            self._options = options

    def _replace_router(
        self,
        *,
        routes: Routes | None = None,
        agents: bool | None = None,
        embedder: Embedding = None,
        threshold: float | None = None,
        fallback: str | None = None,
        cache: RouteCacheOptions | None = None,
    ) -> None:
        declared = checked(routes or {})
        router = SemanticRouter(
            declared, embedder=embedder, threshold=threshold, fallback=fallback, caching=cache
        )
        with self._lock:
            self._current = router
            self._declared = declared
            self._includes_agents = agents is None or agents
            self._updated_s = float("-inf")
            self._indexed_state = None

    @property
    def is_quick(self) -> bool:
        """Whether the embedder is fast enough to run on the event loop.

        Only the lexical embedder is, because it uses no model and does no I/O.
        """
        return isinstance(self.current.embedder, LexicalEmbedder)

    def should_refresh(self) -> bool:
        """Returns whether the caller should reload the cached agent registry.

        When the cache expires, only the first caller gets True. Other callers keep using the
        expired data during the reload.
        """
        with self._lock:
            now_s = monotonic()
            if self._includes_agents and cache_invalidation.AGENTS.changed_since(self._read_s):
                return True
            if not self._includes_agents or now_s - self._updated_s < MAX_AGE_S:
                return False
            # Mark the cache as fresh before reloading, so that concurrent callers use the old data
            # instead of also reloading. On the first load there is no old data, so they must load
            # too.
            if self._indexed_state is not None:
                self._updated_s = now_s
            return True

    def registry_unavailable(self) -> None:
        """Records a failed refresh, so that the next caller tries again."""
        with self._lock:
            self._updated_s = float("-inf")

    def refresh(self) -> None:
        """Rebuilds the routes from the directory. Raises CoordqError (invalid-embedding)."""
        with self._refreshing:
            read_s = self.directory.read_s
            views = self.directory.find(AgentQuery(states=frozenset(ALL_STATES)))
            reachable = {view.name: view.version for view in views if _is_reachable(view)}
            router = self.current
            with self._lock:
                router = self._current or router
                declared = self._declared
                indexed_state = self._indexed_state
            registry_state = (self.directory.revision, reachable)
            if registry_state != indexed_state:
                phrases_by_agent = dict(_describe(view) for view in views if view.name in reachable)
                routes = {name: texts for name, texts in phrases_by_agent.items() if texts}
                router.update({**routes, **declared}, router.version + 1)
            with self._lock:
                # Record the refresh, unless `configure` has replaced the router in the meantime.
                if router is self._current:
                    self._indexed_state = registry_state
                    self._updated_s = monotonic()
                    self._read_s = read_s


def _is_reachable(view: AgentView) -> bool:
    """Returns whether the agent is online or has a stand-in to receive its messages."""
    return view.state != OFFLINE or view.stand_in is not None


def _describe(view: AgentView) -> tuple[str, Any]:
    return view.name, phrases(view.interests, view.capabilities, view.persona.get("domain"))


def phrases(
    interests: str, capabilities: Iterable[str] = (), domain: Any = None
) -> tuple[str, ...]:
    """Returns the routing phrases of an agent.

    The interests are split into phrases at sentence ends, newlines and semicolons. The domain and
    each capability add a phrase, with `code-review` read as "code review". No text is routed to an
    agent without phrases.
    """
    parts = [part.strip(" .\t") for part in _SEPARATOR.split(interests)]
    if isinstance(domain, str):
        parts.append(domain.strip())
    parts += [_WORD_JOINT.sub(" ", name).strip() for name in sorted(capabilities)]
    short = dict.fromkeys(text[:PHRASE_MAX] for text in parts if text)
    return tuple(short)[:PHRASES_MAX]
