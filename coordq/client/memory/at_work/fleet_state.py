"""Answers from what the queue and the registry store anyway, so nothing is copied or gets stale."""

from __future__ import annotations

from collections import Counter
from typing import Final

from coordq.client.memory.at_work.assignment import Assignment
from coordq.client.memory.at_work.task_entries import describe, ended_entry
from coordq.client.memory.at_work.track_records import AgentResolver
from coordq.client.operations.agents import update_directory
from coordq.client.operations.operation import Operation, RedisCommand, chunks
from coordq.client.operations.tasks import list_tasks
from coordq.engine import keys
from coordq.fleet.agents.directory import OUTSIDE, AgentQuery, AgentView, Directory
from coordq.ids import shard_of
from coordq.progress import parse_progress
from coordq.similarity.tokenizer import STOP_WORDS, words
from coordq.state.memory.entry import MemoryEntry
from coordq.work import queries
from coordq.work.task import Task, TaskState

RUNNING_MAX: Final = 10_000
"""How many running tasks are read to find those of one agent."""
ENDED_MAX: Final = 200
"""How many of the tasks that ended last are read, for each shard and state."""


def _running(shards: int, limit: int) -> Operation[list[Task]]:
    return list_tasks(shards, state=TaskState.RUNNING, queue="", name="", limit=limit)


def assignments(
    namespace: str, shards: int, directory: Directory, agent: str, limit: int
) -> Operation[list[Assignment]]:
    """Returns running tasks, of one agent or of all, with their progress; oldest run first."""
    tasks = yield from _running(shards, RUNNING_MAX if agent else limit)
    yield from update_directory(directory)
    resolver = AgentResolver(directory)
    agents = {task.id: resolver.agent_of(task.worker or "", task.name) for task in tasks}
    tasks = [task for task in tasks if agent in {"", agents[task.id]}][:limit]
    found = []
    for shard in range(shards):
        root = keys.root(namespace, shard)
        for page in chunks([task for task in tasks if shard_of(task.id) == shard]):
            texts = yield RedisCommand(shard, ("MGET", *(keys.progress(root, t.id) for t in page)))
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


def free_agents(shards: int, directory: Directory, query: AgentQuery) -> Operation[list[AgentView]]:
    """Returns the online agents with room for a task, least busy first."""
    yield from update_directory(directory)
    views = [view for view in directory.find(query) if view.load < 1]
    if all(view.state != OUTSIDE for view in views):
        return views
    held = Counter(task.worker for task in (yield from _running(shards, RUNNING_MAX)))
    return [view for view in views if held[view.name] < (view.max_concurrency or 1)]


def ended_tasks(shards: int, directory: Directory) -> Operation[list[MemoryEntry]]:
    """Describes the latest ended tasks whose records exist, like the entries of rules."""
    yield from update_directory(directory)
    resolver, found = AgentResolver(directory), []
    for shard in range(shards):
        for state in (TaskState.SUCCEEDED, TaskState.FAILED):
            page: queries.TaskPage = yield queries.list_tasks(shard, state, limit=ENDED_MAX)
            for task in page.tasks:
                agent = resolver.agent_of(task.worker or "", task.name)
                more = {"queue": task.queue, "version": task.version, "at_ms": task.since_ms}
                text = describe(task.name, state.value, task, payloads=True)
                found.append(ended_entry(task.id, task.name, state.value, agent, text, **more))
    return found


def merge_past_work(
    text: str, kept: list[MemoryEntry], ended: list[MemoryEntry]
) -> list[MemoryEntry]:
    """Returns each event once: those with more words of `text` first, then the latest."""
    wanted = set(words(text)) - STOP_WORDS

    def shared(entry: MemoryEntry) -> int:
        return len(wanted.intersection(words(f"{entry.content} {entry.author or ''}")))

    by_event = {
        f"{entry.data.get('task_id', entry.id)} {entry.data.get('version')}": entry
        for entry in (*(one for one in ended if not wanted or shared(one)), *kept)
    }
    return sorted(by_event.values(), key=lambda entry: (-shared(entry), -entry.created_us))
