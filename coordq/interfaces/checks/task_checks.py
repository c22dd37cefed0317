"""Checks for stuck tasks, flows and schedules, and for regressions after a deploy."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain, count, islice
from typing import TYPE_CHECKING, Final

from coordq.base.clock import redis_now_ms
from coordq.base.durations import format_duration
from coordq.base.wording import join_names, one_line, pluralize
from coordq.engine import keys
from coordq.engine.codes import LENGTH
from coordq.interfaces.checks.finding import CheckFinding, finding
from coordq.interfaces.masking import TaskMask
from coordq.work.claims._sync.claim_next import active_claimants, is_left_to_workers
from coordq.work.claims.model import PLAN_ITEMS_QUEUE
from coordq.work.explain.sentences import explain_unserved
from coordq.work.schedules._sync.operations import with_declared_options
from coordq.work.tasks.listing._sync.search import read_specs
from coordq.work.tasks.options.builtin_names import APPROVAL

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.interfaces.checks.inspection import Inspection
    from coordq.work.claims.calls import Claimant
    from coordq.work.tasks.model import Task
    from coordq.work.tasks.queues.worker_info import WorkerView

PAGE: Final = 200
SHOWN_MAX: Final = 20
SCHEDULED_MAX: Final = 1000
HELD_MAX: Final = 1000
FLOWS_MAX: Final = 10_000
DAY_MS: Final = 86_400_000
_UNSERVED: Final = "Tasks that no worker can run"


def check_tasks(inspection: Inspection) -> Iterator[CheckFinding]:
    """Reports held tasks, and ready tasks that no live worker can run.

    Ready tasks with the same queue, name and agent requirements are reported only once.
    """
    held = list(islice(_held(inspection.client, inspection.stats.held), SHOWN_MAX))
    yield from held
    findings = list(islice(_unserved(inspection), SHOWN_MAX + 1))
    yield from findings[:SHOWN_MAX]
    if len(findings) > SHOWN_MAX:
        message = "there are more. See `coordq list --state ready`"
        yield finding("tasks", "warn", message).with_title(_UNSERVED)
    elif not findings and not held:
        yield finding("tasks", "ok", "no task was found that lacks a suitable worker")


def _held(client: Client, total: int) -> Iterator[CheckFinding]:
    """Yields one warning for each task name that has held tasks."""
    if not total:
        return
    page = client.tasks.list(state="held", limit=HELD_MAX)
    by_name: dict[str, list[Task]] = defaultdict(list)
    for task in page:
        by_name[task.name].append(task)
    for name, tasks in by_name.items():
        first = TaskMask(client, tasks[0]).task()
        error = first.error or {}
        amount = ("at least " if page.cursor else "") + pluralize(len(tasks), "held task")
        release = f" (release {error['release']})" if "release" in error else ""
        is_mismatch = error.get("code") == "journal-mismatch"
        advice = "Roll the deploy back, or see" if is_mismatch else "See"
        message = (
            f"the handler {name} has {amount}, such as {first.id}{release}: "
            f"{one_line(str(error.get('problem')))}. {advice} `coordq why {first.id}`"
        )
        found = finding("tasks", "warn", message, task=name, id=first.id, held=len(tasks))
        found = found.with_title(pluralize(total, "held task"))
        yield found.with_link("Review the tasks", "/tasks", state="held")


def _unserved(inspection: Inspection) -> Iterator[CheckFinding]:
    client = inspection.client
    stats = inspection.stats
    ready = chain.from_iterable(
        _unserved_ready_tasks(client, shard, queue.name, stats.workers)
        for queue in stats.queues
        if queue.ready
        for shard in range(client.engine.shards)
    )
    scheduled = client.tasks.list(state="scheduled", limit=SCHEDULED_MAX) if stats.workers else []
    claimants = inspection.read(active_claimants, client.engine)
    served = {name for worker in stats.workers for name in worker.typed_info.queues}
    scaled_to_zero = inspection.on_demand("queues") - served
    seen: set[tuple[str, str]] = set()
    for task in chain(ready, scheduled):
        if task.queue in scaled_to_zero:
            continue
        kind = (task.queue, task.spec.route)
        why = "" if kind in seen else _why_unserved(client, *kind, stats.workers, claimants)
        if why:
            message = f"tasks named {task.name} cannot run, such as {task.id}: {why}"
            found = finding("tasks", "warn", message, task=task.name, queue=task.queue, id=task.id)
            yield found.with_title(_UNSERVED).with_link("See the task", "/tasks/show", id=task.id)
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
    """Yields examples of the queue's ready tasks that no worker can run.

    Redis keeps a list of ready tasks for each route and priority. At most one task is yielded for
    each such list.
    """
    root = keys.root(client.namespace, shard)
    for name in _members(client, shard, keys.ready_index(root, queue)):
        # Extract the route from the ready list's name, which is "<priority character><route>". A
        # route is a task name plus any required role, capabilities or assignee. The name also ends
        # with "~" if each tenant has its own list.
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
        page = client.engine.execute_text(shard, "ZRANGE", key, start, start + PAGE - 1)
        yield from page
        if len(page) < PAGE:
            return


def _ready_tasks(client: Client, shard: int, key: str) -> Iterator[Task]:
    """Yields the newest tasks in a ready list, skipping stale entries such as cancelled tasks."""
    for entry in client.engine.execute_text(shard, "LRANGE", key, -PAGE, -1):
        # `tasks.get` would also work out the task's place in its queue, which costs far more.
        tasks = read_specs(client.engine, [entry[: LENGTH.ID]]).values()
        yield from (task for task in tasks if task.state == "ready")


def check_schedules(inspection: Inspection) -> Iterator[CheckFinding]:
    """Reports schedules that do not fire, or whose task no live worker can run."""
    client = inspection.client
    views = inspection.read(client.schedules.list)
    workers = inspection.stats.workers
    claimants = inspection.read(active_claimants, client.engine)
    names_by_problem: dict[str, list[str]] = {}
    for view in views:
        unserved = ""
        if view.state == "active":
            schedule = with_declared_options(client.engine, view).schedule
            spec = schedule.task_request(0, shard=0).template.spec
            unserved = _why_unserved(client, spec.queue, spec.route, workers, claimants)
        for problem in filter(None, (view.problem, unserved)):
            names_by_problem.setdefault(problem, []).append(view.name)
    # `view.warning` already includes the schedule's name.
    messages = {view.warning: [view.name] for view in views if view.warning}
    for problem, names in names_by_problem.items():
        messages[f"schedule {join_names(names)}: {problem}"] = names
    for message, names in messages.items():
        found = finding("schedules", "warn", message, schedules=names)
        found = found.with_title("Schedules that do not run")
        yield found.with_link("See the schedules", "/schedules")
    if not messages:
        yield finding("schedules", "ok", pluralize(len(views), "schedule"))


def check_deadlocks(inspection: Inspection) -> Iterator[CheckFinding]:
    """Looks for tasks that wait for each other, and for stuck flows."""
    client = inspection.client
    if deadlocks := client.tasks.deadlocks():
        message = f"{pluralize(len(deadlocks), 'deadlock')}, such as: {deadlocks[0].description}"
        found = finding("deadlocks", "bad", message).with_title("Tasks wait for each other")
        yield found.with_link("See the limits", "/queues#limits")
    flows = client.flows.list(state="running", limit=FLOWS_MAX)
    if stuck := [flow for flow in flows if flow.stuck_reason]:
        first = stuck[0]
        message = f"{pluralize(len(stuck), 'flow')} stuck, such as {first.id}: {first.stuck_reason}"
        found = finding("deadlocks", "bad", message).with_title("Stuck flows")
        yield found.with_link("See the flow", "/flows/show", id=first.id)
    if not deadlocks and not stuck:
        yield finding("deadlocks", "ok", "no task is deadlocked, and no flow is stuck")


def check_releases(inspection: Inspection) -> Iterator[CheckFinding]:
    """Warns about tasks whose statistics have regressed, if there was a deploy in the last day."""
    client = inspection.client
    deploys = inspection.read(client.history.deploys)
    if not deploys or deploys[-1].at_ms < redis_now_ms() - DAY_MS:
        return
    worse = [stats for stats in inspection.read(client.history.stats, "day") if stats.regression]
    title = f"Worse since a deploy: {join_names([stats.name for stats in worse])}"
    for stats in worse[:SHOWN_MAX]:
        message = f"the task {stats.name}: {stats.regression}"
        found = finding("releases", "warn", message, task=stats.name).with_title(title)
        yield found.with_link("See the statistics", "/statistics", range="day")


def check_approvals(inspection: Inspection) -> Iterator[CheckFinding]:
    """Reports how many approvals are open, and for how long the oldest has been waiting."""
    requests = inspection.read(inspection.client.tasks.approvals)
    if not requests:
        return
    names = {request.task_name.replace(APPROVAL, "a node of a flow") for request in requests}
    oldest_ms = max(0, redis_now_ms() - min(request.since_ms for request in requests))
    summary = f"{len(requests):,} waiting for a person, the oldest for {format_duration(oldest_ms)}"
    message = f"{summary}: {join_names(sorted(names))}"
    found = finding("approvals", "info", message, waiting=len(requests), oldest_ms=oldest_ms)
    found = found.with_title(f"{pluralize(len(requests), 'proposal')} to approve")
    yield found.with_link("Review the proposals", "/approvals")
