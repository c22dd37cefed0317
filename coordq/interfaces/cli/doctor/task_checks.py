"""Checks for tasks that are held or that no worker can run, and for schedules that do not fire."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain, count, islice
from typing import TYPE_CHECKING, Final

from coordq.base.wording import join_names, one_line, pluralize
from coordq.engine import keys
from coordq.errors import TaskNotFound, UnrecognizedData
from coordq.interfaces.cli.doctor.finding import DoctorFinding, finding
from coordq.work.claims._sync.claim_next import active_claimants, is_left_to_workers
from coordq.work.claims.model import PLAN_ITEMS_QUEUE
from coordq.work.explain.sentences import explain_unserved
from coordq.work.schedules._sync.operations import with_declared_options

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.work.claims.calls import Claimant
    from coordq.work.tasks.model import Task
    from coordq.work.tasks.queues.calls import WorkerView

PAGE: Final = 200
SHOWN_MAX: Final = 20
SCHEDULED_MAX: Final = 1000
HELD_MAX: Final = 1000
_ID_LENGTH: Final = 22


def check_tasks(client: Client) -> Iterator[DoctorFinding]:
    """Reports held tasks, and one task for each queue and route that no live worker serves."""
    held = list(islice(_held(client), SHOWN_MAX))
    yield from held
    findings = list(islice(_unserved(client), SHOWN_MAX + 1))
    yield from findings[:SHOWN_MAX]
    if len(findings) > SHOWN_MAX:
        yield finding("tasks", "warn", "there are more. See: coordq list --state ready")
    elif not findings and not held:
        yield finding("tasks", "ok", "none was found that no worker can run")


def _held(client: Client) -> Iterator[DoctorFinding]:
    """Yields a warning for each name with held tasks."""
    page = client.tasks.list(state="held", limit=HELD_MAX)
    by_name: dict[str, list[Task]] = defaultdict(list)
    for task in page:
        by_name[task.name].append(task)
    for name, tasks in by_name.items():
        first = tasks[0]
        error = first.error or {}
        amount = ("at least " if page.cursor else "") + pluralize(len(tasks), "held task")
        release = f" (release {error['release']})" if "release" in error else ""
        message = (
            f"{name} has {amount}, such as {first.id}{release}: "
            f"{one_line(str(error.get('problem')))}. Roll the deploy back, or see: "
            f"coordq why {first.id}"
        )
        yield finding("tasks", "warn", message, task=name, id=first.id, held=len(tasks))


def _unserved(client: Client) -> Iterator[DoctorFinding]:
    stats = client.stats()
    ready = chain.from_iterable(
        _unserved_ready_tasks(client, shard, queue.name, stats.workers)
        for queue in stats.queues
        if queue.ready
        for shard in range(client.engine.shards)
    )
    scheduled = client.tasks.list(state="scheduled", limit=SCHEDULED_MAX) if stats.workers else []
    claimants = active_claimants(client.engine)
    seen: set[tuple[str, str]] = set()
    for task in chain(ready, scheduled):
        kind = (task.queue, task.spec.route)
        why = "" if kind in seen else _why_unserved(client, *kind, stats.workers, claimants)
        if why:
            message = f"{task.name} cannot run, such as {task.id}: {why}"
            yield finding("tasks", "warn", message, task=task.name, queue=task.queue, id=task.id)
        seen.add(kind)


def _why_unserved(
    client: Client, queue: str, route: str, workers: Sequence[WorkerView], claimants: set[Claimant]
) -> str:
    is_claimed = queue == PLAN_ITEMS_QUEUE or any(
        claimant.takes(queue, route) and not is_left_to_workers(client.engine, claimant, route)
        for claimant in claimants
    )
    return "" if is_claimed else explain_unserved(queue, route, workers)


def _unserved_ready_tasks(
    client: Client, shard: int, queue: str, workers: Sequence[WorkerView]
) -> Iterator[Task]:
    """Yields a task of each ready list that nobody takes from, however long the other lists are."""
    root = keys.root(client.namespace, shard)
    for name in _members(client, shard, keys.ready_index(root, queue)):
        # A name is one character of priority, the route, and "~" if it has a list per tenant.
        route = name[1:].removesuffix("~")
        if not explain_unserved(queue, route, workers):
            continue
        tenants = [""]
        if name.endswith("~"):
            tenants = [*islice(_members(client, shard, keys.fair(root, queue, name)), PAGE)]
        lists = (keys.ready_list(root, queue, name + tenant) for tenant in tenants)
        yield from islice((task for key in lists for task in _ready_tasks(client, shard, key)), 1)


def _members(client: Client, shard: int, key: str) -> Iterator[str]:
    for start in count(0, PAGE):
        page = client.engine.execute(shard, "ZRANGE", key, start, start + PAGE - 1)
        yield from (member.decode(errors="replace") for member in page)
        if len(page) < PAGE:
            return


def _ready_tasks(client: Client, shard: int, key: str) -> Iterator[Task]:
    """Yields the newest tasks of a list. It also holds entries of tasks that were cancelled."""
    for entry in client.engine.execute(shard, "LRANGE", key, -PAGE, -1):
        with suppress(TaskNotFound, UnrecognizedData):
            task = client.tasks.get(entry[:_ID_LENGTH].decode(errors="replace"), load_blobs=False)
            if task.state == "ready":
                yield task


def check_schedules(client: Client) -> Iterator[DoctorFinding]:
    """Reports schedules that do not fire, or whose task no live worker can run."""
    views = client.schedules.list()
    workers = client.workers.list()
    claimants = active_claimants(client.engine)
    problems: dict[str, list[str]] = {}
    for view in views:
        unserved = ""
        if view.state == "active":
            schedule = with_declared_options(client.engine, view).schedule
            spec = schedule.task_request(0, shard=0).template.spec
            unserved = _why_unserved(client, spec.queue, spec.route, workers, claimants)
        for problem in filter(None, (view.problem, view.warning, unserved)):
            problems.setdefault(problem, []).append(view.name)
    for problem, names in problems.items():
        yield finding("schedules", "warn", f"{join_names(names)}: {problem}", schedules=names)
    if not problems:
        yield finding("schedules", "ok", pluralize(len(views), "schedule"))
