# Generated from ../api.py by scripts/generate_sync_client.py: do not edit.
"""The methods of `client.memory` that are about tasks, agents and plans."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Final, cast

from coordq.base import features
from coordq.base.ids import shard_of
from coordq.base.names import check_name
from coordq.base.number_validation import whole
from coordq.coordination.memory import calls, validation
from coordq.coordination.memory.model import AddedEntry, MemoryEntry
from coordq.coordination.memory.search._sync.steps import MemorySearch
from coordq.coordination.memory.stores.terms import query_terms
from coordq.coordination.memory.work_history import recorder_settings
from coordq.coordination.memory.work_history._sync import task_summaries
from coordq.coordination.memory.work_history.model import (
    FLEET_EVENT_TAG,
    SNAPSHOT_NAMESPACE,
    TASK_EVENT_TAG,
    Assignment,
    MemoryRule,
    make_rule,
    snapshot_tag,
)
from coordq.coordination.memory.work_history.task_entries import (
    merge_past_work,
    record_entry,
    shared_terms,
    storable,
)
from coordq.engine import keys
from coordq.engine._sync.api_base import APIBase
from coordq.engine.call import chunks
from coordq.engine.sync_concurrency import run_in_thread
from coordq.engine.sync_engine import Engine
from coordq.errors import CoordqError
from coordq.fleet.agents._sync import track_record_cache
from coordq.fleet.agents._sync.selection import update_directory
from coordq.fleet.agents.directory import OUTSIDE, AgentView, Directory, make_query
from coordq.fleet.agents.track_record import AgentResolver, TrackRecord
from coordq.work.tasks.listing._sync.search import TaskSearch
from coordq.work.tasks.listing.model import Selection
from coordq.work.tasks.model import Task, TaskState
from coordq.work.tasks.progress import parse_progress

if TYPE_CHECKING:
    from coordq.coordination.memory._sync.api import MemoryAPI

_SOLUTIONS_MAX: Final = 50
RUNNING_MAX: Final = 10_000
"""How many running tasks are read to find those of one agent."""
RECORDS_MAX: Final = 10_000
"""How many of the tasks that ended last are read at most, for each shard and state."""
PAGE: Final = 200

_log = logging.getLogger("coordq")


class WorkHistoryAPI(APIBase):
    """The base class of `client.memory`, with the methods about running and past work."""

    _memory_namespace: str
    _tenant: str | None

    def __init__(self, engine: Engine) -> None:
        super().__init__(engine)
        self._directory = Directory()

    @property
    def _memory(self) -> MemoryAPI:
        return cast("MemoryAPI", self)

    def assignments(self, agent: str = "", *, limit: int = 100) -> list[Assignment]:
        """Returns the running tasks of the view's tenant, with agent, progress and blockers.

        Args:
            agent: Only those of this one.
            limit: 1 to 10,000. Defaults to 100.
        """
        whole("limit", limit, 1, RUNNING_MAX)
        name = "" if agent == "" else check_name("agent", agent)
        tasks = self._running(limit if self._tenant == "*" and not name else RUNNING_MAX)
        tasks = [task for task in tasks if self._tenant in {"*", task.spec.tenant or None}]
        update_directory(self._engine, self._directory)
        resolver = AgentResolver(self._directory)
        agents = {task.id: resolver.agent_of(task.worker or "", task.name) for task in tasks}
        tasks = [task for task in tasks if name in {"", agents[task.id]}][:limit]
        found = []
        for shard in range(self._shards):
            root = keys.root(self._namespace, shard)
            for page in chunks([task for task in tasks if shard_of(task.id) == shard]):
                texts = self._engine.execute(
                    shard, "MGET", *(keys.progress(root, t.id) for t in page)
                )
                found += [
                    Assignment(
                        task.id,
                        task.name,
                        task.queue,
                        agents[task.id] or None,
                        (task.worker or "").partition("/")[0],
                        task.since_ms,
                        parse_progress(text),
                    )
                    for task, text in zip(page, texts, strict=True)
                ]
        return sorted(found, key=lambda one: (one.since_ms, one.task_id))

    def free_agents(
        self, task: str = "", *, role: str = "", capabilities: Collection[str] = ()
    ) -> list[AgentView]:
        """Returns the online agents that have room for a task, least busy first.

        The conditions are those of `client.agents.find`; loads are a few seconds old. An agent
        outside workers must be registered, and hold fewer claims than its max_concurrency, or none.
        """
        query = make_query(task=task, role=role, capabilities=capabilities)
        update_directory(self._engine, self._directory)
        views = [view for view in self._directory.find(query) if view.load < 1]
        if all(view.state != OUTSIDE for view in views):
            return views
        held = Counter(task.worker for task in self._running(RUNNING_MAX))
        return [view for view in views if held[view.name] < (view.max_concurrency or 1)]

    def past_work(self, text: str = "", *, limit: int = 10) -> list[MemoryEntry]:
        """Returns what happened to tasks: the best match of `text` first, then the latest.

        It searches the events that rules have kept; each shard's last 10,000 succeeded and failed
        tasks while their records exist; and the last success and failure of each agent at each task
        name, which the leader keeps like `track_records`. The last two have the task's id.
        `data` has task_id, task, queue, event, agent and at_ms. `forget` takes any result's id.

        It shows only the tasks of the view's tenant, or else those without one; see `using`.
        """
        scope = self._tenant and ("*" if self._tenant == "*" else "tenant")
        kept = self._memory.search(text, "episodic", [TASK_EVENT_TAG], 0, scope, limit)
        ended = self._outcomes(self._tenant, text, max(limit, PAGE))
        return merge_past_work(text, ended + kept)[:limit]

    def _outcomes(self, tenant: str | None, text: str, enough: int) -> list[MemoryEntry]:
        """Returns the part of a tenant's past work that has a word of a text, and is not stored.

        enough: after so many matches, no older records of a shard and state are read.
        """
        scope = f"tenant:{tenant}" if tenant else validation.GLOBAL
        terms = frozenset(query_terms(text))

        def matching(entries: Iterable[MemoryEntry]) -> list[MemoryEntry]:
            own = (one for one in entries if tenant == "*" or one.scope == scope)
            return [one for one in own if shared_terms(terms, one)]

        update_directory(self._engine, self._directory)
        agent_of = AgentResolver(self._directory).agent_of
        found = matching(task_summaries.read_summaries(self._engine))
        for state in (TaskState.SUCCEEDED, TaskState.FAILED):
            wanted = len(found) + enough
            cursor = None
            for _ in range(0, RECORDS_MAX * self._shards, PAGE):
                search = TaskSearch(self._engine, Selection(state))
                page = search.page(PAGE, cursor, max_scanned=PAGE)
                ended = (record_entry(t, agent_of(t.worker or "", t.name)) for t in page)
                found += task_summaries.without_forgotten(self._engine, matching(ended))
                if (cursor := page.cursor) is None or len(found) >= wanted:
                    break
        return found

    def track_records(self) -> list[TrackRecord]:
        """Returns how the last 32 runs of each agent at each task ended, by agent and task.

        The leader keeps them once the memory has an entry, a rule or a head start. Until then they
        are taken from the last few hundred events.
        """
        update_directory(self._engine, self._directory)
        found = track_record_cache.read_records(self._engine, self._directory)
        return sorted(found, key=lambda one: (one.agent, one.task))

    def plan_snapshots(self, plan: str, *, limit: int = 10) -> list[MemoryEntry]:
        """Returns earlier states of a plan, the latest first, also after the plan was deleted.

        The leader takes one of each changed plan every ten minutes. `data["items"]` has title,
        status, assignee and progress by id; `data["left_out"]` counts the items beyond 256 KB.
        At most 24 of a plan are kept, and fewer when those of all plans take too much space.
        """
        view = self._memory.using(SNAPSHOT_NAMESPACE)
        found = view.search(tags=[snapshot_tag(plan)], limit=1000, count_use=False)
        return sorted(found, key=lambda entry: -entry.created_us)[: whole("limit", limit, 1, 1000)]

    def snapshot_plan(self, plan: str) -> AddedEntry:
        """Takes a snapshot of a plan now; see `plan_snapshots`.

        Raises:
            NotFound: The plan does not exist (`plan-not-found`).
        """
        with features.loading:
            from coordq.coordination.plans._sync.memory_entry import read_plan_entry
        make_entry = read_plan_entry(self._engine, plan)
        entry = run_in_thread(make_entry)
        added = self._engine.run(calls.add(entry))
        with features.loading:
            from coordq.coordination.plans._sync.memory_entry import prune_plan_entries
        prune_plan_entries(self._engine, entry)
        return added

    def add_solution(
        self, blocker: str, solution: str, *, importance: float = 0.7, scope: str | None = None
    ) -> AddedEntry:
        """Remembers what helped against a blocker, as a `procedural` entry tagged `solution`."""
        validation.check_text("blocker", blocker)
        validation.check_text("solution", solution)
        return self._memory.add(
            solution, "procedural", importance, ["solution"], scope, data={"blocker": blocker}
        )

    def solutions(self, blocker: str, *, limit: int = 3) -> list[MemoryEntry]:
        """Returns up to `limit` (1 to 50) entries that may help against a blocker, best first.

        It leaves out `working` entries, the events of rules and the traces of failed attempts.
        """
        validation.check_text("blocker", blocker)
        whole("limit", limit, 1, _SOLUTIONS_MAX)
        memory = self._memory
        types = tuple(one for one in validation.TYPES if one != "working")
        events = (TASK_EVENT_TAG, FLEET_EVENT_TAG)
        where = replace(memory._filter((), None), types=types, without_tags=events)  # noqa: SLF001 - our subclass
        search = MemorySearch(
            blocker,
            where,
            limit,
            validation.TIERS,
            accepts=lambda entry: entry.data.get("success") is not False,
        )
        return memory._search(search)  # noqa: SLF001 - our subclass

    def _for_blockers(self, blockers: Iterable[str]) -> list[MemoryEntry]:
        """Returns the `solutions` of each blocker, for contexts and claims.

        An error is logged and ends the search: a task must not fail for lack of advice.
        """
        found: dict[str, MemoryEntry] = {}
        try:
            for blocker in filter(str.strip, map(storable, blockers)):
                found |= {entry.id: entry for entry in self.solutions(blocker)}
        except CoordqError as error:
            _log.warning("the memory was not searched for solutions: %s", error)
        return list(found.values())

    def set_rule(
        self,
        name: str,
        events: Collection[str] = ("failed",),
        *,
        task: str = "*",
        queue: str = "*",
        importance: float = 0.3,
        tags: Iterable[str] = (),
        scope: str = "global",
        payloads: bool = False,
    ) -> MemoryRule:
        """Sets a rule by which the leader keeps new events as episodic entries.

        Each event is kept once, by the first rule in the order of names that matches. Its entry has
        the tags `task-event` or `fleet-event`, and the event's kind. A rule of the same name is
        replaced.

        Args:
            name: The name of the rule.
            events: Any of running, succeeded, failed, retrying, cancelled, skipped, released,
                crashed, lease-expired, approved, rejected, requeued, stale-outcome,
                partition-detected and partition-healed. With refined, a task that has ended after
                several attempts gets a `refinement_trace`.
            task: The name of the tasks, in which * stands for any text. Defaults to "*".
            queue: The name of their queue, likewise. Defaults to "*".
            importance: As for `add`. Defaults to 0.3.
            tags: As for `add`.
            scope: As for `add`; "agent" is the one that ran the task; events without one are
                skipped. The entries of a tenant's tasks always get the scope of that tenant.
                Defaults to "global".
            payloads: Also keeps the first 500 characters of arguments and result, which may be
                secret.

        Raises:
            Refused: There are 100 rules already.
        """
        rule = make_rule(
            name,
            events=events,
            task=task,
            queue=queue,
            importance=importance,
            tags=tags,
            scope=scope,
            namespace=self._memory_namespace,
            payloads=payloads,
        )
        return self._engine.run(recorder_settings.set_rule(rule))

    def rules(self) -> list[MemoryRule]:
        """Returns the rules of all namespaces of the memory, by name."""
        return [rule for _, rule in (self._engine.run(recorder_settings.get_settings())).rules]

    def delete_rule(self, name: str) -> bool:
        """Deletes a rule; its entries stay. Returns whether it existed."""
        call = recorder_settings.delete_rule(name)
        existed = name in {rule.name for rule in self.rules()}
        self._engine.run(call)
        return existed

    def prefer_better_agents(self, head_start: float | timedelta = 0.5) -> None:
        """Gives idle agents with a clearly better track record at similar tasks the first claim.

        It holds for workers and for `client.tasks.claim`, while a supervisor leads. An agent with
        fewer than three such runs, or with none in the last ten minutes, leaves nothing to others.

        Args:
            head_start: For so many seconds, at most 10, worse agents leave a new task to them;
                after that anybody takes it. 0 ends the preference within ten seconds. Defaults to
                0.5.
        """
        seconds = head_start.total_seconds() if isinstance(head_start, timedelta) else head_start
        self._engine.run(recorder_settings.set_head_start(seconds))

    def _running(self, limit: int) -> list[Task]:
        return TaskSearch(self._engine, Selection(TaskState.RUNNING)).page(limit)
